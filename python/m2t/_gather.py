"""Puts paths, images of Pillow, arrays and tensors into a folder, for the commands that read one."""

import os
from pathlib import Path
from typing import Any

from PIL import Image

from . import _given
from ._errors import InputError
from ._images import is_image, upright_rgb


def gather(images: Any, folder: Path) -> dict[str, str]:
    """Puts the images into a new folder. Returns their names there, each with the name for the caller."""
    folder.mkdir()
    given = {}
    for number, image in enumerate(_given.each(images)):
        if _given.is_array(image):
            image = _picture(image, f"image {number}")
        if isinstance(image, Image.Image):
            name, shown = _save(image, folder / f"{number:09}").name, f"image {number}"
        elif isinstance(image, str | os.PathLike):
            name, shown = f"{number:09}{Path(image).suffix}", os.fspath(image)
            if not (os.path.isfile(image) and is_image(name)):
                raise InputError(f"{shown} is no file of an image; give a list of such files, or one folder")
            (folder / name).symlink_to(os.path.abspath(image))
        else:
            raise InputError(f"image {number} is of type {type(image).__name__}; give paths, PIL images or arrays")
        given[name] = shown
    if not given:
        raise InputError("the list of images is empty")
    return given


def _picture(array: Any, name: str) -> Image.Image:
    pixels = _given.pixels_of(array, name, has_float_range=False)
    try:
        return Image.fromarray(pixels[:, :, 0] if pixels.shape[2] == 1 else pixels)
    except TypeError:
        raise InputError(f"{name} has {pixels.shape[2]} channels of {pixels.dtype}; give it as a TIFF file") from None


def _save(image: Image.Image, stem: Path) -> Path:
    """Saves an image without loss, with its orientation and its transparency."""
    if image.mode.startswith(("I", "F")):
        file = stem.with_suffix(".tiff")
        image.save(file)
    elif image.has_transparency_data:
        file = stem.with_suffix(".png")
        image.convert("RGBA").save(file, compress_level=0, exif=image.info.get("exif", b""))
    else:
        file = stem.with_suffix(".ppm")
        upright_rgb(image).save(file)
    return file
