"""Features of images, as `m2t features` computes them."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, overload

from PIL import Image

from . import _metadata, _programs
from ._errors import Error, InputError
from ._images import is_image
from ._programs import AnyPath
from ._resident import Resident
from ._weights import Side, exported_file

if TYPE_CHECKING:
    import numpy
    import torch
    from numpy.typing import NDArray

    from ._given import Given

    Features: TypeAlias = NDArray[numpy.float32]
    OneImage: TypeAlias = AnyPath | Image.Image | NDArray[Any] | torch.Tensor
    Images: TypeAlias = OneImage | Iterable[OneImage]

Dtype: TypeAlias = Literal["float32", "bfloat16", "float16"]

# So many encoders stay loaded.
_N_ENCODERS = 4


@overload
def embed(
    run: AnyPath,
    images: Images,
    *,
    best: bool = ...,
    side: Side | None = ...,
    pixels: int | None = ...,
    bands: Sequence[int] | None = ...,
    value_range: Sequence[float] | None = ...,
    annotations: AnyPath | Sequence[AnyPath] | None = ...,
    all_images: bool = ...,
    projector: bool = ...,
    gpu: int | str | None = ...,
    dtype: Dtype | torch.dtype = ...,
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
    value_range: Sequence[float] | None = ...,
    annotations: AnyPath | Sequence[AnyPath] | None = ...,
    all_images: bool = ...,
    projector: bool = ...,
    gpu: int | str | None = ...,
    dtype: Dtype | torch.dtype = ...,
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
    value_range: Sequence[float] | None = None,
    annotations: AnyPath | Sequence[AnyPath] | None = None,
    all_images: bool = False,
    projector: bool = False,
    gpu: int | str | None = None,
    dtype: Dtype | torch.dtype = "float32",
    return_files: bool = False,
) -> Features | tuple[Features, list[str]]:
    """Returns the features [N, d] that an encoder gives the images.

    `run` is a run, a checkpoint, an export, or a pretrained ResNet, MobileNetV3, ConvNeXt, ViT, DINOv2 or DINOv3: a
    file, a folder, or its name on the Hugging Face hub.

    `images` is one of these:

    - A folder, a pack or an archive. The rows are sorted by class and path. Held-out parts and the images beside
      class folders get a row only with `all_images`, and files that cannot be decoded get none; a warning says so.
      `return_files` adds the path of each row below `images`.
    - An image, or several: paths, images of Pillow, arrays or tensors. Each has its row, in their order. One that
      cannot be decoded is an InputError. An array is [H, W], [H, W, C] or [C, H, W], or a batch with four axes. It has
      the pixels as they are: uint8, uint16, or floats from 0 to 1. An array that could be one image or a stack of grey
      ones is an InputError: give `[array]` for the one, or `list(array)` for the stack.

    An image has the same features in every form, alone or among others. So one with more than 8 bits needs a range:
    that of the encoder's training images, or `value_range`, the values of black and white.

    Of a run it takes the teacher of the newest checkpoint, unless `best` or `side` say otherwise. `pixels` and
    `bands` replace the size and the channels with which the encoder was trained. `projector` returns the outputs of a
    run's projector. `gpu` is the number or UUID of a GPU to compute on. `dtype` is the type to compute in.
    The masks at `annotations` get no row.

    The encoder stays loaded for further calls, until the run has a newer checkpoint.
    """
    exported_file(run, best=best, side=side)  # refuses the choices that only a run has
    numbers = None if bands is None else ",".join(map(str, bands))
    options = _programs.options(best=best, side=side, pixels=pixels, bands=numbers, projector=projector, gpu=gpu)
    if value_range is not None:
        options += _programs.options(range=",".join(map(str, value_range)))
    options += _programs.options(dtype=str(dtype).removeprefix("torch."), threads=_threads())

    _programs.set_up()
    context = os.getcwd(), frozenset(os.environ.items())
    with Resident.of(["embed", *options, "--", os.fspath(run)], context, _N_ENCODERS) as encoder:
        if encoder.is_running and not encoder.ask({"kind": "is_current"})[0]:
            encoder.end()
        if not encoder.is_running:
            encoder.start()
        _programs.warn_of(encoder.opening_lines)

        if isinstance(images, str | os.PathLike) and (os.path.isdir(images) or not is_image(images)):
            features, files = _of_folder(
                encoder, images, _programs.paths(annotations) if annotations else [], all_images
            )
        else:
            features, files = _of_images(encoder, images)
    return (features, files) if return_files else features


def _threads() -> int | str:
    """The workers of a DataLoader share the cores."""
    loading = sys.modules.get("torch.utils.data")
    return 1 if loading and loading.get_worker_info() else "all"


def _of_folder(encoder: Resident, data: AnyPath, masks: list[str], all_images: bool) -> tuple[Features, list[str]]:
    from safetensors.numpy import load_file

    with tempfile.TemporaryDirectory(prefix="m2t-") as scratch:
        table = Path(scratch, "features.safetensors")
        paths = b"\0".join(os.fsencode(path) for path in (table, data, *masks))
        encoder.ask({"kind": "table", "all_images": bool(all_images)}, len(paths), lambda: [paths])
        return load_file(table)["features"], json.loads(_metadata.read(table)["files"])


def _of_images(encoder: Resident, images: Any) -> tuple[Features, list[str]]:
    import numpy

    from . import _given

    digest = encoder.about["digest"]
    rows, names = bytearray(), []
    for batch in _given.batches(_given.each(images), encoder.about["has_float_range"]):
        features = _ask(encoder, batch)
        if encoder.about["digest"] != digest:
            raise Error("the encoder had to be loaded again during this call, and has changed; repeat the call")
        rows += features
        names += [image.name for image in batch]

    if not names:
        raise InputError("the list of images is empty")
    return numpy.frombuffer(rows, "float32").reshape(len(names), -1), names


def _ask(encoder: Resident, batch: list[Given]) -> memoryview:
    """Returns the features."""
    images = [
        {"name": image.name.encode(errors="replace").decode(), "n_bytes": image.n_bytes, "layout": image.layout}
        for image in batch
    ]
    answer, features = encoder.ask(
        {"kind": "images", "images": images},
        sum(image.n_bytes for image in batch),
        lambda: (part for image in batch for part in image.payload()),
    )
    if "refusal" in answer:
        raise InputError(answer["refusal"])
    return features
