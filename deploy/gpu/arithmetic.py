"""Checks of NCCL and of the numbers that the GPU computes. They need only the trainer."""

import re
from collections.abc import Callable

from job import SOCKETS, Failed, Figures, Job, Process, Skipped

# Largest relative difference between two losses that should be equal but for their precision.
TOLERANCE = 3e-2
# Largest relative errors of a ViT's features and of a weight's gradient, against the CPU's float32.
VIT_TOLERANCES = {"features": 0.05, "gradient": 0.15}


def nccl(job: Job) -> Figures:
    """Creates, uses, aborts and recreates a group of one device."""
    return job.answer(job.start("m2t-trainer", "check-gpu", "--gpu", job.options.gpu))


def kill(job: Job) -> Figures:
    """Kills one of two processes amid their all-reduces. The other must free the GPU and form a new group."""
    command = ("m2t-trainer", "check-gpu", "--gpu", job.options.gpu)
    survivor, victim = pair(job, lambda *more, **env: job.start(*command, *more, **env))
    job.wait(survivor, lambda: survivor.line_with("reducing"))
    victim.kill()
    return job.answer(survivor)


def step(job: Job) -> Figures:
    """Compares the first loss in float32 with those in the card's precision, with and without the fused kernels."""
    # A deterministic run takes every fused kernel that is right, however a busy GPU has timed it.
    cases = {"float32": "dtype=float32", "unfused": "run.fused_norms=false", "fused": "run.deterministic=true"}
    results = {case: job.answer(job.measure(small_batch(job), 1, f"--set={key}")) for case, key in cases.items()}

    losses = {case: result["losses"][0] for case, result in results.items()}
    if not all(abs(loss / losses["float32"] - 1) < TOLERANCE for loss in losses.values()):
        raise Failed(f"the losses differ by more than {TOLERANCE}: {losses}")
    return {"losses": losses, "fused_norms": results["fused"].get("fused_norms", [])}


def two_processes(job: Job) -> Figures:
    """Takes steps in a group of two."""
    first, second = map(job.answer, pair(job, lambda *more, **env: job.measure(small_batch(job), 3, *more, **env)))
    if first["losses"] != second["losses"]:
        raise Failed("the two devices report different losses")
    return {"losses": first["losses"]}


def difference(job: Job) -> Figures:
    """Two processes must compute the same bits in a verified step, or GPUs cannot check each other."""
    both = pair(job, lambda *more, **env: job.measure(small_batch(job), 1, "--difference", *more, **env))
    found = [job.answer(process) for process in both][0]["difference"]

    if found["relative"] != 0:
        raise Failed(f"two processes differ with deterministic algorithms, so such GPUs train unchecked: {found}")
    return {**found, "batch": small_batch(job)}


def attention(job: Job) -> Figures:
    """Compares a ViT with the CPU's, with the kernels of training and with those of a verified step."""
    network = ("--set=arch=vit_tiny", f"--set=pixels={job.options.image_pixels}", f"--set=dtype={job.card.dtype}")
    measure = ("m2t-trainer", "measure", "--gpu", job.options.gpu, "--batch=4", "--steps=1", "--against-cpu", *network)

    for kernels, is_deterministic in (("training", "false"), ("deterministic", "true")):
        errors = job.answer(job.start(*measure, f"--set=run.deterministic={is_deterministic}"))["against_cpu"]
        if any(errors[name] > limit for name, limit in VIT_TOLERANCES.items()):
            raise Failed(f"the {kernels} kernels differ from the CPU's, so train no transformer on this GPU: {errors}")
        job.figures[kernels] = errors
    return job.figures


def parity(job: Job) -> Figures:
    """Compares steps in float64 with reference values of the published algorithm."""
    programs = job.session.programs
    if not (programs / "parity").exists():
        raise Skipped("the parity program is missing; pack.sh builds it")

    settings = {"M2T_TEST_GPU": job.options.gpu, "M2T_PARITY_FIXTURES": str(programs / "fixtures")}
    said = job.run("parity", f"{job.options.parity}::float64", **settings)
    errors = [float(error) for error in re.findall(r"worst error (\S+)", said)]
    if not errors:
        raise Failed(f"the name of no case ends with {job.options.parity}")
    return {"worst_error": max(errors), "n_runs": len(errors)}


def small_batch(job: Job) -> int:
    return max(2, job.card.batch // 8)


def pair(job: Job, start: Callable[..., Process]) -> tuple[Process, Process]:
    """Starts a group of two devices on the one GPU."""
    first = start("--devices=2", NCCL_HOSTID="first", **SOCKETS)
    meet = job.wait(first, lambda: first.line_with("meet"))["meet"]
    return first, start("--devices=2", "--index=1", f"--meet={meet}", NCCL_HOSTID="second", **SOCKETS)
