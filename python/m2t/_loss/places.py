"""Finds the line of the user's code that a refusal of a loss is about."""

from __future__ import annotations

import inspect
import linecache
import os
import traceback
from collections.abc import Callable
from typing import Any

from torch import __file__ as _torch_file

from .._errors import InputError

_PACKAGE = os.path.dirname(__file__)
# The private modules of m2t. Those in `losses` count as a user's.
_OWN = os.path.join(os.path.dirname(_PACKAGE), "_")
_CALLER = os.path.join(_PACKAGE, "call.py")
_OF_LIBRARIES = (os.path.dirname(_torch_file) + os.sep, _OWN, inspect.__file__)


def refusal(name: str, place: str, problem: str) -> InputError:
    return InputError(f"the loss {name} {problem}" + (f"\n  {place}" if place else ""))


def definition(loss: Callable[..., Any]) -> str:
    code = getattr(getattr(loss, "forward", getattr(loss, "func", loss)), "__code__", None)
    return _line(code.co_filename, code.co_firstlineno) if code else ""


def current_line() -> str:
    """Returns the innermost line outside torch and m2t that the loss has reached, or nothing if it is not running."""
    for frame, number in traceback.walk_stack(inspect.currentframe()):
        file = frame.f_code.co_filename
        if file == _CALLER:
            break
        if not file.startswith(_OF_LIBRARIES):
            return _line(file, number)
    return ""


def failed_line(error: BaseException) -> str:
    """Returns the innermost line outside torch and m2t that an error has passed."""
    lines = [(frame.f_code.co_filename, number) for frame, number in traceback.walk_tb(error.__traceback__)]
    return next((_line(file, number) for file, number in reversed(lines) if not file.startswith(_OF_LIBRARIES)), "")


def _line(file: str, number: int) -> str:
    return f"{file}, line {number}: {linecache.getline(file, number).strip()}"
