"""Finds all variables that a loss can reach, to see which of them a call changes, and to put them back."""

from __future__ import annotations

import collections
import contextlib
import dis
import functools
import gc
import io
import logging
import pickle
import random
import sys
import types
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch._subclasses.fake_tensor import FakeTensor

from .graph import SYMBOLIC, Unsupported

_MOST_OBJECTS = 1_000_000
_PLAIN = (type(None), bool, int, float, complex, str, bytes, range, torch.dtype, torch.device)
_WITHOUT_STATE = (*_PLAIN, *SYMBOLIC, FakeTensor, logging.Logger, logging.Handler, types.CodeType)
_LIBRARIES = frozenset({"torch", "numpy", "sympy", "m2t_backbone", *sys.stdlib_module_names})
_ABSENT = object()


@dataclass(frozen=True)
class Change:
    name: str
    """As Python would write it, such as `criterion.bank`."""
    old: Any = _ABSENT
    new: Any = _ABSENT
    undo: Callable[[], None] = lambda: None


class _Holder:
    """Some variables of an object, and the values that they had at first."""

    def __init__(self, prefix: str, read: Callable[[], dict[Any, Any]], put: Callable[[Any, Any], None]) -> None:
        """`put` sets a variable, or removes it if the value is `_ABSENT`."""
        self.prefix = prefix
        self.values = read()
        self._read = read
        self._put = put

    def name(self, key: Any) -> str:
        return f"{self.prefix}.{key if isinstance(key, str | int) else type(key).__name__}".lstrip(".")

    def changes(self) -> Iterator[Change]:
        now = self._read()
        for key in {**self.values, **now}:
            old = self.values.get(key, _ABSENT)
            new = now.get(key, _ABSENT)
            if old is not new:
                yield Change(self.name(key), old, new, functools.partial(self._put, key, old))


class Surroundings:
    """The variables of a loss at one moment: its attributes, closure and the globals that it names, at any depth."""

    def __init__(self, loss: Any) -> None:
        self.tensors: list[tuple[str, torch.Tensor]] = []
        """Each variable that holds a tensor, with its name."""
        self._holders: list[_Holder] = []
        self._opaque: list[tuple[str, Any, Any]] = []
        """The objects that can change while their variables do not, each with its name and a fingerprint."""
        self._seen: dict[int, Any] = {}
        self._waiting: collections.deque[tuple[str, Any]] = collections.deque()
        self._attributes: set[str] = set()
        """Those that any function names. Of a Python module, only they count."""
        self._modules: list[dict[str, Any]] = []
        self._globals: set[tuple[int, str]] = set()

        self._reach("", loss)
        while self._waiting:
            while self._waiting:
                self._visit(*self._waiting.popleft())
            for space in self._modules:
                self._hold_globals(space, self._attributes)

    def changes(self) -> list[Change]:
        of_variables = (change for holder in self._holders for change in holder.changes())
        changes = [change for change in of_variables if not _is_same(change.old, change.new)]
        return changes + [Change(name) for name, owner, before in self._opaque if _fingerprint(owner) != before]

    def restore(self) -> None:
        """Gives the variables their former values. Arrays, iterators and the like stay as they are."""
        for holder in self._holders:
            for change in list(holder.changes()):
                change.undo()

    def _reach(self, name: str, value: Any) -> None:
        if isinstance(value, torch.Tensor):
            self.tensors.append((name, value))
        if id(value) not in self._seen and not isinstance(value, _WITHOUT_STATE):
            self._seen[id(value)] = value
            self._waiting.append((name, value))
        if len(self._seen) > _MOST_OBJECTS:
            raise Unsupported(f"reaches more than {_MOST_OBJECTS} objects, last {name}; give it only its own")

    def _hold(self, holder: _Holder) -> None:
        self._holders.append(holder)
        for key, value in holder.values.items():
            if not _is_constant(value):
                self._reach(holder.name(key), value)

    def _hold_globals(self, space: dict[str, Any], names: Iterable[str]) -> None:
        new = sorted(name for name in names if (id(space), name) not in self._globals)
        self._globals.update((id(space), name) for name in new)

        def read() -> dict[str, Any]:
            # An import is no state, and must not be undone.
            return {key: space[key] for key in new if key in space and not isinstance(space[key], types.ModuleType)}

        self._hold(_Holder("", read, functools.partial(_put_item, space)))
        for name in new:
            if isinstance(space.get(name), types.ModuleType):
                self._reach(name, space[name])

    def _visit(self, name: str, owner: Any) -> None:
        if isinstance(owner, types.ModuleType):
            self._modules += [] if _is_of_library(vars(owner).get("__name__")) else [vars(owner)]
        elif isinstance(owner, type):
            self._visit_class(name, owner)
        elif isinstance(owner, types.FunctionType):
            self._visit_function(owner)
            self._visit_attributes(name, owner)
        elif not _is_output(owner):
            self._visit_content(name, owner)
            self._visit_attributes(name, owner)

    def _visit_class(self, name: str, owner: type) -> None:
        def read() -> dict[str, Any]:
            return {key: value for key, value in vars(owner).items() if key not in ("_abc_impl", "__slotnames__")}

        if not _is_of_library(getattr(owner, "__module__", None)):
            self._hold(_Holder(name, read, functools.partial(_put_attribute, owner)))
            for base in owner.__bases__:
                self._reach(base.__name__, base)

    def _visit_function(self, function: types.FunctionType) -> None:
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if id(cell) not in self._seen:
                self._seen[id(cell)] = cell
                self._hold(_of_cell(name, cell))
        self._reach(f"the defaults of {function.__name__}", (function.__defaults__, function.__kwdefaults__))
        if _is_of_library(function.__globals__.get("__name__")):
            return

        names = _names_in(function.__code__)
        self._hold_globals(function.__globals__, names.globals)
        self._attributes |= names.attributes
        for module in names.imports:
            self._reach(module, sys.modules.get(module))

    def _visit_content(self, name: str, owner: Any) -> None:
        if isinstance(owner, dict):
            is_of_module = name.rpartition(".")[2] in ("_parameters", "_buffers", "_modules")
            prefix = name.rpartition(".")[0] if is_of_module else name
            self._hold(_Holder(prefix, lambda: dict(owner.items()), functools.partial(_put_item, owner)))
            self._opaque.append((name, owner, _fingerprint(owner)))
        elif isinstance(owner, list | collections.deque):
            self._hold(_Holder(name, lambda: dict(enumerate(owner)), functools.partial(_put_element, owner)))
        elif isinstance(owner, set):
            self._hold(_Holder(name, lambda: {item: item for item in owner}, functools.partial(_put_member, owner)))
        else:
            for key, part in _fixed_parts(owner):
                self._reach(f"{name}.{key}".strip("."), part)
            if _is_opaque(owner):
                self._opaque.append((name, owner, _fingerprint(owner)))

    def _visit_attributes(self, name: str, owner: Any) -> None:
        if (attributes := _dict_of(owner)) is not None and id(attributes) not in self._seen:
            self._seen[id(attributes)] = attributes
            self._hold(_Holder(name, attributes.copy, functools.partial(_put_item, attributes)))
        if slots := _slots_of(type(owner)):
            put = functools.partial(_put_attribute, owner)
            self._hold(_Holder(name, lambda: {slot: getattr(owner, slot, _ABSENT) for slot in slots}, put))
        self._reach(type(owner).__name__, type(owner))


def random_states() -> bytes:
    """Returns the states of the global generators of Python, PyTorch and numpy."""
    of_numpy = sys.modules["numpy"].random.get_state() if "numpy" in sys.modules else None
    return pickle.dumps((random.getstate(), torch.get_rng_state().tolist(), of_numpy))


def _is_same(old: Any, new: Any) -> bool:
    """What an earlier recording has left behind cannot be read, so it counts as the same as what replaces it."""
    if old is new or type(old) is not type(new):
        return old is new
    if isinstance(old, FakeTensor):
        return old.fake_mode is not new.fake_mode
    if isinstance(old, dict):
        return _is_same([*old.items()], [*new.items()])
    if isinstance(old, tuple | list):
        return len(old) == len(new) and all(map(_is_same, old, new))
    return isinstance(old, (*_PLAIN, *SYMBOLIC)) and repr(old) == repr(new)


def _is_constant(value: Any) -> bool:
    return value is _ABSENT or type(value) in _PLAIN or (type(value) is tuple and all(map(_is_constant, value)))


def _is_of_library(module: Any) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _is_output(owner: Any) -> bool:
    return isinstance(owner, io.IOBase) and (owner.closed or owner.writable())


# --- what an object holds ---


@dataclass(frozen=True)
class _Names:
    globals: frozenset[str]
    attributes: frozenset[str]
    imports: frozenset[str]


@functools.lru_cache(maxsize=4096)
def _names_in(code: types.CodeType) -> _Names:
    used = collections.defaultdict(set)
    waiting = [code]
    for one in waiting:
        waiting += [constant for constant in one.co_consts if isinstance(constant, types.CodeType)]
        for instruction in dis.get_instructions(one):
            if instruction.opcode in dis.hasname:
                used[instruction.opname].add(instruction.argval)

    imports = used.pop("IMPORT_NAME", set())
    named = {name for kind, names in used.items() if kind.endswith(("GLOBAL", "NAME")) for name in names}
    attributes = {name for kind, names in used.items() if not kind.endswith(("GLOBAL", "NAME")) for name in names}
    return _Names(frozenset(named), frozenset(name for name in attributes if name[:2] != "__"), frozenset(imports))


def _fixed_parts(owner: Any) -> Iterable[tuple[Any, Any]]:
    """Returns what an object holds other than in variables."""
    if isinstance(owner, tuple):
        return enumerate(owner)
    if isinstance(owner, functools.partial):
        return [("", owner.func), ("", owner.args), ("", owner.keywords)]
    if isinstance(owner, types.MethodType):
        return [("", owner.__self__), ("", owner.__func__)]
    if isinstance(owner, weakref.ref):
        return [("", owner())]
    if isinstance(owner, functools._lru_cache_wrapper):
        # Its dict must not be put back apart from its list, so only the cached values count.
        parts = gc.get_referents(owner)
        return [("", value) for part in parts for value in (part.values() if isinstance(part, dict) else [part])]
    if _is_opaque(owner) or isinstance(owner, staticmethod | classmethod):
        return [("", part) for part in gc.get_referents(owner) if part is not _dict_of(owner)]
    return []


def _is_opaque(owner: Any) -> bool:
    """Returns whether an object may have content that is no Python object, as arrays, iterators and generators do."""
    if isinstance(owner, random.Random) or hasattr(type(owner), "__array_interface__"):
        return True
    is_known = isinstance(owner, tuple | types.MethodType | weakref.ref)
    return not (is_known or _slots_of(type(owner)) or _dict_of(owner) is not None)


def _fingerprint(owner: Any) -> Any:
    if isinstance(owner, dict):
        return [*map(hash, owner)]
    if isinstance(owner, types.GeneratorType):
        frame = owner.gi_frame
        parts = [] if frame is None else [*frame.f_locals.values(), *gc.get_referents(owner)]
        return frame and (frame.f_lasti, [repr(part) for part in parts if _is_constant(part)])

    sums: list[int] = []
    # Any class can refuse to be pickled, in its own way.
    with contextlib.suppress(Exception):
        text = pickle.dumps(owner, 5, buffer_callback=lambda buffer: sums.append(zlib.crc32(buffer.raw())))
        return zlib.crc32(text), sums
    return repr(owner) if isinstance(owner, Iterator) else None


def _dict_of(owner: Any) -> dict[str, Any] | None:
    # A proxy can fail in any way.
    with contextlib.suppress(Exception):
        return owner.__dict__ if isinstance(owner.__dict__, dict) else None
    return None


def _slots_of(kind: type) -> list[str]:
    members = (vars(base).items() for base in kind.__mro__ if "__slots__" in vars(base))
    return [name for own in members for name, member in own if isinstance(member, types.MemberDescriptorType)]


# --- putting a variable back ---


def _of_cell(name: str, cell: types.CellType) -> _Holder:
    def read() -> dict[str, Any]:
        with contextlib.suppress(ValueError):
            return {name: cell.cell_contents}
        return {}

    return _Holder("", read, lambda _, value: _put_attribute(cell, "cell_contents", value))


def _put_attribute(owner: Any, name: str, value: Any) -> None:
    if value is _ABSENT:
        delattr(owner, name)
    else:
        (type if isinstance(owner, type) else object).__setattr__(owner, name, value)


def _put_item(owner: dict[Any, Any], key: Any, value: Any) -> None:
    if value is _ABSENT:
        del owner[key]
    else:
        owner[key] = value


def _put_element(owner: list[Any] | collections.deque[Any], index: int, value: Any) -> None:
    """Elements are put back in their order, so missing and surplus ones are at the end."""
    if value is _ABSENT:
        owner.pop()
    elif index == len(owner):
        owner.append(value)
    else:
        owner[index] = value


def _put_member(owner: set[Any], member: Any, value: Any) -> None:
    owner.discard(member)
    if value is not _ABSENT:
        owner.add(value)
