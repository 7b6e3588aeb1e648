"""Makes the inputs of `interfaces.py` in the current folder, each once. The networks have random weights."""

import functools
import os
import random
import subprocess
import sys
from pathlib import Path

import numpy
import safetensors.torch
import torch
import torchvision
from PIL import Image

SAVING = {
    "jpg": {"quality": 90},
    "png": {},
    "webp": {"quality": 80},
    "tif": {},
    "lzw.tif": {"compression": "tiff_lzw"},
    "16.tif": {},
}


def call(*words):
    done = subprocess.run([*map(str, words)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words} failed:\n{done.stderr}"


@functools.cache
def photographs():
    return sorted(Path(sys.argv[1]).rglob("*.jpg"))


def mosaic(width, height, seed=0):
    picture, tiles = Image.new("RGB", (width, height)), random.Random(seed)
    for top in range(0, height, 256):
        for left in range(0, width, 256):
            picture.paste(Image.open(tiles.choice(photographs())).resize((256, 256)), (left, top))
    return picture


def folder(n, width=500, height=375, kind="jpg"):
    place = Path(f"{n}-{width}-{kind}", "all")
    if place.exists():
        return place.parent

    place.mkdir(parents=True)
    for number in range(n):
        picture = mosaic(width, height, number)
        if kind == "16.tif":
            picture = Image.fromarray(numpy.asarray(picture.convert("L")).astype("uint16") * 257)
        picture.save(place / f"{number:05}.{kind}", **SAVING[kind])
    return place.parent


@functools.cache
def run_of(name):
    """Returns a run, and saves its network as NAME.safetensors and in NAME.pth."""
    torch.manual_seed(0)
    if name == "dinov2":
        import transformers

        config = transformers.Dinov2Config(hidden_size=384, num_attention_heads=6, image_size=224, patch_size=14)
        transformers.Dinov2Model(config).save_pretrained(name)
        return name

    weights = torchvision.models.get_model(name, zero_init_residual=True).state_dict()
    safetensors.torch.save_file(weights, f"{name}.safetensors")
    parts = ("student", "teacher", "momentum")
    torch.save({part: {key: x.clone() for key, x in weights.items()} for part in parts}, f"{name}.pth")
    call("m2t", "import", f"{name}.safetensors", "--to", f"{name}-run")
    return f"{name}-run"


def tiny(file, pixels):
    os.makedirs(os.path.dirname(file), exist_ok=True)
    Image.fromarray(pixels).save(file)


@functools.cache
def classes(n_train, n_val, n_classes):
    """Returns a folder with noisy images of 32 pixels in train and val."""
    name, draws = f"classes-{n_train}-{n_classes}", numpy.random.default_rng(0)
    centres = draws.integers(0, 64, (n_classes, 32, 32, 3), "uint8")
    for part, n in (("train", n_train), ("val", n_val)):
        for number in range(n):
            pixels = centres[number % n_classes] + draws.integers(0, 192, (32, 32, 3), "uint8")
            tiny(f"{name}/{part}/kind{number % n_classes:05}/{number}.ppm", pixels)
    return name


@functools.cache
def table(n_labelled, n_classes, width):
    """Returns a folder with images in labelled and new, whose features are in FOLDER.npy."""
    name, draws = f"table-{n_labelled}-{n_classes}", numpy.random.default_rng(0)
    kinds = numpy.concatenate([numpy.arange(n_labelled) * n_classes // n_labelled, numpy.arange(1000) % n_classes])
    centres = 0.4 * draws.standard_normal((n_classes, width), "f4")
    numpy.save(f"{name}.npy", numpy.maximum(0, centres[kinds] + draws.standard_normal((len(kinds), width), "f4")))

    files = [f"labelled/kind{kind:05}/{i}.ppm" if i < n_labelled else f"new/{i}.ppm" for i, kind in enumerate(kinds)]
    Path(f"{name}.files.txt").write_text("\n".join(files) + "\n")
    for file in files:
        tiny(f"{name}/{file}", draws.integers(0, 256, (8, 8, 3), "uint8"))
    return name
