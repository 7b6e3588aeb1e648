"""Saves the module of `train(init=module)` as a backbone file. Importing this file imports torch."""

from __future__ import annotations

import contextlib
import json
import re
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import m2t_backbone
from m2t_backbone._earlier import save_as_begun
from m2t_backbone._file import KEY, USUAL_SIZES, require_module
from m2t_backbone._libraries import name_of, native_size
from safetensors import SafetensorError, safe_open
from torch import nn

from . import _programs
from ._errors import InputError

# The tensor of a checkpoint that holds the backbone, as a safetensors file without the trained weights.
_DEFINITION = "user_backbone.definition"


def file_name(module: nn.Module) -> str:
    """It becomes a part of the usual output folder's name, so it must be the same in every release."""
    try:
        require_module(module)
    except m2t_backbone.UnsupportedModule as error:
        raise InputError(str(error)) from error
    return name_of(module)


def save(module: nn.Module, file: Path, words: Sequence[str], options: Mapping[str, Any], *, is_random: bool) -> None:
    """`words` are those of `m2t train`, and `options` are for `m2t_backbone.save`."""
    pixels = _sizes_in(words, "pixels")

    # The verdict needs the size that the weights were made for, if the module takes both.
    native = native_size(module)
    problem = None
    if pixels and pixels != [native] and not is_random:
        try:
            m2t_backbone.save(module, file, pixels=[native, *pixels], **options)
            return
        except m2t_backbone.UnsupportedModule as error:
            problem = error

    try:
        m2t_backbone.save(module, file, pixels=pixels, **options)
    except m2t_backbone.UnsupportedModule as error:
        raise InputError(str(error)) from error

    if problem:
        _programs.warn(f"the verdict cannot compare with the pretrained weights at {native} pixels: {problem}")


def further_sizes(words: Sequence[str], output: Path, *, is_random: bool) -> list[int]:
    """Returns the sizes that small and cutout views may need. A run that has begun would refuse a file with others."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        if (output / "metrics.jsonl").stat().st_size > 0:
            return list(json.loads((output / "recipe.json").read_bytes())["model"]["backbone"]["pixels"])

    given = _sizes_in(words, "views.small_pixels") + _sizes_in(words, "views.cutout_pixels")
    if not is_random and not any("views." in word or word.startswith("--experiment") for word in words):
        return given
    return given + [size for large in _sizes_in(words, "pixels") for size in USUAL_SIZES if 2 * size <= large]


def _sizes_in(words: Sequence[str], key: str) -> list[int]:
    return [int(size) for size in re.findall(rf"--set[= ]{key}=(\d+)", " ".join(words))[-1:]]


def save_for_earlier_run(module: nn.Module, file: Path, output: Path) -> bool:
    """Writes the file and returns True if the run in `output` began with version 1 of this module's graph."""
    description = _description_in(output)
    if description is None or json.loads(description)["version"] != 1:
        return False

    warnings = save_as_begun(module, description, file)
    for warning in warnings or []:
        _programs.warn(warning, may_raise=False)
    return warnings is not None


def began_without_map(output: Path) -> bool:
    """Whether `output` has a run of a module without a feature map. It would refuse a file that has one."""
    if description := _description_in(output):
        return "map_layers" not in json.loads(description)

    # A run that has lost its checkpoints repeats its steps. One without a step starts again.
    try:
        has_steps = (output / "metrics.jsonl").stat().st_size > 0
        return has_steps and "map" not in json.loads((output / "recipe.json").read_bytes())["model"]["backbone"]
    except (OSError, ValueError, KeyError, TypeError):
        return False


def _description_in(output: Path) -> str | None:
    for state in sorted(output.glob("checkpoints/step-*/state.safetensors"), reverse=True):
        try:
            with safe_open(state, "np") as tensors:
                definition = tensors.get_slice(_DEFINITION)
                (length,) = struct.unpack("<Q", definition[:8].tobytes())
                return str(json.loads(definition[8 : 8 + length].tobytes())["__metadata__"][KEY])
        except (OSError, ValueError, KeyError, OverflowError, SafetensorError):
            # The run itself reports a damaged checkpoint.
            continue
    return None
