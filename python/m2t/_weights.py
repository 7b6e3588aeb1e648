"""Loads the encoder of an export, a run or a checkpoint."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypeVar

from . import _metadata, _programs
from ._errors import InputError

if TYPE_CHECKING:
    from torch import nn

    from ._network import AnyEncoder, Classifier

Side = Literal["teacher", "student"]
Module = TypeVar("Module", bound="nn.Module")


def load_encoder(path: _programs.AnyPath, *, best: bool = False, side: Side | None = None) -> AnyEncoder:
    """Returns torchvision's ResNet or MobileNetV3 with the weights of a run, a checkpoint or an export.

    The network is in evaluation mode and has no classifier. It maps images [N, 3, H, W] to features: [N, 512],
    [N, 2048] from ResNet-50 on, and [N, 1280] or [N, 1024] for a large or small MobileNetV3. Its attribute
    `preprocessing` turns a file or an image into one of these images, with the size, mean and standard deviation of
    the training.

    A ViT or a ConvNeXt is built by the library that it came from, timm or transformers, and is the attribute `model`.

    Of a run it takes the teacher of the newest checkpoint, unless `best` or `side` say otherwise.

    Raises InputError, which is a ValueError, if `path` holds no encoder of m2t.
    """
    from . import _network

    with _exported(path, best=best, side=side) as file:
        about = _metadata.read(file)
        if "source_files" not in about:
            return _network.read(file)

    # The file has its source's names, which may be those of no library. A run is loaded for its own image size.
    pixels = about["pixels" if exported_file(path, best=best, side=side) else "trained_pixels"]
    with _new_export(path, best=best, side=side, pixels=int(pixels), told=about.get("warning")) as file:
        return _network.read(file)


def load_weights(module: Module, path: _programs.AnyPath, *, best: bool = False, side: Side | None = None) -> Module:
    """Puts the weights of a run, a checkpoint or an export into `module`, and returns it.

    The module must have the layers of the one that was trained. Wrappers that only prefix all names may differ.
    `best` and `side` are as for `load_encoder`.

    Raises InputError, and leaves the module as it is, if the weights do not fit.
    """
    from . import _state_dict

    with _exported(path, best=best, side=side) as file:
        weights = _state_dict.read(file)
        _state_dict.require_finite(weights, file)
        _state_dict.load(module, weights, os.fspath(path))
    return module


@contextlib.contextmanager
def _exported(path: _programs.AnyPath, *, best: bool, side: Side | None) -> Iterator[Path]:
    if file := exported_file(path, best=best, side=side):
        _warn_of_defect(file, path)
        yield file
        return

    with _new_export(path, best=best, side=side, pixels=None) as file:
        yield file


@contextlib.contextmanager
def _new_export(
    path: _programs.AnyPath, *, best: bool, side: Side | None, pixels: int | None, told: str | None = None
) -> Iterator[Path]:
    """Does not repeat the warning that was `told`."""
    with tempfile.TemporaryDirectory(prefix="m2t-") as folder:
        file = Path(folder, "encoder.safetensors")
        options = _programs.options(to=file, best=best, side=side, pixels=pixels, no_card=True)
        _programs.call(["export", *options, "--", os.fspath(path)], lambda said: "" if told and told in said else said)
        yield file


def _warn_of_defect(file: Path, path: _programs.AnyPath) -> None:
    """An export states what is wrong with its encoder."""
    about = _metadata.read(file)
    if "defect" in about and "warning" in about:
        _programs.warn(f"{os.fspath(path)}: {about['warning']}")


def load_classifier(path: _programs.AnyPath) -> Classifier:
    """Returns the network of `m2t export --labels`, which maps images [N, 3, H, W] to logits [N, classes].

    It is in evaluation mode, and has the attributes `classes` and `preprocessing`.

    Raises InputError if `path` is no export with a classifier, as `.safetensors`, `.pth` or a folder for timm.
    """
    from . import _network

    file = _metadata.weights_file(Path(path))
    if file is None:
        raise InputError(f"{os.fspath(path)} is no export; write one with: m2t export RUN --labels DIR --to FILE.pth")
    _warn_of_defect(file, path)
    return _network.Classifier(file).eval()


def exported_file(path: _programs.AnyPath, *, best: bool, side: Side | None) -> Path | None:
    """Returns the file of weights if `path` is an export, and refuses the choices that only a run has."""
    file = _metadata.weights_file(Path(path))
    if file is not None and file.exists() and (best or side):
        raise InputError(f"{os.fspath(path)} holds one encoder; leave out best and side, or give the run")
    return file
