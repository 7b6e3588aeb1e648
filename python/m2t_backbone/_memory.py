"""Finds the tensors of a module that share memory."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Collection, Hashable, Mapping

import torch
from torch import Tensor

from ._graph import UnsupportedModule


def storage_of(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def identity(tensor: Tensor) -> Hashable:
    """Tensors with the same identity are one weight under several names."""
    if not tensor.numel():
        return id(tensor)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.requires_grad


def require_apart(tensors: Mapping[str, Tensor], changing: Collection[str]) -> None:
    """Refuses if training one of the `changing` tensors would, in PyTorch, change another that is not tied to it."""
    by_storage = collections.defaultdict(list)
    for name, tensor in tensors.items():
        if tensor.numel():
            by_storage[storage_of(tensor)].append(name)

    for names in by_storage.values():
        for first, second in itertools.combinations(names, 2):
            is_tied = identity(tensors[first]) == identity(tensors[second])
            if (first in changing or second in changing) and not is_tied and _overlap(tensors[first], tensors[second]):
                raise UnsupportedModule(
                    f"{first} and {second} share memory without being the same parameter; tie them, or clone one"
                )


def _overlap(one: Tensor, other: Tensor) -> bool:
    if _end(one) <= other.data_ptr() or _end(other) <= one.data_ptr():
        return False
    if one.dtype != other.dtype:
        return True

    # The columns of one matrix are interleaved, but apart.
    marks = torch.zeros(one.untyped_storage().nbytes() // one.element_size(), dtype=torch.bool)
    marks.as_strided(one.shape, one.stride(), one.storage_offset()).fill_(True)
    return bool(marks.as_strided(other.shape, other.stride(), other.storage_offset()).any())


def _end(tensor: Tensor) -> int:
    last = sum((side - 1) * stride for side, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr() + (last + 1) * tensor.element_size()
