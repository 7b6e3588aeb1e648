"""Trains a published recipe through the coordinator and two workers. One of them is killed, and returns."""

import itertools
import json
import time

from job import ANY_FEATURES, PRESET, SOCKETS, Failed, Figures, Job, Process
from photographs import FROM_FILES, photographs

# Each of the three phases has so many steps, and those with two workers have a verified one.
N_STEPS = 4
# Events that report a lost step, or that blame a device or a machine.
FAULTS = {
    "steps_lost", "steps_undone", "metrics_lost", "checkpoint_suspect", "not_finite", "trainer_failed",
    "machine_set_aside", "machine_cut_off", "gpu_quarantined", "device_faulty", "replica_differs",
    "replicas_without_majority", "results_differ", "results_without_majority", "data_differs", "arithmetic_differs",
}  # fmt: skip


def recovery(n_trainers: int, job: Job) -> Figures:
    """The workers share the GPU, which has room for `n_trainers` with the card's batch."""
    return survive(job, PRESET, job.card.batch if n_trainers > 1 else max(2, job.card.batch // 4))


def synchronised(n_trainers: int, job: Job) -> Figures:
    """DINO synchronises both networks' BatchNorm. The survivor holds eight views of both ranks at once."""
    return survive(job, "dino_resnet50", max(2, job.card.batch // (8 if n_trainers > 1 else 16)))


def survive(job: Job, preset: str, batch: int) -> Figures:
    job.figures["batch_per_worker"] = batch
    recipe = ("-f", preset, "--world", 2, "-b", 2 * batch, f"--set=run.verify_every={N_STEPS - 1}", ANY_FEATURES)
    place = ("--data", photographs(job), "--output", "run", "--listen", "127.0.0.1:0", "--http", "off")
    coordinator = job.start("m2t-coordinator", *recipe, *place, "--start-devices", 2, *job.keys())

    job.wait(coordinator, lambda: "m2t-worker --coordinator" in coordinator.said())
    start_worker(job, "survivor")
    victim = start_worker(job, "victim")
    together = steps_after(job, coordinator, 0, N_STEPS)[-1]["generation"]

    killed = time.monotonic()
    victim.kill()
    first = steps_after(job, coordinator, together, 1)[0]
    job.figures |= {"next_step_seconds": round(time.monotonic() - killed, 2), "regroup": first.get("recovery")}
    alone = steps_after(job, coordinator, together, N_STEPS)[-1]["generation"]

    victim = start_worker(job, "victim")
    steps_after(job, coordinator, alone, 1)
    job.figures["return_seconds"] = round(time.monotonic() - victim.began, 2)
    steps_after(job, coordinator, alone, N_STEPS)

    coordinator.child.terminate()
    job.output(coordinator, code=4)
    return job.figures | examine(job)


def start_worker(job: Job, name: str) -> Process:
    options = ("--coordinator", "./run", "--name", name, "-d", f"gpu:{job.card.uuid}")
    return job.start("m2t-worker", *options, NCCL_HOSTID=name, **SOCKETS, **FROM_FILES)


def steps_after(job: Job, coordinator: Process, generation: int, n_steps: int) -> list[Figures]:
    """Waits for so many steps of later generations, and returns them."""

    def enough() -> list[Figures] | None:
        steps = [step for step in job.records("run/metrics.jsonl") if step["generation"] > generation]
        return steps if len(steps) >= n_steps else None

    return job.wait(coordinator, enough)


def examine(job: Job) -> Figures:
    """Fails unless the run's records show that the kill cost nothing but time."""
    if faults := [event["text"] for event in job.records("run/events.jsonl") if event["kind"] in FAULTS]:
        raise Failed("; ".join(faults))

    numbers = [step["step"] for step in job.records("run/metrics.jsonl")]
    if numbers != list(range(1, len(numbers) + 1)):
        raise Failed(f"steps are missing or repeated: {numbers}")

    spans = json.loads((job.folder / "run/ledger.json").read_text())["ledger"]
    sizes = [len(span["placement"]) for span in spans if span["upto"] > span["from"]]
    if [size for size, _ in itertools.groupby(sizes)][:3] != [2, 1, 2]:
        raise Failed(f"the generations had {sizes} devices, instead of 2, 1 and 2")

    job.run("m2t", "audit", "run")
    return {"steps": len(numbers), "devices": sizes, "audit": "clean"}
