"""Writes the parameters and buffers of a loss into its graphs. A run keeps them as floats."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any

import sympy
import torch
from torch._subclasses.fake_tensor import FakeTensor, unset_fake_temporarily

from ._loss_graph import Graph, Node

MOST_CONSTANTS = 1024
# An integer is kept in two digits of this base, each of which float32 holds exactly.
_BASE = 2**24


@dataclass
class State:
    """The tensors that outlast a call, in the order of the file."""

    tensors: list[torch.Tensor] = field(default_factory=list)
    names: list[str] = field(default_factory=list)
    stored: bytearray = field(default_factory=bytearray)
    """The values that are too many for the text."""

    def add(self, tensor: torch.Tensor, name: str) -> None:
        if self.place(tensor) is None:
            plain = re.sub(r"[^a-z0-9]+", "_", name.lower()).strip("_")[-36:] or "tensor"
            self.tensors.append(tensor)
            self.names.append(f"{plain}_{len(self.names)}" if plain in self.names else plain)

    def place(self, tensor: torch.Tensor) -> int | None:
        return next((place for place, own in enumerate(self.tensors) if own is tensor), None)

    def declare(self, g: Graph, words: dict[Any, str]) -> None:
        """Ends the graph of the first values. `words` are the names of the symbols that a side may be."""
        declarations = []
        for name, tensor in zip(self.names, self.tensors, strict=True):
            value = tensor if isinstance(tensor, FakeTensor) else self._values(g, tensor)
            sides = [_side(side, words) for side in tensor.shape]
            kind = "parameter" if tensor.requires_grad else "buffer"
            shape = ["2", *sides] if _is_integer(tensor) else sides
            declarations.append((f"{kind} {name}", packed(g, value, tensor), shape))

        for head, node, shape in declarations:
            g.lines.append(" ".join([head, f"%{node.number}", *shape]))

    def _values(self, g: Graph, tensor: torch.Tensor) -> Node:
        with unset_fake_temporarily():
            flat = tensor.detach().flatten().cpu()
            if bool((flat == flat[0]).all()):
                return g("full", g("double", flat[0].item()), *tensor.shape)
            if flat.numel() <= MOST_CONSTANTS:
                return g("constant", *flat.tolist())

            offset = len(self.stored) // 4
            parts = torch.cat([flat // _BASE, flat % _BASE]) if _is_integer(tensor) else flat
            self.stored += parts.float().numpy().astype("<f4").tobytes()
        if _is_integer(tensor):
            return unpacked(g, g("stored", offset, 2, flat.numel()), tensor)
        return g("stored", offset, flat.numel())


def packed(g: Graph, value: Any, like: torch.Tensor) -> Node:
    """Returns a value as the run keeps it."""
    if not _is_integer(like):
        return g("float", value)
    flat = g("reshape", g("double", value), -1)
    return g("cat", 0, g.floor_divide(flat, _BASE), g.remainder(flat, _BASE))


def unpacked(g: Graph, kept: Node, like: torch.Tensor) -> Node:
    if not _is_integer(like):
        return g.cast(kept, like.dtype)
    high, low = (g("long", g("select", kept, 0, digit)) for digit in (0, 1))
    return g("add", g("mul", high, _BASE), low)


def _is_integer(tensor: torch.Tensor) -> bool:
    return not tensor.is_floating_point() and tensor.dtype != torch.bool


def _side(side: Any, words: dict[Any, str]) -> str:
    expression = side.node.expr if isinstance(side, torch.SymInt) else sympy.Integer(side)
    # Any other expression is fixed to its example, which the file then requires.
    return words.get(expression) or str(int(side))
