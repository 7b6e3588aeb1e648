"""Loads the encoder of an export, a run or a checkpoint."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from . import _metadata, _programs
from ._errors import InputError

if TYPE_CHECKING:
    from ._network import AnyEncoder, Classifier

Side = Literal["teacher", "student"]


def load_encoder(path: _programs.AnyPath, *, best: bool = False, side: Side | None = None) -> AnyEncoder:
    """Returns torchvision's ResNet or MobileNetV3 with the weights of a run, a checkpoint or an export.

    The network is in evaluation mode and has no classifier. It maps images [N, 3, H, W] to features: [N, 512],
    [N, 2048] from ResNet-50 on, and [N, 1280] or [N, 1024] for a large or small MobileNetV3. Its attribute
    `preprocessing` turns a file or an image into one of these images, with the size, mean and standard deviation of
    the training.

    Of a run it takes the teacher of the newest checkpoint, unless `best` or `side` say otherwise.

    Raises InputError, which is a ValueError, if `path` holds no encoder of m2t.
    """
    from . import _network

    if file := exported_file(path, best=best, side=side):
        return _network.read(file)
    with tempfile.TemporaryDirectory(prefix="m2t-") as folder:
        file = Path(folder, "encoder.safetensors")
        options = _programs.options(to=file, best=best, side=side, no_card=True)
        _programs.call(["export", *options, "--", os.fspath(path)])
        return _network.read(file)


def load_classifier(path: _programs.AnyPath) -> Classifier:
    """Returns the network of `m2t export --labels`, which maps images [N, 3, H, W] to logits [N, classes].

    It is in evaluation mode, and has the attributes `classes` and `preprocessing`.

    Raises InputError if `path` is no export with a classifier, as `.safetensors`, `.pth` or a folder for timm.
    """
    from . import _network

    file = _metadata.weights_file(Path(path))
    if file is None:
        raise InputError(f"{os.fspath(path)} is no export; write one with: m2t export RUN --labels DIR --to FILE.pth")
    return _network.Classifier(file).eval()


def exported_file(path: _programs.AnyPath, *, best: bool, side: Side | None) -> Path | None:
    """Returns the file of weights if `path` is an export, and refuses the choices that only a run has."""
    file = _metadata.weights_file(Path(path))
    if file is not None and file.exists() and (best or side):
        raise InputError(f"{os.fspath(path)} holds one encoder; leave out best and side, or give the run")
    return file
