"""Writes the tensors that a loss finds outside its call into its graphs: constants, parameters and buffers.

A small tensor that never changes is a part of the text. The others are state, which a run keeps as floats.
"""

from __future__ import annotations

import collections
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import sympy
import torch
from torch._subclasses.fake_tensor import FakeTensor, unset_fake_temporarily

from .graph import STATE, Graph, Node, Unsupported
from .masks import FixedTensors

_MOST_CONSTANTS = 1024
CHANGES_PARAMETER = "changes a parameter, which only the optimizer may; compute with a changed copy"
STATE_OF_PAIRS = "keeps state, but is called for each pair of views; take projections, with all views"
# An integer is kept in two digits of this base, each of which float32 holds exactly.
_BASE = 2**24


@dataclass
class State:
    """The tensors that outlast a call, in the order of the file."""

    tensors: list[torch.Tensor] = field(default_factory=list)
    names: list[str] = field(default_factory=list)
    stored: bytearray = field(default_factory=bytearray)
    """The values that are too many for the text."""
    literals: list[torch.Tensor] = field(default_factory=list)
    """Those of the tensors that no variable holds."""
    _n_constants: int = 0

    def add(self, tensor: torch.Tensor, name: str) -> None:
        if tensor.requires_grad and (not tensor.is_leaf or tensor._backward_hooks):
            raise Unsupported(f"keeps {name or 'a tensor'} with a history or a hook of its gradient; keep a detach()")
        if self.place(tensor) is None and not _is_empty(tensor):
            plain = re.sub(r"[^a-z0-9]+", "_", name.lower()).strip("_")[-36:] or "tensor"
            self.tensors.append(tensor)
            self.literals += [] if name else [tensor]
            self.names.append(f"{plain}_{len(self.names)}" if plain in self.names else plain)

    def place(self, tensor: torch.Tensor) -> int | None:
        return next((place for place, own in enumerate(self.tensors) if own is tensor), None)

    def declare(self, g: Graph, words: dict[Any, str]) -> None:
        """Ends the graph of the first values. `words` are the names of the symbols that a side may be."""
        declarations = []
        for name, tensor in zip(self.names, self.tensors, strict=True):
            value = tensor if isinstance(tensor, FakeTensor) else self.values(g, tensor)
            sides = [_side(side, words) for side in tensor.shape]
            kind = "parameter" if tensor.requires_grad else "buffer"
            shape = ["2", *sides] if _is_integer(tensor) else sides
            declarations.append((f"{kind} {name}", packed(g, value, tensor), shape))

        for head, node, shape in declarations:
            g.lines.append(" ".join([head, f"%{node.number}", *shape]))

    def values(self, g: Graph, tensor: torch.Tensor) -> Node:
        """Returns the numbers of a real tensor, in any shape."""
        with unset_fake_temporarily():
            flat = tensor.detach().flatten().cpu()
            if bool((flat == flat[0]).all()):
                return g("full", g("double", flat[0].item()), *tensor.shape)
            if self._n_constants + flat.numel() <= _MOST_CONSTANTS:
                self._n_constants += flat.numel()
                return g("constant", *flat.tolist())

            offset = len(self.stored) // 4
            parts = torch.cat([flat // _BASE, flat % _BASE]) if _is_integer(tensor) else flat
            self.stored += parts.float().numpy().astype("<f4").tobytes()
        if _is_integer(tensor):
            return unpacked(g, g("stored", offset, 2, flat.numel()), tensor)
        return g("stored", offset, flat.numel())


class Outside:
    """Stands in for the tensors that a call has not made, and notes what the call does to them."""

    def __init__(self, graph: Graph, state: State, fixed: FixedTensors) -> None:
        self.read: dict[int, torch.Tensor] = {}
        self.written: dict[int, torch.Tensor] = {}
        """Those that have changed in place, or got other `data`."""
        self.missing: dict[int, torch.Tensor] = {}
        """Those that the state lacks, so that the graph is of no use."""
        self._graph = graph
        self._state = state
        self._fixed = fixed
        self._by_storage: dict[Any, torch.Tensor] = {}
        """The tensors by the storage of the fakes that stand for them."""
        self._standing_in: dict[int, torch.Tensor] = {}
        self._changes_memory = False

    def stand_in(self, x: torch.Tensor) -> torch.Tensor:
        if id(x) in self._standing_in:
            return self._standing_in[id(x)]
        is_state = self._state.place(x) is not None
        if isinstance(x, FakeTensor) and not is_state and not _is_empty(x):
            raise Unsupported(STATE)

        fake = torch.empty(x.shape, dtype=x.dtype)
        self.read[id(x)] = self._by_storage[fake.untyped_storage()] = x
        if is_state or x.requires_grad or x.numel() > _MOST_CONSTANTS:
            self._standing_in[id(x)] = fake
            self._graph.bind(fake, self._of_state(x))
        else:
            with unset_fake_temporarily():
                numbers = [] if _is_empty(x) else x.flatten().tolist()
            self._fixed.note(lambda: x, ((), {}), fake)
            shaped = self._graph("reshape", self._graph("constant", *numbers), *x.shape)
            self._graph.bind(fake, self._graph.cast(shaped, x.dtype))
        return fake

    def literal(self, x: torch.Tensor) -> torch.Tensor:
        """Each call makes a literal anew, so a large one is found in the state by its values."""
        with unset_fake_temporarily():
            if x.numel() > _MOST_CONSTANTS:
                alike = (own for own in self._state.literals if own.dtype == x.dtype and own.shape == x.shape)
                return next((own for own in alike if torch.allclose(own, x, 0, 0, equal_nan=True)), x)
        return x

    def note_write(self, fake: torch.Tensor, sources: Iterable[torch.Tensor]) -> None:
        if (x := self._by_storage.get(fake.untyped_storage())) is None:
            return
        # Autograd would give the user's own tensor a history.
        if torch.is_grad_enabled() and any(source.requires_grad for source in sources):
            raise Unsupported("writes a value with a gradient into a buffer; detach it, or use torch.no_grad()")
        self._note_change(x)
        self._changes_memory = True

    def may_assign(self, x: torch.Tensor, value: torch.Tensor) -> bool:
        return id(x) not in self._graph.tensors and is_alike(x, value)

    def assign(self, x: torch.Tensor, value: torch.Tensor) -> None:
        """Stands for `x.data = value`."""
        self._note_change(x)
        self.read[id(x)] = x
        self._standing_in[id(x)] = value

    def refuse_shared_memory(self, next_values: dict[int, torch.Tensor]) -> None:
        """A run keeps each tensor apart, so a change of one must not reach another, in this call or in the next."""
        for is_next in (False, True):
            sharing = collections.defaultdict(list)
            for key, x in self.read.items():
                memory = next_values.get(key, x).untyped_storage() if is_next else x.untyped_storage()
                sharing[self._by_storage[memory].untyped_storage() if memory in self._by_storage else memory].append(x)
            for group in (group for group in sharing.values() if len(group) > 1):
                is_written = self._changes_memory and (is_next or any(id(x) in self.written for x in group))
                if any(x.requires_grad for x in group) or (is_written and any(id(x) in next_values for x in group)):
                    raise Unsupported("keeps two tensors that share memory, which a run keeps apart; clone() one")

    def _note_change(self, x: torch.Tensor) -> None:
        if x.requires_grad:
            raise Unsupported(CHANGES_PARAMETER)
        self.written[id(x)] = x

    def _of_state(self, x: torch.Tensor) -> Node:
        if (place := self._state.place(x)) is None:
            self.missing[id(x)] = x
            return self._graph("state")
        return unpacked(self._graph, self._graph("state", place), x)


class OfPairs(Outside):
    """The outside of a loss that is called several times per step, and so cannot change it."""

    def _note_change(self, x: torch.Tensor) -> None:
        raise Unsupported(STATE_OF_PAIRS)


class BeforeFirstCall(Outside):
    """The outside of a constructor, whose graph computes the state and so cannot read it."""

    def may_assign(self, x: torch.Tensor, value: torch.Tensor) -> bool:
        return id(x) in self._graph.tensors and is_alike(x, value)

    def assign(self, x: torch.Tensor, value: torch.Tensor) -> None:
        x.detach().copy_(value)

    def _note_change(self, x: torch.Tensor) -> None:
        raise Unsupported("changes a tensor that its constructor has not made; change a clone()")

    def _of_state(self, x: torch.Tensor) -> Node:
        return self._graph.cast(self._graph("reshape", self._state.values(self._graph, x), *x.shape), x.dtype)


def is_alike(old: Any, new: Any) -> bool:
    """Returns whether the state can keep `new` in the place of `old`."""
    if not (isinstance(old, torch.Tensor) and isinstance(new, torch.Tensor)):
        return False
    has_same_kind = old.dtype == new.dtype or (old.is_floating_point() and new.is_floating_point())
    return has_same_kind and old.shape == new.shape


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


def _is_empty(tensor: torch.Tensor) -> bool:
    return any(isinstance(side, int) and side == 0 for side in tensor.shape)


def _is_integer(tensor: torch.Tensor) -> bool:
    return not tensor.is_floating_point() and tensor.dtype != torch.bool


def _side(side: Any, words: dict[Any, str]) -> str:
    expression = side.node.expr if isinstance(side, torch.SymInt) else sympy.Integer(side)
    # Any other expression is fixed to its example, which the file then requires.
    return words.get(expression) or str(int(side))
