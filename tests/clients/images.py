"""Writes data sets of unusual images into the current folder, and compares the Python module with the programs.

    images.py write|compare
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
from PIL import Image


def save(image, path, **options):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    image.save(path, **options)


def write():
    """The scans are stored on their side with 12 bits; the bytes are the same pictures, upright with 8."""
    numbers = np.random.default_rng(0)
    for prefix, brightest, n_images in [("", 255, 32), ("dark_", 60, 4)]:
        for number in range(n_images):
            grey = numbers.integers(0, brightest + 1 if number < 31 else 1, (30, 44))
            name = f"{'ab'[number % 2]}/{number:02}"
            save(Image.fromarray(grey.astype(np.uint8)), f"{prefix}bytes/{name}.png")
            scan = np.rot90(np.round(grey * 4095 / 255)).astype(np.uint16)
            save(Image.fromarray(scan), f"{prefix}scans/{name}.tif", tiffinfo={274: 6}, compression="tiff_lzw")
    for number in range(2):
        save(Image.new("RGB", (20, 20), "white"), f"blank/{number}.jpg")
    soft = Image.fromarray(numbers.integers(0, 256, (3, 4, 4), np.uint8)).resize((44, 30), Image.Resampling.BICUBIC)
    for value in range(1, 9):
        exif = Image.Exif()
        exif[274] = value
        kind = ["jpg", "png", "webp"][value % 3]
        save(soft.convert("RGB") if kind == "jpg" else soft, f"others/{value}.{kind}", exif=exif)
    save(soft.convert("RGB"), "others/noise.jpg", exif=b"Exif\0\0noise")
    save(soft.quantize(8), "others/palette.png")
    save(soft.quantize(8), "others/palette.gif")
    save(Image.fromarray(numbers.integers(0, 4096, (9, 9), np.uint16)), "others/deep.png")


def compare():
    sys.path.insert(0, ".")
    import m2t

    options = m2t.image_options("encoder.safetensors")
    assert options == m2t.image_options("outputs/scans") == {"integer_range": [0, 4095], "background": [1, 1, 1]}
    scan, copy = m2t.load_image("scans/a/00.tif", **options), m2t.load_image("bytes/a/00.png")
    assert np.array_equal(scan, copy)
    for path in sorted(Path("others").iterdir()):
        assert m2t.is_image(path)
        seen = f"{path.name}.png"
        subprocess.run(["m2t", "data", "decode", path, "--run", "outputs/scans", "--to", seen], check=True)
        theirs, ours = np.asarray(Image.open(seen)), np.asarray(m2t.load_image(path, **options))
        assert theirs.shape == ours.shape, path
        assert np.abs(theirs.astype(int) - ours).max() <= 4, path

    shutil.copytree("outputs/scans", "mixed", ignore=shutil.ignore_patterns("*.safetensors"))
    manifest = json.loads(max(Path("mixed").glob("checkpoints/*/manifest.json")).read_text())
    manifest["origin"]["data"] = "of another data set"
    manifest["recipe"]["measured"]["integer"] = [0, 1023]
    stray = Path("mixed/checkpoints/step-000009999")
    stray.mkdir()
    (stray / "manifest.json").write_text(json.dumps(manifest))
    assert m2t.image_options("mixed") == options
    assert m2t.image_options(stray)["integer_range"] == [0, 1023]


{"write": write, "compare": compare}[sys.argv[1]]()
