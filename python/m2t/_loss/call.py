"""Records one call of a loss: constructs it, gives it its inputs, and collects its terms and its next state."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch._dispatch.python import enable_python_dispatcher
from torch._subclasses.fake_tensor import FakeTensor

from .graph import FIXED, Graph, Unsupported
from .places import definition, failed_line, refusal
from .sizes import EXAMPLES, Sizes
from .state import CHANGES_PARAMETER, STATE_OF_PAIRS, BeforeFirstCall, OfPairs, Outside, State, is_alike, packed
from .tracer import Recorder, Substitutes
from .variables import Change, Surroundings, random_states

OF_A_PAIR = ("features", "projection", "prediction", "target")
OF_ALL_VIEWS = ("projections", "predictions", "targets", "large_views")
INPUTS = (*OF_A_PAIR, *OF_ALL_VIEWS, "progress")
SIZES = ("images", "low_dim", "feature_dim", "views", "large_views")


@dataclass(frozen=True)
class Key:
    """A number that a recipe can set."""

    name: str
    default: float
    form: Literal["tensor", "size"]
    """How the loss gets it."""


@dataclass(frozen=True)
class Plan:
    """How a loss is recorded."""

    sizes: Mapping[str, int]
    """Those of the run, as far as they are known."""
    fixed: tuple[str, ...] = ()
    """The sizes of `EXAMPLES` that the loss gets as plain numbers."""
    keys: tuple[Key, ...] = ()
    state: tuple[tuple[torch.Tensor, str], ...] = ()
    """The tensors from outside the function that are no small constants, each with its name."""


def parameters_of(loss: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Returns the parameters of a call."""
    if inspect.isclass(loss):
        call = getattr(loss, "forward", loss.__call__)
        return dict(list(inspect.signature(call).parameters.items())[1:])
    return inspect.signature(loss.forward if isinstance(loss, torch.nn.Module) else loss).parameters


def takes_all_views(loss: Callable[..., Any]) -> bool:
    return not parameters_of(loss).keys().isdisjoint(OF_ALL_VIEWS)


class Recording:
    """The loss's buffers stay as they are, but any other variable that the call changes keeps its new value."""

    def __init__(self, loss: Callable[..., Any], name: str, plan: Plan) -> None:
        self.start: list[str] = []
        """The lines that give the state its first values."""
        self.state = State()
        self.missing: list[tuple[torch.Tensor, str]] = []
        """What `Plan.state` lacks."""
        self.changed: list[str] = []
        """The variables that the call has changed, other than its state."""
        self.draws = False
        """Whether the call has used a global generator of random numbers."""
        self.plan = plan
        self._takes_all_views = takes_all_views(loss)

        self._sizes, self._numbers = self._make_numbers()
        try:
            with enable_python_dispatcher(), torch.enable_grad():
                recorder = self._call(self._begin(loss), name)
        except Exception as error:
            self._refuse_fixed_size(name)
            problem = str(error) if isinstance(error, Unsupported) else f"fails: {error}".splitlines()[0]
            place = failed_line(error) or definition(loss)
            raise refusal(name, place, problem) from (None if isinstance(error, Unsupported) else error)
        self._refuse_fixed_size(name)
        self.lines = recorder.graph.lines
        self.places = recorder.places

    def _refuse_fixed_size(self, name: str) -> None:
        if self._sizes.fixed_at is not None:
            raise refusal(name, self._sizes.fixed_at, FIXED) from None

    def _make_numbers(self) -> tuple[Sizes, dict[str, Any]]:
        """Returns the sizes, and what the loss gets for each size and key."""
        plan = self.plan
        names = SIZES if self._takes_all_views else SIZES[:3]
        general = {name: size for name, size in EXAMPLES.items() if name not in plan.fixed}
        examples = {name: general.get(name) or plan.sizes[name] for name in names}
        examples |= {key.name: int(key.default) for key in plan.keys if key.form == "size"}

        free = {name: example for name, example in examples.items() if name not in plan.fixed}
        sizes = Sizes(free, {name: size for name, size in plan.sizes.items() if name in names})
        numbers = examples | {name: sizes.values[symbol] for name, symbol in sizes.symbols.items()}
        with sizes.fakes:
            return sizes, numbers | {key.name: torch.empty(()) for key in plan.keys if key.form == "tensor"}

    def _bind_numbers(self, recorder: Recorder) -> None:
        graph = recorder.graph
        places = {key.name: place for place, key in enumerate(self.plan.keys)}
        for name, value in self._numbers.items():
            node = graph("number", places[name]) if name in places else graph(name)
            if isinstance(value, torch.Tensor):
                graph.bind(value, graph("full", graph("float", node)))
                recorder.read_only[value.untyped_storage()] = f"changes {name} in place"
            elif name in self._sizes.symbols:
                graph.sizes[self._sizes.symbols[name]] = node
            else:
                graph("require", graph("eq", node, value))
                graph.lines[-1] += f" # {name} = {value}"

    def _begin(self, loss: Any) -> Callable[..., Any]:
        """Records the first values of the state, and returns what to call. A class is constructed here."""
        recorder = Recorder(self._sizes, self.state, BeforeFirstCall)
        for tensor, name in self.plan.state:
            self.state.add(tensor, name)

        if isinstance(loss, type):
            given = {name: self._numbers[name] for name in inspect.signature(loss).parameters if name in self._numbers}
            older = {id(tensor) for _, tensor in Surroundings(loss).tensors} | set(map(id, self._numbers.values()))
            self._bind_numbers(recorder)
            with self._sizes.fakes, recorder, Substitutes(recorder):
                loss = loss(**given)
            for name, tensor in Surroundings(loss).tensors:
                if id(tensor) not in older and (isinstance(tensor, FakeTensor) or tensor.requires_grad):
                    self.state.add(tensor, name)

        # A run knows the shapes of the state before it knows its batch.
        words = {symbol: name for name, symbol in self._sizes.symbols.items() if name != "images"}
        self.state.declare(recorder.graph, words)
        if self.state.tensors or any(line.startswith("require") for line in recorder.graph.lines):
            self.start = _without_unread_numbers(recorder.graph.lines)
        return loss

    def _call(self, loss: Callable[..., Any], name: str) -> Recorder:
        self._sizes.graph = Graph()
        recorder = Recorder(self._sizes, self.state, Outside if self._takes_all_views else OfPairs)
        # A loss that sets a seed would otherwise leave the generator as an earlier call has left it.
        torch.rand(1, device="cpu")
        generators = random_states()
        surroundings = Surroundings(loss)

        with self._sizes.fakes:
            inputs = self._inputs(loss, recorder)
            with recorder, Substitutes(recorder):
                terms = loss(**inputs)
        if isinstance(terms, tuple | list):
            raise Unsupported("returns terms without names; return a dict")
        self.draws = random_states() != generators

        changes = surroundings.changes()
        with self._sizes.fakes:
            next_values = self._next_values(recorder, surroundings, changes)
            updates = self._updates(recorder, next_values)
            _add_terms(recorder, terms if isinstance(terms, Mapping) else {name: terms})
        recorder.graph.lines += updates

        names = {id(tensor): name for name, tensor in reversed(surroundings.tensors)}
        self.missing = [(tensor, names.get(key, "")) for key, tensor in recorder.outside.missing.items()]
        return recorder

    def _inputs(self, loss: Callable[..., Any], recorder: Recorder) -> dict[str, Any]:
        numbers = self._numbers
        inputs = {}
        for name, parameter in parameters_of(loss).items():
            if name in INPUTS and name != "large_views":
                views = [numbers["large_views" if name == "targets" else "views"]] if self._takes_all_views else []
                shape = [*views, numbers["images"], numbers["feature_dim" if name == "features" else "low_dim"]]
                inputs[name] = torch.empty([] if name == "progress" else shape, dtype=torch.float32)
                recorder.graph.bind(inputs[name], recorder.graph(name))
            elif name == "teacher_momentum" and parameter.default is parameter.empty:
                inputs[name] = torch.empty([], dtype=torch.float32)
                recorder.graph.bind(inputs[name], recorder.graph(name))
            elif name == "large_views" or any(name == key.name for key in self.plan.keys):
                inputs[name] = numbers[name]
            elif parameter.default is parameter.empty and parameter.kind != parameter.VAR_KEYWORD:
                raise Unsupported(f"has the parameter {name}; a loss takes any of {', '.join(INPUTS)}")

        learning = inputs.keys() & {"features", "projection", "prediction", "projections", "predictions"}
        if not learning:
            raise Unsupported("takes nothing that could learn; name features, projection or prediction")
        if self._takes_all_views and inputs.keys() & OF_A_PAIR[1:]:
            raise Unsupported("takes all views and also one pair; name projections, predictions and targets")
        for name in learning:
            recorder.note_learning(inputs[name])
        self._bind_numbers(recorder)
        return inputs

    def _next_values(self, recorder: Recorder, before: Surroundings, changes: list[Change]) -> dict[int, torch.Tensor]:
        """Returns the new value of each buffer that the call has written to or replaced, by the buffer's id."""
        outside = recorder.outside
        next_values = {key: recorder.known(tensor) for key, tensor in outside.written.items()}
        for change in changes:
            old = change.old
            # A loss for pairs may keep a tensor for a log, and `weight_norm` keeps what it has computed of parameters.
            is_computed = isinstance(old, torch.Tensor) and not old.is_leaf
            may_be_state = id(old) in outside.read or (self._takes_all_views and not is_computed)
            is_left_over = isinstance(old, FakeTensor) and self.state.place(old) is None
            if is_left_over or not (may_be_state and is_alike(old, change.new)):
                self.changed.append(change.name)
                continue

            if old.requires_grad:
                raise Unsupported(CHANGES_PARAMETER)
            n_replaced = sum(other.old is old and other.new is change.new for other in changes)
            if n_replaced < sum(tensor is old for _, tensor in before.tensors):
                raise Unsupported(f"replaces {change.name}, whose tensor another variable holds too; clone() one")
            change.undo()
            outside.read[id(old)] = old
            next_values[id(old)] = recorder.known(change.new)
        return next_values

    def _updates(self, recorder: Recorder, next_values: dict[int, torch.Tensor]) -> list[str]:
        if next_values and not self._takes_all_views:
            raise Unsupported(STATE_OF_PAIRS)
        outside = recorder.outside
        outside.refuse_shared_memory(next_values)

        lines = []
        for key, value in next_values.items():
            buffer = outside.read[key]
            if (place := self.state.place(buffer)) is None:
                outside.missing[key] = buffer
            else:
                lines.append(f"update {place} %{packed(recorder.graph, value, buffer).number}")
        return lines


def _add_terms(recorder: Recorder, terms: Mapping[Any, Any]) -> None:
    if not 1 <= len(terms) <= 16:
        raise Unsupported(f"returns {len(terms)} terms; return a dict of 1 to 16")
    for name, term in terms.items():
        if not re.fullmatch(r"[a-z0-9_]{1,40}", str(name)) or str(name).endswith("_views"):
            raise Unsupported(f"returns the term {name!r}; use up to 40 of a-z, 0-9 and _, and do not end with _views")
        if not isinstance(term, FakeTensor) or not term.is_floating_point() or term.shape not in ((), (1,)):
            raise Unsupported(f"returns the term {name}, which is no scalar tensor of floats; take its mean()")
        recorder.graph(f"term {name}", recorder.known(term))


def _without_unread_numbers(lines: list[str]) -> list[str]:
    """Replaces the keys that no first value depends on, so that a branch may change them."""
    read: set[str] = set()
    for number, line in reversed(list(enumerate(lines))):
        if f"%{number}" in read or not line.startswith(("number", "float", "full")):
            read.update(line.split())
    unread = {number for number, line in enumerate(lines) if line.startswith("number") and f"%{number}" not in read}
    return ["images" if number in unread else line for number, line in enumerate(lines)]
