"""Puts paths and images of Pillow into a folder, for the commands that read one."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import TypeAlias

from PIL import Image

from ._errors import InputError
from ._images import is_image, upright_rgb
from ._programs import AnyPath

Images: TypeAlias = AnyPath | Image.Image | Iterable[AnyPath | Image.Image]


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
    elif image.has_transparency_data:
        file = stem.with_suffix(".png")
        image.convert("RGBA").save(file, compress_level=0, exif=image.info.get("exif", b""))
    else:
        file = stem.with_suffix(".ppm")
        upright_rgb(image).save(file)
    return file
