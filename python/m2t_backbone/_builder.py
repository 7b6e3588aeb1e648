"""Appends nodes to a graph, and knows their shapes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch

from ._graph import Graph, Node


@dataclass(frozen=True)
class Value:
    """The result of a node."""

    number: int
    shape: list[int]


Operand: TypeAlias = Value | torch.Tensor | float


class Builder:
    """`names` has the name of each tensor of the state dict, by its id."""

    def __init__(self, names: Mapping[int, str]) -> None:
        self.graph: Graph = []
        self.names = names
        self.layer = ""

    def add(self, op: str, operands: Sequence[Operand | None], shape: Sequence[int], settings: Any = None) -> Value:
        if 0 in shape:
            raise NotImplementedError("on an empty tensor")

        inputs = [self.value(operand).number for operand in operands if operand is not None]
        self.graph.append(Node(op, settings, inputs, self.layer, list(shape)))
        return Value(len(self.graph) - 1, list(shape))

    def value(self, operand: Operand) -> Value:
        if isinstance(operand, Value):
            return operand
        if isinstance(operand, torch.Tensor) and operand.is_complex():
            raise NotImplementedError("on complex numbers")
        if isinstance(operand, torch.Tensor) and operand.is_floating_point() and id(operand) in self.names:
            return self.add("tensor", [], operand.shape, {"name": self.names[id(operand)]})

        # The comparison differentiates through it, which a tensor of the inference mode does not allow.
        with torch.inference_mode(mode=False), torch.no_grad():
            constant = torch.as_tensor(operand, dtype=torch.float64).clone()
        value = self.add("tensor", [], constant.shape, {})
        self.graph[-1].constant = constant
        return value

    def unary(self, function: str, x: Operand) -> Value:
        x = self.value(x)
        return self.add("unary", [x], x.shape, function)

    def binary(self, function: str, x: Operand, y: Operand) -> Value:
        x, y = self.value(x), self.value(y)
        return self.add("binary", [x, y], torch.broadcast_shapes(x.shape, y.shape), function)

    def reshape(self, x: Operand, shape: Sequence[int]) -> Value:
        x = self.value(x)
        if self.graph[x.number].op == "reshape":
            x = Value(self.graph[x.number].inputs[0], [])
        return self.add("reshape", [x], shape, {"shape": list(shape)})

    def expand(self, x: Operand, shape: Sequence[int]) -> Value:
        return self.add("expand", [x], shape, {"shape": list(shape)})

    def permute(self, x: Value, order: Sequence[int]) -> Value:
        order = [dim % len(x.shape) for dim in order]
        return self.add("permute", [x], [x.shape[dim] for dim in order], {"order": order})

    def slice(self, x: Value, dim: int, part: slice) -> Value:
        dim %= len(x.shape)
        kept = range(x.shape[dim])[part]
        if len(kept) == x.shape[dim]:
            return x
        if not kept:
            # Only a concatenation may use it, which leaves it out.
            return Value(x.number, _with(x.shape, dim, 0))

        settings = {"dim": dim, "start": kept.start, "end": kept.stop, "step": kept.step}
        return self.add("slice", [x], _with(x.shape, dim, len(kept)), settings)

    def take(self, x: Value, dim: int, indices: Sequence[int]) -> Value:
        dim %= len(x.shape)
        settings = {"dim": dim, "indices": [index % x.shape[dim] for index in indices]}
        return self.add("take", [x], _with(x.shape, dim, len(indices)), settings)

    def cat(self, parts: Sequence[Value | torch.Tensor], dim: int) -> Value:
        values = [self.value(part) for part in parts if 0 not in part.shape]
        if len(values) == 1:
            return values[0]

        dim %= len(values[0].shape)
        length = sum(value.shape[dim] for value in values)
        return self.add("cat", values, _with(values[0].shape, dim, length), {"dim": dim})

    def reduce(self, op: str, x: Value, dims: Sequence[int] | int | None) -> Value:
        """The reduced sides stay, with a length of 1."""
        listed = [dims] if isinstance(dims, int) else dims or range(len(x.shape))
        dims = sorted(dim % len(x.shape) for dim in listed)
        return self.add(op, [x], [1 if dim in dims else side for dim, side in enumerate(x.shape)], {"dims": dims})

    def matmul(self, x: Operand, y: Operand) -> Value:
        x, y = self.value(x), self.value(y)
        batch = torch.broadcast_shapes(x.shape[:-2], y.shape[:-2])
        return self.add("matmul", [x, y], [*batch, x.shape[-2], y.shape[-1]])


def _with(shape: Sequence[int], dim: int, side: int) -> list[int]:
    return [*shape[:dim], side, *shape[dim + 1 :]]
