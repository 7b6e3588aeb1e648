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
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from PIL import Image, ImageFilter

KINDS = ("saved", "resized", "shifted", "cropped", "mirrored")
N_PLANTED = 500


def textures(n: int, seed: int) -> Iterator[Image.Image]:
    """Yields different grains of 128 pixels under strong, uneven light."""
    rng = np.random.default_rng(seed)
    y, x = np.mgrid[-1:1:128j, -1:1:128j].astype(np.float32)
    for number in range(n):
        noise = Image.fromarray(rng.integers(0, 256, (128, 128), np.uint8))
        grain = np.asarray(noise.filter(ImageFilter.GaussianBlur((0.5, 1.2, 2.5)[number % 3])), np.float32) - 128
        angle = np.float32(rng.uniform(0, 2 * np.pi))
        light = 128 + 60 * (x * np.cos(angle) + y * np.sin(angle))
        yield Image.fromarray((light + 14 * grain / grain.std()).clip(0, 255).astype(np.uint8)).convert("RGB")


def write_textures(folder: Path, n: int, seed: int) -> list[Path]:
    folder.mkdir(parents=True)
    for number, texture in enumerate(textures(n, seed)):
        texture.save(folder / f"{number}.jpg", quality=92)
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

    originals = write_textures(scratch / "textures/originals", n_textures, seed)
    print(json.dumps(measure(m2t, originals, seed)))


if __name__ == "__main__":
    main()
