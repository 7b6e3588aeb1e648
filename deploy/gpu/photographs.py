"""A generated data set whose files are as large as ImageNet's."""

import os
from pathlib import Path

from job import Job

# ImageNet's usual file has 500 × 375 pixels, which is as many as a square of this side.
PIXELS = 432
N_CLASSES = 4
N_PER_CLASS = 64
# Links make an epoch so many steps long, so that no measurement includes its end.
N_STEPS = 1000


def photographs(job: Job) -> Path:
    """Returns the folder of the training images. The first check that asks writes them."""
    folder = job.session.folder / "photographs"
    with job.session.lock:
        if not folder.exists():
            write(job, job.folder / "photographs")
            (job.folder / "photographs").rename(folder)
    return folder / "train"


def file_kib(folder: Path) -> int:
    sizes = [file.stat().st_size for file in folder.glob("*/?????.jpg")]
    return round(sum(sizes) / len(sizes) / 1024)


def write(job: Job, folder: Path) -> None:
    pixels = PIXELS * job.options.image_pixels // 224
    size = ("--classes", N_CLASSES, "--train-per-class", N_PER_CLASS, "--val-per-class", 2, "--pixels", pixels)
    job.run("m2t", "data", "synth", folder, *size)

    files = list(folder.glob("train/*/*"))
    for file in files:
        for copy in range(N_STEPS * job.card.batch // len(files)):
            os.link(file, file.with_name(f"{copy}-{file.name}"))
