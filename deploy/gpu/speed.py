"""Times m2t's steps, and whole runs. Nothing else may use the GPU or the cores meanwhile."""

import contextlib
import re
import statistics
import time
from dataclasses import dataclass

from gpu_load import GpuLoad
from job import PRESET, Failed, Figures, Job, Process, Skipped
from photographs import FROM_FILES, file_kb, photographs

# The first steps of a whole run find batches that the loader has made in advance.
N_UNTIMED_STEPS = 10
# About an epoch of Imagenette.
N_RESIDENT_STEPS = 64
RESIDENT = "the decoded images stay in this GPU's memory"


@dataclass(frozen=True)
class Step:
    """A step that both m2t and PyTorch take."""

    title: str
    # As pytorch_peer.py names it.
    network: str
    # Its batch, as a multiple of the card's.
    batch_factor: float
    pixels: int
    # So many steps are meant to take two seconds of a fast card.
    n_steps: int
    # Changes to the published recipe.
    keys: tuple[str, ...] = ()

    def size(self, job: Job) -> Figures:
        pixels = min(self.pixels, job.options.image_pixels)
        return {"batch": max(2, int(self.batch_factor * job.card.batch)), "pixels": pixels}


CIFAR = ("arch=resnet18", "stem=small", "hidden_dim=1024", "teacher_norm=batch")
STEPS = {
    "resnet50": Step("ResNet-50", "resnet50", 1, 224, 50),
    "resnet50_small": Step("ResNet-50", "resnet50", 1 / 4, 224, 120),
    "resnet18": Step("ResNet-18", "resnet18", 4, 32, 120, CIFAR),
    "vit_base": Step("ViT-B", "vit_base", 1 / 2, 224, 40, ("arch=vit_base", "optimizer=adamw", "lr256=0.0005")),
}


def step(case: Step, job: Job) -> Figures:
    """Times a step whose views are on the GPU already, and profiles one more."""
    size = case.size(job)
    keys = (*case.keys, f"pixels={size['pixels']}", "reduction=float", *job.options.set)

    with contextlib.closing(GpuLoad(job.card.uuid)) as load:
        process = job.measure(size["batch"], n_steps(case, job), "--profile", *(f"--set={key}" for key in keys))
        result = job.wait(process, lambda: process.line_with("images_per_second"))
        ended = time.monotonic()

    # The profile waits for the GPU after each operation, so its times add up to more than a step.
    rows = re.findall(r"^ *([\d.]+)% +([\d.]+) +(\d+) +(.+)", job.output(process), re.MULTILINE)
    ended -= sum(float(milliseconds) for _, milliseconds, _, _ in rows) / 1000
    return size | {
        "images_per_second": round(result["images_per_second"], 1),
        "gpu_busy_percent": load.percent(ended - sum(result["seconds"]), ended),
        "gpu_peak_mib": result["gpu_peak_mib"],
        "fused_norms": result.get("fused_norms", []),
        "operations": [
            {"name": name, "percent": float(percent), "milliseconds": float(milliseconds), "calls": int(calls)}
            for percent, milliseconds, calls, name in rows[:12]
        ],
    }


def settings(job: Job) -> Figures:
    """Times ResNet-50 in float32, and with exact sums, repeatable bits and PyTorch's norms."""
    case = STEPS["resnet50"]
    for key in ("dtype=float32", "reduction=exact", "run.deterministic=true", "run.fused_norms=false"):
        process = job.measure(job.card.batch, max(1, n_steps(case, job) // 4), "--set=reduction=float", f"--set={key}")
        job.figures[key] = round(job.answer(process)["images_per_second"], 1)
    return job.figures


def run(job: Job) -> Figures:
    """Times one GPU's share of the published run by the wall clock, with its loader and its coordinator."""
    process = job.train("run", "--data", photographs(job), *published(job), **FROM_FILES)
    return time_run(job, process, N_UNTIMED_STEPS)


def resident_run(job: Job) -> Figures:
    """Times the same run on a set that stays in the GPU's memory. The first epoch decodes it, and is not timed."""
    n_steps = job.options.steps or N_RESIDENT_STEPS
    process = job.train("run", "--data", photographs(job, n_steps), *published(job), "--epochs", 1000)
    figures = time_run(job, process, n_steps + min(n_steps, N_UNTIMED_STEPS))

    if RESIDENT not in process.said():
        raise Skipped("the images did not stay in the GPU's memory; lower --steps to make them fewer")
    return figures


def published(job: Job) -> tuple[object, ...]:
    return ("-f", PRESET, "--world", 1, "-b", job.card.batch, *job.keys())


def time_run(job: Job, process: Process, n_untimed: int) -> Figures:
    """Times the run in the folder `run`, and then stops and audits it."""
    job.figures |= STEPS["resnet50"].size(job) | {"file_kb": file_kb(job)}

    def count_beyond(n_steps: int) -> int:
        """Waits until more steps than these are done, and returns their number."""
        metrics = job.folder / "run/metrics.jsonl"
        job.wait(process, lambda: metrics.exists() and metrics.read_text().count("\n") > n_steps)
        return metrics.read_text().count("\n")

    with contextlib.closing(GpuLoad(job.card.uuid)) as load:
        count_beyond(0)
        job.figures["first_step_seconds"] = round(time.monotonic() - process.began, 1)
        first = count_beyond(n_untimed)
        began = time.monotonic()
        job.wait(process, lambda: time.monotonic() > began + job.options.run_seconds)
        last = count_beyond(count_beyond(0))
        ended = time.monotonic()

    steps = job.records("run/metrics.jsonl")[first:last]
    job.figures |= {
        "images_per_second": round(len(steps) * job.card.batch / (ended - began), 1),
        "gpu_busy_percent": load.percent(began, ended),
        "data_wait": round(statistics.mean(step["data_wait"] for step in steps), 3),
        "steps": len(steps),
    }
    if steps[-1]["generation"] != 1:
        raise Failed("the trainer was replaced during the run")

    process.child.terminate()
    job.output(process, code=4)
    job.run("m2t", "audit", "run")
    return job.figures


def n_steps(case: Step, job: Job) -> int:
    return job.options.steps or case.n_steps // (1 if job.card.capability >= 90 else 4)
