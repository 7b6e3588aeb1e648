"""Features of images, as `m2t features` computes them."""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypeAlias, overload

from PIL import Image

from . import _metadata, _programs
from ._errors import InputError
from ._images import is_image
from ._programs import AnyPath
from ._weights import Side, exported_file

if TYPE_CHECKING:
    import numpy
    from numpy.typing import NDArray

    Features: TypeAlias = NDArray[numpy.float32]

Images: TypeAlias = AnyPath | Image.Image | Iterable[AnyPath | Image.Image]


@overload
def embed(
    run: AnyPath,
    images: Images,
    *,
    best: bool = ...,
    side: Side | None = ...,
    pixels: int | None = ...,
    bands: Sequence[int] | None = ...,
    annotations: AnyPath | Sequence[AnyPath] | None = ...,
    all_images: bool = ...,
    projector: bool = ...,
    gpu: int | str | None = ...,
    return_files: Literal[False] = ...,
) -> Features: ...
@overload
def embed(
    run: AnyPath,
    images: Images,
    *,
    best: bool = ...,
    side: Side | None = ...,
    pixels: int | None = ...,
    bands: Sequence[int] | None = ...,
    annotations: AnyPath | Sequence[AnyPath] | None = ...,
    all_images: bool = ...,
    projector: bool = ...,
    gpu: int | str | None = ...,
    return_files: Literal[True],
) -> tuple[Features, list[str]]: ...
def embed(
    run: AnyPath,
    images: Images,
    *,
    best: bool = False,
    side: Side | None = None,
    pixels: int | None = None,
    bands: Sequence[int] | None = None,
    annotations: AnyPath | Sequence[AnyPath] | None = None,
    all_images: bool = False,
    projector: bool = False,
    gpu: int | str | None = None,
    return_files: bool = False,
) -> Features | tuple[Features, list[str]]:
    """Returns the features [N, d] that an encoder gives the images.

    `run` is a run, a checkpoint, an export, or a pretrained ResNet, MobileNetV3, ConvNeXt, ViT, DINOv2 or DINOv3: a
    file, a folder, or its name on the Hugging Face hub.

    `images` is one of these:

    - A folder, a pack or an archive. The rows are sorted by class and path. Held-out parts and the images beside
      class folders get a row only with `all_images`, and files that cannot be decoded get none; a warning says so.
      `return_files` adds the path of each row below `images`.
    - An image, or several: paths, or images of Pillow. Each has its row, in their order. One that cannot be decoded
      is an InputError.

    Of a run it takes the teacher of the newest checkpoint, unless `best` or `side` say otherwise. `pixels` and
    `bands` replace the size and the channels with which the encoder was trained. `projector` returns the outputs of a
    run's projector. `gpu` is the number or UUID of a GPU to compute on. The masks at `annotations` get no row.
    """
    from safetensors.numpy import load_file

    exported_file(run, best=best, side=side)  # refuses the choices that only a run has
    with tempfile.TemporaryDirectory(prefix="m2t-") as name:
        scratch = Path(name)
        if isinstance(images, str | os.PathLike) and (os.path.isdir(images) or not is_image(images)):
            data, given, variables = os.fspath(images), None, {}
        else:
            data, variables = str(scratch / "images"), {"M2T_CACHE": str(scratch / "cache")}
            given = gather(images, Path(data))
        table = scratch / "features.safetensors"
        options = _programs.options(data=data, to=table, best=best, side=side, threads="all")
        numbers = None if bands is None else ",".join(map(str, bands))
        options += _programs.options(pixels=pixels, bands=numbers, all_images=all_images, projector=projector, gpu=gpu)
        options += _programs.of_masks(annotations)

        def reword(sentence: str) -> str:
            return sentence if given is None else _with_given_names(sentence, data, given)

        try:
            _programs.call(["features", *options, "--", os.fspath(run)], reword, **variables)
        except InputError as error:
            raise InputError(reword(str(error))) from None
        features: Features = load_file(table)["features"]
        files: list[str] = json.loads(_metadata.read(table)["files"])
    if given is not None:
        rows = {file: row for row, file in enumerate(files)}
        for file, shown in given.items():
            if file not in rows:
                raise InputError(f"{shown} cannot be decoded; m2t data decode says why")
        features, files = features[[rows[file] for file in given]], list(given.values())
    return (features, files) if return_files else features


def _with_given_names(sentence: str, folder: str, given: dict[str, str]) -> str:
    """Replaces the names that `gather` made by those of the caller."""
    sentence = sentence.replace(f"{folder}/", "").replace(folder, "the images given")
    return re.sub(r"\b\d{9}\.\w+", lambda name: given.get(name[0], name[0]), sentence)


def gather(images: Images, folder: Path) -> dict[str, str]:
    """Puts the images into a new folder. Returns their names there, each with the name for the caller."""
    folder.mkdir()
    given = {}
    for number, image in enumerate([images] if isinstance(images, str | os.PathLike | Image.Image) else images):
        if isinstance(image, Image.Image):
            name, shown = _save(image, folder / f"{number:09}").name, f"image {number}"
        elif isinstance(image, str | os.PathLike):
            name, shown = f"{number:09}{Path(image).suffix}", os.fspath(image)
            if not (os.path.isfile(image) and is_image(name)):
                raise InputError(f"{shown} is no file of an image; give a list of such files, or one folder")
            (folder / name).symlink_to(os.path.abspath(image))
        else:
            raise InputError(f"image {number} is of type {type(image).__name__}; give paths, or images of Pillow")
        given[name] = shown
    if not given:
        raise InputError("the list of images is empty")
    return given


def _save(image: Image.Image, stem: Path) -> Path:
    """Saves an image without loss, with its orientation and its transparency."""
    if image.mode.startswith(("I", "F")):
        file = stem.with_suffix(".tiff")
        image.save(file)
    else:
        file = stem.with_suffix(".png")
        picture = image.convert("RGBA" if image.has_transparency_data else "RGB")
        picture.save(file, compress_level=1, exif=image.info.get("exif", b""))
    return file
