"""The symbolic sizes at which a loss is recorded.

Whatever the loss assumes of them, PyTorch notes as a guard. A guard that excludes the run's sizes, or large numbers of
images, is refused. The others become requirements in the file.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Mapping
from typing import Any

import sympy
from torch._dynamo.source import ConstantSource
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.fx.experimental.symbolic_shapes import DimDynamic, ShapeEnv

from .graph import Graph
from .places import current_line

# The sizes that stand for any.
EXAMPLES = {"images": 37, "views": 5, "large_views": 3}
# Sizes at which a guard is tried.
_TRIED = (2, 3, 4, 5, 8, 16, 25, 26, 37, 38, 63, 64, 100, 128, 255, 256, 512, 1000, 2048, 4096, 65536)


class Sizes:
    def __init__(self, examples: Mapping[str, int], of_run: Mapping[str, int]) -> None:
        """Makes a symbol for each of the `examples`. `of_run` has the known sizes of the run that the loss can see."""
        self.graph = Graph()
        """The graph that gets the requirements."""
        self.fixed_at: str | None = None
        """The user's line that has caused a refused guard."""
        self.guards = _Guards(self._require)
        self.symbols: dict[str, Any] = {}
        self.values: dict[Any, Any] = {}
        """The SymInt of each symbol."""
        self._examples = dict(examples)
        self._of_run = dict(of_run)

        shapes = ShapeEnv()
        shapes.guards = self.guards
        self.fakes = FakeTensorMode(shape_env=shapes, allow_non_fake_inputs=True)
        # Each recording has symbols of its own, so PyTorch's cache costs more time than it saves.
        self.fakes.cache_enabled = False
        for name, example in examples.items():
            symbol = shapes.create_symbol(example, ConstantSource(name), DimDynamic.DYNAMIC)
            self.symbols[name] = symbol
            self.values[symbol] = shapes.create_symintnode(symbol, hint=example)

    def _require(self, guard: Any) -> None:
        if guard in self.graph.sizes:
            return
        names = [name for name, symbol in self.symbols.items() if symbol in guard.free_symbols]

        def holds(sizes: Mapping[str, int]) -> bool:
            return bool(guard.xreplace({self.symbols[name]: sympy.Integer(sizes[name]) for name in names}))

        # Only a loss with all views can have a queue, which must be longer than the batch.
        is_bound = "views" in self._of_run and isinstance(guard, sympy.Lt | sympy.Le | sympy.Gt | sympy.Ge)
        many = [] if is_bound else [{"images": size} for size in _TRIED if size >= EXAMPLES["images"]]
        if not all(holds(self._examples | sizes) for sizes in (*many, self._of_run)):
            # PyTorch would log an exception in this place.
            self.fixed_at = self.fixed_at or current_line()
            return

        combinations = itertools.product(_TRIED, repeat=len(names))
        if not all(holds(dict(zip(names, sizes, strict=True))) for sizes in combinations):
            self.graph("require", self.graph.size(guard))
            readable = guard.xreplace({self.symbols[name]: sympy.Symbol(name, integer=True) for name in names})
            self.graph.lines[-1] += " # " + re.sub(r"^Eq\((\w+), (\w+)\)$", r"\1 = \2", str(readable))


class _Guards(list[Any]):
    """Takes the place of a ShapeEnv's list, to report each guard at the line that causes it."""

    def __init__(self, report: Callable[[Any], None]) -> None:
        super().__init__()
        self._report = report
        self.skips_strides = False

    def append(self, guard: Any) -> None:
        super().append(guard)
        is_of_strides = isinstance(guard.expr, sympy.Ne) or (isinstance(guard.expr, sympy.Ge) and guard.expr.rhs == 2)
        if not (self.skips_strides and is_of_strides):
            self._report(guard.expr)
