"""The lines of a loss's file, whose format `common/src/recipe/loss_function.rs` describes."""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass
from typing import Any

import sympy
import torch

SYMBOLIC = (torch.SymInt, torch.SymFloat, torch.SymBool)

RANDOM = "draws random numbers that no other machine could repeat; use torch.rand or torch.randn, without a seed"
STATE = (
    "keeps state between calls, which no checkpoint would hold; keep it in a tensor that exists before the first call, "
    "and keeps its shape and dtype"
)
VALUES = "reads a tensor's value in Python, so its operators would depend on the images; use torch.where"
SHAPE = "makes a tensor whose shape depends on values; multiply by the mask, or use masked_fill or torch.where"
FIXED = (
    "fixes the number of images; give save_loss the run's batch_size, or use x.shape[0] instead of len(x), and give "
    "that to neither int(), range(), math nor a comparison"
)

_ARITHMETIC = {"Add": "add", "Mul": "mul", "Max": "maximum", "Min": "minimum", "And": "and", "Or": "or"}
_ARITHMETIC |= {"Equality": "eq", "Unequality": "ne", "StrictLessThan": "lt", "LessThan": "le"}
_ARITHMETIC |= {"StrictGreaterThan": "gt", "GreaterThan": "ge"}
_ROUNDINGS = {"TruncToInt": "trunc", "FloorToInt": "floor", "CeilToInt": "ceil", "RoundToInt": "round"}
_ROUNDINGS |= {"floor": "floor", "ceiling": "ceil"}


class Unsupported(Exception):
    """The function does something that a file cannot hold. The text continues a sentence about its line."""


@dataclass(frozen=True)
class Node:
    number: int


class Graph:
    """Calling it adds a line. Arguments are nodes, numbers, symbolic sizes, and tensors that are bound to nodes."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.sizes: dict[Any, Node] = {}
        # The tensors stay alive, so that no other gets their id.
        self.tensors: dict[int, tuple[torch.Tensor, Node]] = {}

    def __call__(self, operator: str, *arguments: Any) -> Node:
        self.lines.append(" ".join([operator, *map(self._word, arguments)]))
        return Node(len(self.lines) - 1)

    def bind(self, tensor: torch.Tensor, node: Node) -> None:
        self.tensors[id(tensor)] = (tensor, node)

    def keep_views_of(self, x: torch.Tensor) -> None:
        """Makes a worker with other strides fail rather than copy, because a write must reach the viewed tensor."""
        for tensor, node in self.tensors.values():
            if tensor.untyped_storage() is x.untyped_storage() and tensor._base is not None:
                self.lines[node.number] = re.sub("^reshape ", "view ", self.lines[node.number])

    def cast(self, value: Any, dtype: torch.dtype) -> Node:
        """Every float type but float64 stands for that of the run's state."""
        if dtype.is_complex:
            raise Unsupported("uses complex numbers, which m2t lacks")
        if dtype.is_floating_point and dtype.itemsize < 4:
            raise Unsupported(f"rounds to {dtype}, but m2t computes a loss in float32 or float64; leave out the cast")
        kinds = {torch.bool: "bool", torch.float64: "double"}
        return self(kinds.get(dtype, "float" if dtype.is_floating_point else "long"), value)

    def tensor(self, value: Any, dtype: torch.dtype) -> Any:
        """Returns a tensor or a number as a tensor of this type, on the run's device."""
        if isinstance(value, torch.Tensor):
            return value if value.dtype == dtype else self.cast(value, dtype)
        return self("full", self.cast(value, dtype))

    def floor_divide(self, dividend: Any, divisor: Any) -> Node:
        return self("floor", self("div", self("double", dividend), self("double", divisor)))

    def remainder(self, dividend: Any, divisor: Any) -> Node:
        return self("sub", dividend, self("mul", self.floor_divide(dividend, divisor), divisor))

    def size(self, expression: Any) -> Any:
        """Returns the node or number for an expression of sympy."""
        if isinstance(expression, sympy.Number):
            return int(expression) if expression.is_Integer else float(expression)
        if expression in (sympy.true, sympy.false):
            return bool(expression)
        if expression not in self.sizes:
            self.sizes[expression] = self._compute(type(expression).__name__, [*map(self.size, expression.args)])
        return self.sizes[expression]

    def _compute(self, function: str, operands: list[Any]) -> Node:
        if function in _ARITHMETIC:
            return functools.reduce(functools.partial(self, _ARITHMETIC[function]), operands)
        if function in _ROUNDINGS:
            return self("long", self(_ROUNDINGS[function], *operands))
        if function == "Not":
            return self("eq", *operands, 0)
        if function in ("FloorDiv", "CleanDiv"):
            return self("long", self.floor_divide(*operands))
        if function in ("Mod", "PythonMod"):
            return self("long", self.remainder(*operands))
        if function in ("IntTrueDiv", "FloatTrueDiv"):
            return self("div", self("float", operands[0]), operands[1])
        if function in ("Pow", "PowByNatural", "FloatPow"):
            return self("pow", *operands)
        if function in ("ToFloat", "OpaqueUnaryFn_sqrt"):
            number = self("float", *operands)
            return number if function == "ToFloat" else self("sqrt", number)
        raise Unsupported(f"computes {function} of a size, which m2t lacks")

    def _word(self, value: Any) -> str:
        if isinstance(value, torch.Tensor):
            value = self.tensors[id(value)][1]
        elif isinstance(value, SYMBOLIC):
            value = self.size(value.node.expr)

        if isinstance(value, Node):
            return f"%{value.number}"
        if not isinstance(value, int | float):
            raise Unsupported(f"gives an operator the argument {value!r}, which m2t lacks")
        return repr(float(value) if isinstance(value, float) else int(value))
