"""Makes the file of a loss: finds the most general way in which it can be recorded, and records it that way."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import itertools
import logging
import math
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from .._errors import InputError
from .call import INPUTS, SIZES, Key, Plan, Recording, parameters_of, takes_all_views
from .graph import RANDOM, STATE, Unsupported
from .places import definition, refusal
from .variables import Surroundings

# The text must fit into a recipe, with the line that names the file.
_MOST_BYTES = (48 << 10) - 80
# Each round of the search finds at least one more tensor of the state, and usually all.
_MOST_ROUNDS = 8
_OF_VERSION_2 = re.compile(r"^(key|forward|views|progress|teacher_momentum|uniform|det|sinc)\b", re.MULTILINE)


def content(loss: Callable[..., Any], name: str, sizes: Mapping[str, int]) -> bytes:
    with torch.random.fork_rng(devices=[]), _without_log():
        search = _Search(loss, name)
        recording = search.repeatable(search.with_keys(search.working(sizes)))

    defaults = {key.name: float(key.default) if key.form == "tensor" else key.default for key in recording.plan.keys}
    keys = [f"key {key} {default!r}" for key, default in defaults.items()]
    start = [*recording.start, "forward"] if recording.start else []
    body = "\n".join([*keys, *start, *recording.lines, "end", ""])
    text = f"m2t-loss {2 if _OF_VERSION_2.search(body) else 1} {name}\n{body}"
    if len(text) > _MOST_BYTES:
        raise refusal(name, definition(loss), f"takes {len(text)} bytes of {_MOST_BYTES}; unroll fewer iterations")
    return text.encode("ascii") + recording.state.stored


def numbers_of(loss: Callable[..., Any]) -> dict[str, float]:
    """Returns the parameters that may become keys, with their defaults."""
    of_constructor = inspect.signature(loss).parameters if inspect.isclass(loss) else {}
    numbers = {}
    for name, parameter in {**of_constructor, **parameters_of(loss)}.items():
        default = parameter.default
        is_free = re.fullmatch(r"[a-z0-9_]{1,40}", name) and name not in (*INPUTS, *SIZES)
        is_number = type(default) in (int, float) and math.isfinite(default)
        if is_free and is_number and of_constructor.get(name, parameter).default == default:
            numbers[name] = default
    return numbers


@contextlib.contextmanager
def _without_log() -> Iterator[None]:
    """PyTorch logs the stack of each wrong shape, also in a recording that is only an attempt."""
    logger = logging.getLogger("torch._subclasses.fake_tensor")
    was_disabled = logger.disabled
    logger.disabled = True
    try:
        yield
    finally:
        logger.disabled = was_disabled


class _Search:
    """Records a loss many times, always from its variables as the user gave them."""

    def __init__(self, loss: Callable[..., Any], name: str) -> None:
        self._loss = loss
        self._name = name
        try:
            self._given = Surroundings(loss)
        except Unsupported as error:
            raise self._refusal(str(error)) from None

    def working(self, sizes: Mapping[str, int]) -> Recording:
        """Fixes the number of views or of images only if the loss needs that."""
        views = ("views", "large_views") if takes_all_views(self._loss) else ()
        images = ("images",) if "images" in sizes else ()
        *general, last = dict.fromkeys([(), views, images, views + images])
        for fixed in general:
            with contextlib.suppress(InputError):
                return self._with_state(Plan(sizes, fixed))
        return self._with_state(Plan(sizes, last))

    def with_keys(self, best: Recording) -> Recording:
        """A number becomes a key unless Python itself needs its value, as `math.log` and `range` do."""
        for name, default in numbers_of(self._loss).items():
            as_size = [Key(name, default, "size")] if isinstance(default, int) and default > 1 else []
            for key in [Key(name, default, "tensor"), *as_size]:
                wider = dataclasses.replace(best.plan, keys=(*best.plan.keys, key))
                with contextlib.suppress(InputError), self._restoring():
                    recording = Recording(self._loss, self._name, wider)
                    is_fixed = any(line.endswith(f"# {name} = {default}") for line in recording.start + recording.lines)
                    if not (is_fixed or recording.missing) and recording.changed == best.changed:
                        best = recording
                        break
        return best

    def repeatable(self, first: Recording) -> Recording:
        """Returns the recording if it stands for every call.

        The first call may fill a cache, or note that it has warned. If the second one has the same graph and changes
        nothing more, all later ones are like it.
        """
        with self._restoring():
            if first.changed:
                first = Recording(self._loss, self._name, first.plan)
            second = Recording(self._loss, self._name, first.plan)

        changed = second.changed + [change.name for change in self._given.changes()]
        problem = f"changes {changed[0] or 'itself'}: it {STATE}" if changed else None
        if second.draws:
            problem = RANDOM
        for line, other, place in itertools.zip_longest(first.lines, second.lines, first.places):
            if line != other:
                differs = "differs from call to call, by random numbers or by state"
                raise refusal(self._name, place or definition(self._loss), problem or differs)
        if problem:
            raise self._refusal(problem)
        return first

    def _with_state(self, plan: Plan) -> Recording:
        for _ in range(_MOST_ROUNDS):
            with self._restoring():
                recording = Recording(self._loss, self._name, plan)
            if recording.changed and "images" in plan.sizes and "images" not in plan.fixed:
                # A buffer that takes the batch's values has its shape only for the run's number of images.
                self.repeatable(recording)
            if not recording.missing:
                return recording
            plan = dataclasses.replace(plan, state=(*plan.state, *recording.missing))
        raise self._refusal("uses another large tensor or parameter in each call; make it once, outside the call")

    @contextlib.contextmanager
    def _restoring(self) -> Iterator[None]:
        try:
            yield
        finally:
            self._given.restore()

    def _refusal(self, problem: str) -> InputError:
        return refusal(self._name, definition(self._loss), problem)
