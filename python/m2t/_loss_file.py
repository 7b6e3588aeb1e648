"""Makes the file of a loss: finds the most general way in which it can be recorded, and records it that way."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import math
import re
from collections.abc import Callable, Mapping
from typing import Any, Literal

from ._errors import InputError
from ._loss_tracer import INPUTS, OF_ALL_VIEWS, Plan, Recorder, definition, parameters_of, refusal

# The text must fit into a recipe, with the line that names the file.
_MOST_BYTES = (48 << 10) - 80
_SIZES = ("images", "low_dim", "feature_dim", "views", "large_views")
_OF_VERSION_2 = re.compile(r"^(key|forward|views|progress|uniform|det|sinc)\b", re.MULTILINE)


def content(loss: Callable[..., Any], name: str, sizes: Mapping[str, int]) -> bytes:
    plan = _with_keys(loss, name, _working_plan(loss, name, sizes))
    first, second = (Recorder(plan).run(loss, name) for _ in range(2))
    for line, other, place in zip(first.graph.lines, second.graph.lines, first.places, strict=False):
        if line != other:
            raise refusal(name, place, "differs from call to call, by random numbers or by state")

    keys = [f"key {key} {float(default) if form == 'tensor' else default!r}" for key, default, form in plan.keys]
    start = [*first.start, "forward"] if first.start else []
    body = "\n".join([*keys, *start, *first.graph.lines, "end", ""])
    text = f"m2t-loss {2 if _OF_VERSION_2.search(body) else 1} {name}\n{body}"
    if len(text) > _MOST_BYTES:
        raise refusal(name, definition(loss), f"takes {len(text)} bytes of {_MOST_BYTES}; unroll fewer iterations")
    return text.encode("ascii") + first.state.stored


def _working_plan(loss: Callable[..., Any], name: str, sizes: Mapping[str, int]) -> Plan:
    """Fixes the number of views or of images only if the loss needs that."""
    views = ("views", "large_views") if parameters_of(loss).keys() & OF_ALL_VIEWS else ()
    images = ("images",) if "images" in sizes else ()
    *general, last = dict.fromkeys([(), views, images, views + images])
    for fixed in general:
        with contextlib.suppress(InputError):
            return _with_state(loss, name, Plan(sizes, fixed))
    return _with_state(loss, name, Plan(sizes, last))


def _with_state(loss: Callable[..., Any], name: str, plan: Plan) -> Plan:
    # A new value of one buffer can be the old one of another, which the first recording took for a constant.
    while found := Recorder(plan).run(loss, name).found:
        plan = dataclasses.replace(plan, state=(*plan.state, *found.values()))
    return plan


def _with_keys(loss: Callable[..., Any], name: str, plan: Plan) -> Plan:
    """A number becomes a key unless Python itself needs its value, as `math.log` and `range` do."""
    parameters = dict(inspect.signature(loss).parameters) if inspect.isclass(loss) else {}
    for key, parameter in (parameters | dict(parameters_of(loss))).items():
        default = parameter.default
        is_free = re.fullmatch(r"[a-z0-9_]{1,40}", key) and key not in (*INPUTS, *_SIZES)
        if not is_free or type(default) not in (int, float) or not math.isfinite(default):
            continue

        forms: list[Literal["tensor", "size"]] = ["tensor", "size"] if type(default) is int and default > 1 else ["tensor"]
        for form in forms:
            wider = dataclasses.replace(plan, keys=(*plan.keys, (key, default, form)))
            with contextlib.suppress(InputError):
                recorded = Recorder(wider).run(loss, name)
                if not any(line.endswith(f"# {key} = {default}") for line in recorded.start + recorded.graph.lines):
                    plan = wider
                    break
    return plan
