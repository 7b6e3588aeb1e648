"""Plants duplicates with Pillow, and measures what `m2t data check --duplicates` finds and what it costs.

Usage: planted_duplicates.py M2T SCRATCH SEED N_TEXTURES [DATA ...]. Prints a line of JSON for each data set.
"""

import csv
import json
import os
import random
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageFilter

KINDS = ("saved", "resized", "shifted", "cropped", "mirrored")
N_PLANTED = 500
# Textures on which the search is hard, and the number of each.
HARD_FAMILIES = ("tiny", "faint", "stripes", "weaves")
N_HARD = 2000

Levels = NDArray[np.float32]


def grain(rng: np.random.Generator, side: int, blur: float) -> Levels:
    """Returns noise with a standard deviation of 1."""
    noise = Image.fromarray(rng.integers(0, 256, (side, side), np.uint8))
    levels = np.asarray(noise.filter(ImageFilter.GaussianBlur(blur)), np.float32) - 128
    return np.asarray(levels / levels.std(), np.float32)


def ramp(side: int, angle: float) -> Levels:
    """Rises from -1 to 1 across the image."""
    line = np.linspace(-1, 1, side, dtype=np.float32)
    return np.asarray(line * np.cos(angle) + line[:, None] * np.sin(angle), np.float32)


def texture(family: str, number: int, rng: np.random.Generator) -> Image.Image:
    """Returns a grain under strong, uneven light. Many patterns differ only in grain and phase, like cloth."""
    side = 16 if family == "tiny" else 128
    contrast = {"grain": 14, "tiny": 30, "faint": 3, "stripes": 6, "weaves": 6}[family]
    levels = 128 + contrast * grain(rng, side, (0.5, 1.2, 2.5)[number % 3])
    levels += 60 * ramp(side, rng.uniform(0, 2 * np.pi))

    if family in ("stripes", "weaves"):
        angle = rng.choice([0, 0.3, np.pi / 4, np.pi / 2])
        cycles = rng.choice([5, 8, 13, 21])
        waves = [np.sin(np.pi * cycles * ramp(side, angle + turn) + rng.uniform(0, 7)) for turn in (0, np.pi / 2)]
        levels += 35 * (waves[0] if family == "stripes" else waves[0] * waves[1])
    return Image.fromarray(levels.clip(0, 255).astype(np.uint8)).convert("RGB")


def write_textures(folder: Path, family: str, n: int, seed: int) -> list[Path]:
    folder.mkdir(parents=True)
    rng = np.random.default_rng(seed)
    for number in range(n):
        texture(family, number, rng).save(folder / f"{number}.jpg", quality=92)
    return sorted(folder.iterdir())


def link_images(folder: Path, data: Path) -> list[Path]:
    folder.mkdir(parents=True)
    images = sorted(path for path in data.rglob("*") if path.suffix.lower() in (".jpg", ".jpeg", ".png"))
    for number, image in enumerate(images):
        (folder / f"{number}{image.suffix}").symlink_to(image.resolve())
    return sorted(folder.iterdir())


def altered(image: Image.Image, kind: str, rng: random.Random) -> Image.Image:
    width, height = image.size
    dx, dy = (max(1, round(side * rng.uniform(0.005, 0.04))) for side in image.size)
    if kind == "resized":
        scale = rng.choice([scale for scale in (0.5, 0.75, 1.5) if scale > 1 or scale * min(image.size) >= 24])
        return image.resize((round(scale * width), round(scale * height)))
    if kind == "shifted":
        return image.crop((dx, -dy, width + dx, height - dy))
    if kind == "cropped":
        return image.crop((dx, dy, width, height))
    if kind == "mirrored":
        return image.transpose(rng.choice(list(Image.Transpose)))
    return image


def plant(originals: list[Path], folder: Path, seed: int) -> dict[Path, Path]:
    """Returns the original of each new file."""
    rng = random.Random(seed)
    folder.mkdir()
    planted = {}
    for number, original in enumerate(rng.sample(originals, min(N_PLANTED, len(originals)))):
        kind = KINDS[number % len(KINDS)]
        file = folder / f"{kind}-{original.stem}.jpg"
        quality = rng.randint(50, 80) if kind == "saved" else 85
        altered(Image.open(original).convert("RGB"), kind, rng).save(file, quality=quality)
        planted[file] = original
    return planted


def check(m2t: str, *arguments: str | Path) -> tuple[float, float]:
    """Returns CPU seconds and peak MiB."""
    command = [m2t, "data", "check", "--threads", "1", *arguments]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=os.environ | {"M2T_CACHE": ""})
    _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        sys.exit(f"{command} failed")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024


def measure(m2t: str, originals: list[Path], seed: int) -> dict[str, object]:
    folder = originals[0].parents[1]
    planted = plant(originals, folder / "planted", seed)
    table = folder.with_suffix(".csv")

    # Otherwise the first command alone might pay for reading from the disk.
    for original in originals:
        original.read_bytes()
    decoding, _ = check(m2t, folder)
    seconds, peak = check(m2t, folder, "--duplicates", "--to", table)

    with table.open(newline="") as file:
        rows = list(csv.DictReader(file))
    groups = {Path(row[column]): row["group"] for row in rows for column in ("file", "duplicate_of")}
    found = [file for file, original in planted.items() if file in groups and groups[file] == groups.get(original)]
    sources = {(group, planted.get(file, file)) for file, group in groups.items()}
    n_others = len(sources) - len(set(groups.values()))

    return {
        "benchmark": "duplicates",
        "case": folder.name,
        "images": len(originals) + len(planted),
        "found": round(100 * len(found) / len(planted), 1),
        "missed": {kind: sum(file.name.startswith(kind) for file in planted.keys() - found) for kind in KINDS},
        "others": round(100 * n_others / len(originals), 2),
        "cpu_seconds": round(seconds, 2),
        "time_ratio": round(seconds / decoding, 2),
        "peak_mib": round(peak),
    }


def main() -> None:
    m2t = sys.argv[1]
    scratch = Path(sys.argv[2], "duplicates")
    seed, n_textures = map(int, sys.argv[3:5])

    for data in map(Path, sys.argv[5:]):
        originals = link_images(scratch / data.name / "originals", data)
        print(json.dumps(measure(m2t, originals, seed)), flush=True)
        shutil.rmtree(scratch)

    for family, n in [*((family, N_HARD) for family in HARD_FAMILIES), ("grain", n_textures)]:
        originals = write_textures(scratch / family / "originals", family, n, seed)
        print(json.dumps(measure(m2t, originals, seed)), flush=True)
        shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
