"""A generated data set whose files are as large as ImageNet's: about 110 kB for 500 × 375 pixels."""

import importlib.util
import itertools
import os
from pathlib import Path

from job import Job

SIZE = (500, 375)
# The side of a square with as many pixels.
SIDE = 432
N_CLASSES = 4
N_PER_CLASS = 8
# An epoch of so many steps outlasts a measurement.
N_STEPS = 1000
# Standard deviation of the grain, in grey levels.
GRAIN = 9
# A large card could keep these images in its memory, but not those of ImageNet.
FROM_FILES = {"M2T_GPU_IMAGES_MIB": "0"}


def photographs(job: Job, n_steps: int = N_STEPS) -> Path:
    """Returns a folder of links with an epoch of so many steps. The first check that asks makes it."""
    folder = job.session.folder / f"photographs-{n_steps}"
    if not folder.exists():
        for number, file in zip(range(n_steps * job.card.batch), itertools.cycle(originals(job))):
            link = job.folder / "links" / file.parent.name / f"{number}.jpg"
            link.parent.mkdir(parents=True, exist_ok=True)
            os.link(file, link)
        (job.folder / "links").rename(folder)
    return folder


def file_kb(job: Job) -> int:
    sizes = [file.stat().st_size for file in originals(job)]
    return round(sum(sizes) / len(sizes) / 1000)


def originals(job: Job) -> list[Path]:
    folder = job.session.folder / "originals"
    if not folder.exists():
        write(job, job.folder / "originals")
        (job.folder / "originals").rename(folder)
    return list(folder.glob("train/*/*"))


def write(job: Job, folder: Path) -> None:
    scale = job.options.image_pixels / 224
    numbers = ("--classes", N_CLASSES, "--train-per-class", N_PER_CLASS, "--val-per-class", 1)
    job.run("m2t", "data", "synth", folder, *numbers, "--pixels", round(scale * SIDE))

    # Without Pillow, the files keep a third of the bytes, and decode faster.
    if importlib.util.find_spec("PIL"):
        for file in folder.glob("train/*/*"):
            add_grain(file, (round(scale * SIZE[0]), round(scale * SIZE[1])))


def add_grain(file: Path, size: tuple[int, int]) -> None:
    """Gives a generated picture the bytes of a photograph, which decide much of the time that decoding takes."""
    from PIL import Image, ImageChops

    with Image.open(file) as smooth:
        grain = Image.effect_noise(size, GRAIN).convert("RGB")
        picture = ImageChops.add(smooth.resize(size), grain, offset=-128)
    picture.save(file, quality=95, subsampling=0)
