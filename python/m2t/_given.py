"""Turns the images of `embed` into requests: paths, images of Pillow, arrays and tensors."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy
from PIL import Image

from ._errors import InputError
from ._images import is_image, orientation
from ._resident import Payload

# A request is sent when it has so many images, or bytes of pixels and files.
_MOST_IMAGES, _MOST_BYTES = 64, 32 << 20
# Pillow hands over a large picture three times as fast in strips of this size.
_STRIP_BYTES = 1 << 18
# RGB with alpha.
_MOST_COLOURS = 4
_VALUE_TYPES = {"uint8": "U8", "uint16": "U16", "int16": "I16", "int32": "I32", "float32": "F32"}


class Given(NamedTuple):
    name: str
    n_bytes: int
    layout: dict[str, Any] | None
    """How the pixels are arranged; None if the payload is a path."""
    payload: Payload


def each(images: Any) -> Iterable[Any]:
    """Returns a collection of images as it is, and a single image in a list."""
    if is_array(images) and images.ndim == 3 and len(images) > 1 and _has_channels_first(images.shape, "the array"):
        # PyTorch would stack grey images as [N, 1, H, W].
        is_usual_tensor = hasattr(images, "detach") and len(images) <= _MOST_COLOURS
        if not is_usual_tensor:
            raise InputError(
                f"an array of the shape {list(images.shape)} could be one image or a stack of {len(images)} grey ones; "
                "give images=[array] for one image, or images=list(array) for a stack"
            )
    is_one = isinstance(images, str | os.PathLike | Image.Image) or (is_array(images) and images.ndim in (2, 3))
    return [images] if is_one else images


def batches(images: Iterable[Any], has_float_range: bool) -> Iterator[list[Given]]:
    """Yields the images in order. Each batch must be sent before the next is taken."""
    batch: list[Given] = []
    n_held = 0
    for number, image in enumerate(images):
        given = _given(image, f"image {number}", has_float_range)
        n_held += given.n_bytes if given.layout else os.path.getsize(image)
        if len(batch) + 1 == _MOST_IMAGES or n_held >= _MOST_BYTES:
            yield [*batch, given]
            batch, n_held = [], 0
        else:
            # The iterator may reuse or close this image, as those over the frames of a video do.
            batch.append(given._replace(payload=list(given.payload()).copy))
    if batch:
        yield batch


def is_array(image: Any) -> bool:
    return hasattr(image, "ndim") and hasattr(image, "__array__")


def _given(image: Any, name: str, has_float_range: bool) -> Given:
    if isinstance(image, str | os.PathLike):
        if not (os.path.isfile(image) and is_image(f"image{os.path.splitext(image)[1]}")):
            raise InputError(f"{os.fspath(image)} is no file of an image; give a list of such files, or one folder")
        path = os.fsencode(image)
        return Given(os.fsdecode(path), len(path), None, lambda: [path])
    if isinstance(image, Image.Image):
        return _of_pillow(image, name)
    if is_array(image):
        return _of_pixels(pixels_of(image, name, has_float_range), name)
    raise InputError(f"{name} is of type {type(image).__name__}; give paths, images of Pillow, arrays or tensors")


def _of_pillow(image: Image.Image, name: str) -> Given:
    if image.mode.startswith(("I", "F")):
        return _of_pixels(numpy.asarray(image)[:, :, None], name)

    image.load()
    mode = "RGBA" if image.has_transparency_data else "RGB"
    picture = image if image.mode == mode else image.convert(mode)
    width, height = picture.size
    n_rows = max(1, _STRIP_BYTES // max(1, width * len(mode)))

    def strips() -> Iterator[bytes]:
        for top in range(0, height, n_rows):
            yield picture.crop((0, top, width, min(height, top + n_rows))).tobytes()

    layout = _layout((height, width, len(mode)), "uint8", orientation(image))
    return Given(name, height * width * len(mode), layout, strips)


def pixels_of(array: Any, name: str, has_float_range: bool) -> Any:
    """Returns an array [H, W, C]."""
    if hasattr(array, "detach"):
        array = (array.detach().float() if array.is_floating_point() else array).cpu()
    pixels = numpy.asarray(array)
    if pixels.ndim not in (2, 3) or pixels.size == 0:
        raise InputError(f"{name} has the shape {list(pixels.shape)}; give [H, W], [H, W, C] or [C, H, W]")

    if pixels.ndim == 2:
        pixels = pixels[:, :, None]
    elif _has_channels_first(pixels.shape, name):
        pixels = pixels.transpose(1, 2, 0)

    if pixels.dtype.kind != "f":
        return pixels
    if has_float_range:
        return pixels.astype("float32", copy=False)
    # Resampling overshoots a little.
    if not -0.05 <= pixels.min() <= pixels.max() <= 1.05:
        found = f"{name} has values from {pixels.min():.3g} to {pixels.max():.3g}"
        raise InputError(f"{found}; give uint8, or floats from 0 to 1, because m2t resizes and normalises by itself")
    return (pixels.astype("float32", copy=False).clip(0, 1) * 255 + 0.5).astype("uint8")


def _has_channels_first(shape: tuple[int, int, int], name: str) -> bool:
    """The channels are the end with at most four values, or else the end beside a square or beside far longer sides."""
    first, middle, last = shape
    if (first <= _MOST_COLOURS) != (last <= _MOST_COLOURS):
        return first <= _MOST_COLOURS

    is_first = middle == last or 2 * first < min(middle, last)
    is_last = middle == first or 2 * last < min(middle, first)
    if is_first == is_last:
        raise InputError(
            f"{name} has the shape {list(shape)}, which does not show where its channels are; "
            "give images as a list, each with at most four channels"
        )
    return is_first


def _of_pixels(pixels: Any, name: str) -> Given:
    if pixels.dtype.name not in _VALUE_TYPES:
        raise InputError(f"{name} has values of type {pixels.dtype.name}; give uint8, uint16 or floats")
    stored = pixels.astype(pixels.dtype.newbyteorder("<"), copy=False)

    def strips() -> Iterator[bytes]:
        for strip in numpy.array_split(stored, max(1, stored.nbytes // _STRIP_BYTES)):
            # NumPy interleaves planes ten times as fast one by one.
            is_planar = strip.strides[2] > strip.strides[1]
            yield (numpy.stack(list(strip.transpose(2, 0, 1)), 2) if is_planar else strip).tobytes()

    return Given(name, stored.nbytes, _layout(pixels.shape, pixels.dtype.name, 1), strips)


def _layout(shape: tuple[int, int, int], value_type: str, turn: int) -> dict[str, Any]:
    sides = dict(zip(("height", "width", "n_channels"), shape, strict=True))
    return sides | {"value_type": _VALUE_TYPES[value_type], "orientation": turn}
