"""Saves the module of `train(init=module)` as a backbone file. Importing this file imports torch."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import m2t_backbone
from m2t_backbone._file import native_size
from torch import nn

from . import _programs
from ._errors import InputError


def save(module: nn.Module, folder: Path, words: Sequence[str], *, is_random: bool) -> Path:
    """`words` are those of `m2t train`. The file's name becomes a part of the usual output folder's."""
    pixels = [int(size) for size in re.findall(r"--set[= ]pixels=(\d+)", " ".join(words))[-1:]]
    file = folder / str(getattr(module, "pretrained_cfg", {}).get("architecture", type(module).__name__))

    # The verdict needs the size that the weights were made for, if the module takes both.
    native = native_size(module)
    problem = None
    if pixels and pixels != [native] and not is_random:
        try:
            return m2t_backbone.save(module, file, pixels=[native, *pixels])
        except m2t_backbone.UnsupportedModule as error:
            problem = error

    try:
        m2t_backbone.save(module, file, pixels=pixels)
    except m2t_backbone.UnsupportedModule as error:
        raise InputError(str(error)) from error

    if problem:
        _programs.warn(f"the verdict cannot compare with the pretrained weights at {native} pixels: {problem}")
    return file
