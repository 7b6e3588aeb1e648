"""Reads the state dict of an export, and puts it into a user's module. Importing this file imports torch."""

import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn

from . import _metadata
from ._errors import InputError


def no_encoder(file: Path) -> InputError:
    return InputError(f"{file} holds no encoder; write one with: m2t export RUN --to encoder.pth")


def read(file: Path) -> Any:
    try:
        if _metadata.is_safetensors(file):
            return safetensors.torch.load_file(file)
        return torch.load(file, map_location="cpu", weights_only=True)
    except OSError:
        raise
    except Exception as error:  # torch raises almost anything for a file of another format
        raise no_encoder(file) from error


def require_finite(weights: Any, file: Path) -> None:
    """For files that state no defect, such as those of other programs. Other tensors than these may be masks."""
    if "defect" in _metadata.read(file) or not isinstance(weights, Mapping):
        return
    for name, tensor in weights.items():
        is_learnt = str(name).endswith(("weight", "bias", "running_mean", "running_var"))
        if is_learnt and isinstance(tensor, torch.Tensor) and not _is_finite(tensor):
            raise InputError(f"{file}: the encoder has diverged; {name} is not finite; hint: use an earlier checkpoint")


def _is_finite(tensor: torch.Tensor) -> bool:
    """A finite sum, which is quick, has finite terms."""
    return bool(tensor.sum().isfinite() or tensor.isfinite().all())


def load(module: nn.Module, weights: Any, source: str) -> None:
    """Checks everything first, because `load_state_dict` copies what fits before it raises."""
    if not isinstance(module, nn.Module):
        raise InputError(f"cannot load weights into this {type(module).__name__}; give an nn.Module")
    if not isinstance(weights, Mapping) or not all(isinstance(each, torch.Tensor) for each in weights.values()):
        raise no_encoder(Path(source))

    own = module.state_dict()
    if not own.keys() & weights.keys():
        theirs, ours = _prefix(weights), _prefix(own)
        weights = {ours + name.removeprefix(theirs): tensor for name, tensor in weights.items()}

    problems = [f"it lacks {name}" for name in own if name not in weights]
    for name, tensor in weights.items():
        if name not in own:
            problems.append(f"the module lacks {name}")
        elif tensor.shape != own[name].shape:
            problems.append(f"its {name} has the shape {list(tensor.shape)}, not {list(own[name].shape)}")
    if problems:
        raise InputError(f"{source} does not fit the module: {problems[0]}; create the module as it was trained")

    module.load_state_dict(weights, strict=True)


def _prefix(names: Collection[str]) -> str:
    common = os.path.commonprefix(list(names))
    return common[: common.rfind(".") + 1]
