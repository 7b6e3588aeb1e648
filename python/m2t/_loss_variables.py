"""Finds all variables that a loss can reach, to see which of them a call changes."""

from __future__ import annotations

import collections
import functools
import inspect
import logging
import pickle
import random
import sys
import types
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

from ._loss_graph import Unsupported

_MOST_VARIABLES = 200_000
_PLAIN = (type(None), bool, int, float, complex, str, bytes, range, torch.dtype, torch.device, torch.Size)
_LIBRARIES = frozenset({"torch", "numpy", "sympy", "m2t_backbone", *sys.stdlib_module_names})


@dataclass(frozen=True)
class Variable:
    name: str
    """As Python would write it, such as `criterion.bank`."""
    holder: Any
    key: Any
    value: Any

    def now(self) -> Any:
        return self.holder.cell_contents if isinstance(self.holder, types.CellType) else self.holder[self.key]

    def restore(self) -> None:
        if isinstance(self.holder, types.CellType):
            self.holder.cell_contents = self.value
        else:
            self.holder[self.key] = self.value


class Surroundings:
    """The variables of a loss at one moment: its attributes, its closure and the globals that it names, at any depth."""

    def __init__(self, loss: Any) -> None:
        self.variables: list[Variable] = []
        self._contents: list[tuple[str, Any, Any]] = []
        self._random = _random_states()
        self.changed: list[str] = []
        """After `undo`: the objects that have grown, shrunk or advanced."""
        self.draws = False
        """After `undo`: whether a global generator of random numbers has advanced."""

        seen = {id(loss)}
        waiting = collections.deque([("", loss)])
        while waiting:
            name, owner = waiting.popleft()
            self._contents.append((name, owner, _content(owner)))
            for variable in _members(name, owner):
                self.variables.append(variable)
                if id(variable.value) not in seen and not isinstance(variable.value, (*_PLAIN, torch.Tensor)):
                    seen.add(id(variable.value))
                    waiting.append((variable.name, variable.value))
            if len(self.variables) > _MOST_VARIABLES:
                raise Unsupported(f"reaches more than {_MOST_VARIABLES} variables, last {name}; give it only its own")

    def tensors(self) -> list[Variable]:
        return [variable for variable in self.variables if isinstance(variable.value, torch.Tensor)]

    def undo(self) -> list[tuple[Variable, Any]]:
        """Gives the variables their former values, and returns those that had changed, each with its new value."""
        self.changed = [name for name, owner, before in self._contents if _content(owner) != before]
        self.draws = _random_states() != self._random

        replaced = []
        for variable in self.variables:
            try:
                value = variable.now()
            except LookupError:
                continue
            if not _is_same(value, variable.value):
                replaced.append((variable, value))
        for variable, _ in replaced:
            variable.restore()
        return replaced


def _is_same(one: Any, other: Any) -> bool:
    return one is other or (isinstance(one, _PLAIN) and type(one) is type(other) and one == other)


def _members(name: str, owner: Any) -> Iterator[Variable]:
    def of(holder: Any, keys: Any, prefix: str = f"{name}.") -> Iterator[Variable]:
        return (Variable(f"{prefix}{key}".lstrip("."), holder, key, holder[key]) for key in list(keys))

    if isinstance(owner, dict):
        is_of_module = name.rpartition(".")[2] in ("_parameters", "_buffers", "_modules")
        yield from of(owner, owner, name.rpartition(".")[0] + "." if is_of_module else f"{name}.")
    elif isinstance(owner, list | tuple | collections.deque):
        yield from of(owner, range(len(owner)))
    elif isinstance(owner, functools.partial):
        yield from of({"func": owner.func, "args": owner.args, **owner.keywords}, ["func", "args", *owner.keywords])
    elif inspect.ismethod(owner):
        yield from of({"self": owner.__self__, "method": owner.__func__}, ["self", "method"])
    elif inspect.isfunction(owner) and not _is_of_library(owner.__module__):
        yield from _of_function(owner)
    elif inspect.isclass(owner) and not _is_of_library(owner.__module__):
        attributes = _ClassAttributes(owner)
        yield from of(attributes, (key for key in vars(owner) if key == "__call__" or not key.startswith("__")))
        yield from of(owner.__bases__, range(len(owner.__bases__)))

    if isinstance(owner, logging.Logger | types.ModuleType | type) or inspect.isbuiltin(owner):
        return
    if isinstance(getattr(owner, "__dict__", None), dict):
        yield from of(owner.__dict__, owner.__dict__)
        yield from of({"class": type(owner)}, ["class"])


def _of_function(function: types.FunctionType) -> Iterator[Variable]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if cell != types.CellType():
            yield Variable(name, cell, None, cell.cell_contents)
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    yield Variable(f"the defaults of {function.__name__}", [defaults], 0, defaults)

    named = sorted(_names_in(function.__code__))
    spaces = [function.__globals__]
    modules = [value for value in map(function.__globals__.get, named) if isinstance(value, types.ModuleType)]
    spaces += [vars(module) for module in modules if not _is_of_library(module.__name__)]
    for space in spaces:
        yield from (Variable(name, space, name, space[name]) for name in named if name in space)


def _names_in(code: types.CodeType) -> set[str]:
    inner = (constant for constant in code.co_consts if isinstance(constant, types.CodeType))
    return set(code.co_names).union(*map(_names_in, inner))


def _is_of_library(module: str | None) -> bool:
    return (module or "").partition(".")[0] in _LIBRARIES


class _ClassAttributes:
    """Lets a class be read and written like the other holders of variables."""

    def __init__(self, of: type) -> None:
        self._class = of

    def __getitem__(self, key: str) -> Any:
        return vars(self._class)[key]

    def __setitem__(self, key: str, value: Any) -> None:
        setattr(self._class, key, value)


def _content(owner: Any) -> Any:
    """Returns what can change in an object, apart from the values of its members."""
    if isinstance(owner, dict | list | collections.deque | set):
        return len(owner)
    if inspect.isgenerator(owner):
        return owner.gi_frame and (owner.gi_frame.f_lasti, repr(owner.gi_frame.f_locals))
    if isinstance(owner, logging.Logger | types.ModuleType | type | tuple):
        return None
    if hasattr(owner, "__dict__") and not isinstance(owner, random.Random):
        return len(owner.__dict__)
    try:
        # Arrays, iterators, generators of random numbers and objects with slots.
        return pickle.dumps(owner)
    except (TypeError, AttributeError, RuntimeError, pickle.PicklingError):
        return None


def _random_states() -> bytes:
    of_numpy = sys.modules["numpy"].random.get_state() if "numpy" in sys.modules else None
    return pickle.dumps((random.getstate(), torch.get_rng_state().tolist(), of_numpy))
