"""Counts the elements of a mask that follows from sizes alone, such as `~torch.eye(n).bool()`, so that it may index."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import sympy
import torch
from torch._subclasses.fake_tensor import unset_fake_temporarily
from torch.utils._pytree import tree_leaves, tree_map

from .graph import SHAPE, SYMBOLIC, Unsupported


class FixedTensors:
    """Remembers the operators whose results do not depend on the images, to run them at several sizes."""

    def __init__(self) -> None:
        self._calls: list[tuple[Any, Any, Any]] = []
        self._storages: dict[int, torch.UntypedStorage] = {}

    def note(self, operator: Any, arguments: Any, result: Any, *, reads_values: bool = True) -> None:
        """`arguments` are the positional and the named ones."""
        tensors = [x for x in tree_leaves(arguments) if isinstance(x, torch.Tensor)]
        storages = {id(storage): storage for storage in (x.untyped_storage() for x in tree_leaves(result))}
        if not reads_values or all(map(self._is_fixed, tensors)):
            self._calls.append((operator, arguments, result))
            self._storages |= storages
        else:
            for key in storages:
                self._storages.pop(key, None)

    def count(self, mask: torch.Tensor, sizes: Mapping[Any, Any]) -> Any:
        """Returns the number of true elements as a polynomial in one of the `sizes`, which are SymInts by symbol."""
        symbols = {s for size in mask.shape if isinstance(size, SYMBOLIC) for s in size.node.expr.free_symbols}
        if not self._is_fixed(mask) or len(symbols) > 1:
            raise Unsupported(SHAPE)

        examples = {symbol: size.node.hint for symbol, size in sizes.items()}
        symbol = next(iter(symbols or sizes))
        tried = [examples[symbol] + step for step in (0, 1, 2, 3, 5, examples[symbol])]
        points = [(size, self._count_at(mask, examples | {symbol: size})) for size in tried]
        polynomial = sympy.Poly(sympy.interpolate(points, symbol), symbol)
        if polynomial.degree() > 3:
            raise Unsupported(SHAPE)

        divisor, whole = polynomial.clear_denoms()
        total = 0
        for coefficient in whole.all_coeffs():
            total = total * sizes[symbol] + int(coefficient)
        return total // int(divisor)

    def _is_fixed(self, x: torch.Tensor) -> bool:
        return id(x.untyped_storage()) in self._storages

    def _count_at(self, mask: torch.Tensor, sizes: Mapping[Any, int]) -> int:
        values: dict[int, torch.Tensor] = {}

        def real(x: Any) -> Any:
            if isinstance(x, SYMBOLIC):
                return x.node.pytype(x.node.expr.subs(sizes))
            if isinstance(x, torch.Tensor):
                return values[id(x)] if id(x) in values else torch.empty([*map(real, x.shape)], dtype=x.dtype)
            return x

        with unset_fake_temporarily():
            for operator, arguments, result in self._calls:
                args, kwargs = tree_map(real, arguments)
                values.update(zip(map(id, tree_leaves(result)), tree_leaves(operator(*args, **kwargs)), strict=True))
            return int(values[id(mask)].sum())
