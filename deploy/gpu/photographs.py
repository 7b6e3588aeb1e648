"""A generated data set whose files are as large as ImageNet's: about 110 kB for 500 × 375 pixels."""

import importlib.util
import os
from pathlib import Path

from job import Job

SIZE = (500, 375)
# The side of a square with as many pixels.
SIDE = 432
N_CLASSES = 4
N_PER_CLASS = 8
# Links make an epoch so many steps long, so that no measurement includes its end.
N_STEPS = 1000
# Standard deviation of the grain, in grey levels.
GRAIN = 9
# A large card could keep these images in its memory, but not those of ImageNet.
FROM_FILES = {"M2T_GPU_IMAGES_MIB": "0"}


def photographs(job: Job) -> Path:
    """Returns the folder of the training images. The first check that asks writes them."""
    folder = job.session.folder / "photographs"
    if not folder.exists():
        write(job, job.folder / "photographs")
        (job.folder / "photographs").rename(folder)
    return folder / "train"


def file_kb(folder: Path) -> int:
    sizes = [file.stat().st_size for file in folder.glob("*/?????.jpg")]
    return round(sum(sizes) / len(sizes) / 1000)


def write(job: Job, folder: Path) -> None:
    scale = job.options.image_pixels / 224
    numbers = ("--classes", N_CLASSES, "--train-per-class", N_PER_CLASS, "--val-per-class", 1)
    job.run("m2t", "data", "synth", folder, *numbers, "--pixels", round(scale * SIDE))

    files = list(folder.glob("train/*/*"))
    for file in files:
        # Without Pillow, the files keep a third of the bytes, and decode faster.
        if importlib.util.find_spec("PIL"):
            add_grain(file, (round(scale * SIZE[0]), round(scale * SIZE[1])))
        for copy in range(N_STEPS * job.card.batch // len(files)):
            os.link(file, file.with_name(f"{copy}-{file.name}"))


def add_grain(file: Path, size: tuple[int, int]) -> None:
    """Gives a generated picture the bytes of a photograph, which decide much of the time that decoding takes."""
    from PIL import Image, ImageChops

    with Image.open(file) as smooth:
        grain = Image.effect_noise(size, GRAIN).convert("RGB")
        picture = ImageChops.add(smooth.resize(size), grain, offset=-128)
    picture.save(file, quality=95, subsampling=0)
