"""Features of images, as `m2t features` computes them."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypedDict, TypeGuard, overload

from PIL import Image

from . import _programs
from ._errors import Error, InputError
from ._images import is_image
from ._programs import AnyPath
from ._resident import Resident
from ._weights import Side, exported_file

if TYPE_CHECKING:
    import numpy
    import torch
    from numpy.typing import NDArray
    from typing_extensions import Unpack

    from ._given import Given

    Features: TypeAlias = NDArray[numpy.float32]
    OneImage: TypeAlias = AnyPath | Image.Image | NDArray[Any] | torch.Tensor
    Images: TypeAlias = OneImage | Iterable[OneImage]

Dtype: TypeAlias = Literal["float32", "bfloat16", "float16"]

# So many encoders stay loaded.
_N_ENCODERS = 4


class _Options(TypedDict, total=False):
    best: bool
    side: Side | None
    pixels: int | None
    bands: Sequence[int] | None
    value_range: Sequence[float] | None
    annotations: AnyPath | Sequence[AnyPath] | None
    all_images: bool
    projector: bool
    gpu: int | str | None
    dtype: Dtype | torch.dtype


@overload
def embed(
    run: AnyPath,
    images: Images,
    *,
    patches: Literal[False] = ...,
    return_files: Literal[False] = ...,
    **options: Unpack[_Options],
) -> Features: ...
@overload
def embed(
    run: AnyPath,
    images: Images,
    *,
    patches: Literal[False] = ...,
    return_files: Literal[True],
    **options: Unpack[_Options],
) -> tuple[Features, list[str]]: ...
@overload
def embed(
    run: AnyPath,
    images: Images,
    *,
    patches: Literal[True],
    return_files: Literal[False] = ...,
    **options: Unpack[_Options],
) -> list[Features]: ...
@overload
def embed(
    run: AnyPath,
    images: Images,
    *,
    patches: Literal[True],
    return_files: Literal[True],
    **options: Unpack[_Options],
) -> tuple[list[Features], list[str]]: ...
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
    patches: bool = False,
    return_files: bool = False,
) -> Features | list[Features] | tuple[Features | list[Features], list[str]]:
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

    With `patches`, it returns a list with one array [rows, columns, d] for each image. This grid divides the whole
    upright image evenly, and `pixels` is the shorter side at which the encoder sees it. The grids of a folder are
    mapped from a temporary file, so they need not fit into memory.

    The encoder stays loaded for further calls, until the run has a newer checkpoint.
    """
    options = dict(best=best, side=side, pixels=pixels, projector=projector, gpu=gpu)
    with _loaded(run, bands, value_range, dtype=str(dtype).removeprefix("torch."), **options) as encoder:
        if _is_folder(images):
            masks = _programs.paths(annotations) if annotations else []
            request = {"kind": "table", "all_images": bool(all_images), "patches": bool(patches)}
            features, files = _of_folder(encoder, request, [images, *masks])
        else:
            features, files = _patches_of_images(encoder, images) if patches else _of_images(encoder, images)
    return (features, files) if return_files else features


def patch_pictures(
    run: AnyPath,
    images: Images,
    *,
    best: bool = False,
    side: Side | None = None,
    pixels: int | None = None,
    bands: Sequence[int] | None = None,
    value_range: Sequence[float] | None = None,
    gpu: int | str | None = None,
) -> list[Image.Image]:
    """Returns a picture of each image's patch features, as in the report: their first three principal components as
    red, green and blue.

    A picture has the size of its upright image, so `Image.blend` can lay it over that. Without `pixels`, the encoder
    sees the image at up to four times its usual size, for 14 cells along the shorter side. The arguments are those of
    `embed`, except that `images` cannot be a folder.
    """
    if _is_folder(images):
        raise InputError(f"{os.fspath(images)} is no file of an image; give one, or a list of them")

    pictures = []
    with _loaded(run, bands, value_range, dtype="float32", best=best, side=side, pixels=pixels, gpu=gpu) as encoder:
        for _, answer, payload in _answers(encoder, "pictures", images):
            colours = _split(_array(payload, "uint8"), answer["grids"])
            for cells, size in zip(colours, answer["sizes"], strict=True):
                pictures.append(Image.fromarray(cells).resize(size, Image.Resampling.NEAREST))
    return pictures


@contextlib.contextmanager
def _loaded(
    run: AnyPath, bands: Sequence[int] | None, value_range: Sequence[float] | None, **choices: Any
) -> Iterator[Resident]:
    """Yields the program that holds the encoder. `choices` are further options of it."""
    exported_file(run, best=choices["best"], side=choices["side"])  # refuses the choices that only a run has
    for name, numbers in {"bands": bands, "range": value_range}.items():
        choices[name] = None if numbers is None else ",".join(map(str, numbers))
    options = sorted(_programs.options(**choices, threads=_threads()))

    _programs.set_up()
    context = os.getcwd(), frozenset(os.environ.items())
    with Resident.of(["embed", *options, "--", os.fspath(run)], context, _N_ENCODERS) as encoder:
        if encoder.is_running and not encoder.ask({"kind": "is_current"})[0]:
            encoder.end()
        if not encoder.is_running:
            encoder.start()
        _programs.warn_of(encoder.opening_lines)
        yield encoder


def _threads() -> int | str:
    """The workers of a DataLoader share the cores."""
    loading = sys.modules.get("torch.utils.data")
    return 1 if loading and loading.get_worker_info() else "all"


def _is_folder(images: Images) -> TypeGuard[AnyPath]:
    return isinstance(images, str | os.PathLike) and (os.path.isdir(images) or not is_image(images))


def _of_folder(encoder: Resident, request: dict[str, Any], sources: list[AnyPath]) -> tuple[Any, list[str]]:
    """`sources` are the images, and then any masks."""
    import numpy
    from safetensors import safe_open

    with tempfile.TemporaryDirectory(prefix="m2t-", ignore_cleanup_errors=True) as scratch:
        table = Path(scratch, "features.safetensors")
        paths = b"\0".join(os.fsencode(path) for path in (table, *sources))
        encoder.ask(request, len(paths), lambda: [paths])

        with safe_open(table, "numpy") as tensors, table.open("rb") as file:
            files = json.loads(tensors.metadata()["files"])
            if not request["patches"]:
                return tensors.get_tensor("features"), files

            # The patches follow the header. Their mapping outlives the name of the file.
            start = 8 + int.from_bytes(file.read(8), "little")
            cells = numpy.memmap(file, "float32", "c", start, tuple(tensors.get_slice("patches").get_shape()))
            return _split(numpy.asarray(cells), tensors.get_tensor("grids").tolist()), files


def _of_images(encoder: Resident, images: Images) -> tuple[Features, list[str]]:
    import numpy

    rows, names = bytearray(), []
    for batch, _, payload in _answers(encoder, "images", images):
        rows += payload
        names += batch
    return numpy.frombuffer(rows, "float32").reshape(len(names), -1), names


def _patches_of_images(encoder: Resident, images: Images) -> tuple[list[Features], list[str]]:
    grids, names = [], []
    for batch, answer, payload in _answers(encoder, "patches", images):
        grids += _split(_array(payload, "float32"), answer["grids"])
        names += batch
    return grids, names


def _array(payload: memoryview, dtype: str) -> NDArray[Any]:
    import numpy

    return numpy.frombuffer(bytearray(payload), dtype)


def _split(values: NDArray[Any], grids: list[list[int]]) -> list[NDArray[Any]]:
    """Cuts the cells of several images into one array [rows, columns, channels] for each."""
    ends = list(itertools.accumulate(rows * columns for rows, columns in grids))
    cells = values.reshape(ends[-1], -1)
    parts = zip(grids, ends, strict=True)
    return [cells[end - rows * columns : end].reshape(rows, columns, -1) for (rows, columns), end in parts]


def _answers(encoder: Resident, kind: str, images: Images) -> Iterator[tuple[list[str], Any, memoryview]]:
    """Sends the images in batches. Yields the names of each batch, its answer, and that answer's payload."""
    from . import _given

    digest = encoder.about["digest"]
    is_empty = True
    for batch in _given.batches(_given.each(images), encoder.about["has_float_range"]):
        answer, payload = _ask(encoder, kind, batch)
        if encoder.about["digest"] != digest:
            raise Error("the encoder had to be loaded again during this call, and has changed; repeat the call")
        is_empty = False
        yield [image.name for image in batch], answer, payload

    if is_empty:
        raise InputError("the list of images is empty")


def _ask(encoder: Resident, kind: str, batch: list[Given]) -> tuple[Any, memoryview]:
    images = [
        {"name": image.name.encode(errors="replace").decode(), "n_bytes": image.n_bytes, "layout": image.layout}
        for image in batch
    ]
    answer, payload = encoder.ask(
        {"kind": kind, "images": images},
        sum(image.n_bytes for image in batch),
        lambda: (part for image in batch for part in image.payload()),
    )
    if "refusal" in answer:
        raise InputError(answer["refusal"])
    return answer, payload
