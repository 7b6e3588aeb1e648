"""Reads images as m2t does."""

import json
import math
import os
import struct
import threading
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from . import _manifests, _metadata, _programs
from ._errors import Error, InputError
from ._resident import Resident

_EXTENSIONS = "jpg jpeg jpe jfif jif jfi pjpeg pjp mpo png apng webp bmp tif tiff btf tf8 gif pbm pgm ppm pnm pam"
IMAGE_KEYS = ("integer_range", "float_range", "background", "bands")
# Each thread has a decoder of its own.
_N_DECODERS = 64
_ORIENTATION_TAG = 274
_TO_UPRIGHT = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}


def load_image(
    path: str | os.PathLike[str],
    *,
    integer_range: Sequence[float] | None = None,
    float_range: Sequence[float] | None = None,
    background: Sequence[float] = (1.0, 1.0, 1.0),
    bands: Sequence[float] = (),
) -> Image.Image:
    """Returns the RGB picture that m2t makes of a file: upright, over the background, and scaled to 8 bits.

    The options are the recipe's keys in [images]; `image_options` returns those of a run. Pillow decodes JPEG, WebP
    and PNG of up to 8 bits. The program m2t decodes all other files, because Pillow clips or refuses many of them.

    Warns if the file needs a range and none is given. Raises OSError if it cannot be decoded.
    """
    with open(path, "rb") as file:
        head = file.read(25)
    is_plain_png = head.startswith(b"\x89PNG") and head[24:] != b"\x10"  # the last byte is the bit depth
    if not bands and (is_plain_png or head.startswith(b"\xff\xd8\xff") or head[8:12] == b"WEBP"):
        with Image.open(path) as stored:
            return upright_rgb(stored, background)
    keys = {"integer_range": integer_range, "float_range": float_range, "background": background, "bands": bands}
    return _decode_by_m2t(path, {key: value for key, value in keys.items() if value is not None})


def image_options(source: str | os.PathLike[str]) -> dict[str, list[float]]:
    """Returns the options of `load_image` with which an encoder was trained.

    `source` is a run's output folder, one of its checkpoints, or an export other than ONNX.
    """
    path = Path(source)
    file = _metadata.weights_file(path)
    if file is not None and (file.exists() or file.suffix == ".safetensors"):
        about = _metadata.read(file)
        if not about and file.suffix != ".safetensors":
            raise InputError(f"{source} is no export of m2t, so it does not say how its images were read")
        return {key: json.loads(about[key]) for key in IMAGE_KEYS if key in about}
    manifest = _manifests.for_image_options(path)
    if manifest is None:
        raise InputError(f"{source} is neither a run with a checkpoint, nor an export")
    recipe = manifest["recipe"]
    measured = {f"{kind}_range": values for kind, values in recipe.get("measured", {}).items()}
    rules = recipe.get("images", {})
    return measured | {key: value for key, value in rules.items() if value and isinstance(value, list)}


def is_image(path: str | os.PathLike[str]) -> bool:
    """Returns whether m2t takes a file of this name for an image; for `is_valid_file` of torchvision's ImageFolder."""
    file = Path(path)
    return not file.name.startswith(".") and file.suffix[1:].lower() in _EXTENSIONS.split()


def _is_band(alpha: Image.Image, file_format: str | None) -> bool:
    """Whether an alpha channel holds a measurement, such as near infrared."""
    n_by_alpha = alpha.histogram()
    n_pixels, n_translucent, n_opaque = sum(n_by_alpha), sum(n_by_alpha[1:255]), n_by_alpha[255]
    if file_format == "TIFF":
        return n_opaque == 0 or (n_translucent >= 4 * n_opaque and 4 * n_translucent > n_pixels)
    if 10 * n_translucent <= 9 * n_pixels:
        return False

    import numpy

    levels = numpy.asarray(alpha, dtype="int16").ravel()
    changes = numpy.diff(levels[levels < 255])
    n_turns = numpy.count_nonzero(numpy.diff(changes[changes != 0] > 0))
    return bool(n_turns > 10 * math.isqrt(n_pixels))


def upright_rgb(
    stored: Image.Image, background: Sequence[float] = (1.0, 1.0, 1.0), bands: Sequence[float] = ()
) -> Image.Image:
    """Returns the picture that m2t makes of an image of up to 8 bits."""
    if stored.mode.startswith(("I", "F")):
        raise InputError(f"an image of mode {stored.mode} has more than 8 bits, which would be clipped; give its path")
    image = stored.convert("RGBA" if stored.has_transparency_data else "RGB")
    turn = _TO_UPRIGHT.get(orientation(stored))
    if bands:
        channels = stored.split() if stored.mode == "LA" else image.split()
        if max(bands) > len(channels):
            raise InputError(f"an image of mode {stored.mode} has no band {max(bands)}; give its path")
        image = Image.merge("RGB", [channels[int(band) - 1] for band in bands])
    elif image.mode == "RGBA" and _is_band(image.getchannel("A"), stored.format):
        image = image.convert("RGB")
    elif image.mode == "RGBA":
        ground = Image.new("RGBA", image.size, (*(int(255 * share + 0.5) for share in background), 255))
        image = Image.alpha_composite(ground, image).convert("RGB")
    image.info.clear()  # so that nobody turns it again
    return image if turn is None else image.transpose(turn)


def orientation(image: Image.Image) -> int:
    """Reads the EXIF block alone. ImageOps.exif_transpose also obeys XMP, which browsers and m2t ignore."""
    exif = Image.Exif()
    try:
        exif.load(image.info.get("exif", b""))
        return int(exif.get(_ORIENTATION_TAG, 1))
    except (SyntaxError, TypeError, ValueError, struct.error):
        return 1


def _decode_by_m2t(path: str | os.PathLike[str], keys: dict[str, Sequence[float]]) -> Image.Image:
    numbers = {key: list(map(int if key == "bands" else float, values)) for key, values in keys.items()}
    sets = [f"images.{key}={json.dumps(values)}" for key, values in numbers.items()]
    file = os.fsencode(os.path.abspath(path))
    try:
        with Resident.of(["data", "decoder"], threading.get_ident(), _N_DECODERS) as decoder:
            answer, pixels = decoder.ask(sets, len(file), lambda: [file])
    except Error as error:
        raise OSError(str(error)) from None

    if "refusal" in answer:
        raise OSError(answer["refusal"])
    if answer["warning"]:
        _programs.warn(f"{answer['warning']}; pass **m2t.image_options(RUN)")
    picture = Image.new("RGB", answer["size"], None)
    picture.frombytes(pixels)
    return picture
