"""Makes the file of features through which any model can be the teacher of a distillation."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from PIL import Image

from . import _manifests, _programs
from ._errors import Error, InputError
from ._programs import AnyPath, Line

_BATCH = 32
_OUTPUT_KIND = "a file of save_features"
# The words of `m2t train` that decide which images there are, and how they are decoded.
_OF_IMAGES = re.compile(r"--(experiment|run|val|annotations)=|--set=\s*(images\.|run\.(evaluate_on|annotations))")

Pictures = Iterator[tuple[str, Image.Image | None]]


def save_features(
    model: Callable[..., Any],
    data: AnyPath | Sequence[AnyPath],
    to: AnyPath,
    *,
    preprocess: Callable[..., Any] | None = None,
    set: Mapping[str, Any] | None = None,
    progress: bool = True,
) -> Path:
    """Writes a model's features of the training and held-out images in `data` to the `.npz` file `to`, which
    `train(data, distill=to)` and `m2t train --distill` take as a teacher.

    `model` is a module of torch, or any function. `preprocess` is a processor of transformers, or a function from an
    image of Pillow to a tensor. Without it, the function gets a list of such images. A module computes in evaluation
    mode, on a GPU if there is one. `set` has the recipe keys of the table `images`, as for `train`.

    Raises FileExistsError if `to` is any file but an unchanged one of this function.
    """
    if Path(to).suffix != ".npz" or not Path(to).absolute().parent.is_dir():
        raise InputError(f"cannot write {os.fspath(to)}; give a name that ends in .npz, in a folder that exists")
    write(model, preprocess, [*_programs.sets(set or {}), "--", *_programs.paths(data)], Path(to), progress=progress)
    return Path(to)


def write(
    model: Callable[..., Any], preprocess: Callable[..., Any] | None, words: Sequence[str], to: Path, *, progress: bool
) -> None:
    """`words` are those of `m2t train`. The file is written completely or not at all."""
    import numpy
    from m2t_backbone import _outputs
    from tqdm.auto import tqdm  # type: ignore[import-untyped, unused-ignore]

    from . import _model

    _outputs.check(to, _OUTPUT_KIND)
    names: list[str] = []
    with (
        _model.embedding(model, preprocess) as embed,
        _pictures(words) as (n_images, pictures),
        tempfile.TemporaryDirectory(prefix=".m2t-", dir=to.parent) as folder,
        tqdm(pictures, desc="teacher", total=n_images, unit="image", disable=not progress) as counted,
        open(Path(folder, "rows"), "w+b") as rows,
    ):
        for batch in _batches(iter(counted)):
            images = list(batch.values())
            computed = embed(images)
            if not names:
                _model.warn_of_chance(embed, images, computed)
            names += batch
            rows.write(computed.tobytes())

        if not names:
            raise InputError("no image can be decoded; m2t data check says why")
        rows.flush()
        features = numpy.memmap(rows, numpy.float32, "r").reshape(len(names), -1)
        numpy.savez(Path(folder, "all.npz"), features=features, files=names)
        _outputs.replace(Path(folder, "all.npz"), to, _OUTPUT_KIND)


def copy_in(
    output: AnyPath, model: Callable[..., Any], preprocess: Callable[..., Any] | None, words: Sequence[str]
) -> Path | None:
    """Returns the teacher of the run in `output` if it has this model's features, as far as its first images show."""
    import numpy
    from safetensors import SafetensorError, safe_open

    from . import _model

    try:
        distill = _manifests.recipe_table(Path(output), "distill")
        copy = Path(output, f"teacher-{distill['digest']}.safetensors").absolute()
        with safe_open(copy, "np") as table:
            features = table.get_slice("features")
            stored = features[: min(_BATCH, features.get_shape()[0])]
    except (OSError, ValueError, KeyError, TypeError, SafetensorError):
        return None

    with _pictures(words) as (_, pictures):
        batch = next(_batches(pictures), None)
    with _model.embedding(model, preprocess) as embed:
        found = embed(list(batch.values())) if batch else stored[:0]

    # Another device rounds differently.
    is_same = found.shape == stored.shape and numpy.linalg.norm(found - stored) <= 1e-3 * numpy.linalg.norm(stored)
    return copy if is_same else None


def name_of(model: Callable[..., Any]) -> str:
    """Returns the name of the file, which becomes a part of the usual output folder's."""
    owner = getattr(model, "__self__", model)
    name = getattr(owner, "name_or_path", "") or getattr(owner, "__name__", type(owner).__name__)
    return (re.sub(r"[^\w.-]", "", Path(str(name)).name) or "model") + ".npz"


def _batches(pictures: Pictures) -> Iterator[dict[str, Image.Image]]:
    decoded = ((name, picture) for name, picture in pictures if picture is not None)
    while batch := dict(itertools.islice(decoded, _BATCH)):
        yield batch


@contextlib.contextmanager
def _pictures(words: Sequence[str]) -> Iterator[tuple[int, Pictures]]:
    """Yields the number of a run's images, and each with its name as m2t decodes it; None if it cannot."""
    end = words.index("--")
    joined = re.sub(r"(^|\0)(--set|--experiment|--val|--annotations)\0", r"\1\2=", "\0".join(words[:end])).split("\0")
    command = [_programs.program(), "data", "pictures", *filter(_OF_IMAGES.match, joined), *words[end:]]
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen(
            command, env=_programs.environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
        ) as child,
    ):

        def ended() -> Error:
            code = child.wait()
            log.seek(0)
            return _programs.error(code, map(Line.parse, log.read().decode(errors="replace").splitlines()))

        try:
            if child.stdout is None or not (first := child.stdout.readline()):
                raise ended()
            stream = child.stdout
            yield int(first), (_picture(stream, ended) for _ in range(int(first)))
        finally:
            child.kill()


def _picture(stream: IO[bytes], ended: Callable[[], Error]) -> tuple[str, Image.Image | None]:
    line = stream.readline()
    if not line.endswith(b"\n"):
        raise ended()
    name, width, height = json.loads(line)
    pixels = stream.read(3 * width * height)
    if len(pixels) < 3 * width * height:
        raise ended()
    return name, Image.frombytes("RGB", (width, height), pixels) if pixels else None
