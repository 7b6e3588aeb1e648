"""Records the operators of a loss, and refuses what would make a step depend on more than its images and the run's state.

The function runs on tensors that have symbolic sizes and no values. Whatever it assumes of the sizes, PyTorch notes
as a guard. A guard that excludes large numbers of images is refused, and the others become requirements in the file.
"""

from __future__ import annotations

import inspect
import itertools
import os
import re
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import sympy
import torch
from torch._decomp import decomposition_table
from torch._dispatch.python import enable_python_dispatcher
from torch._dynamo.source import ConstantSource
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode, unset_fake_temporarily
from torch.fx.experimental.symbolic_shapes import DimDynamic, ShapeEnv
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from ._errors import InputError
from ._loss_functions import DRAWS, OPERATORS, Substitutes
from ._loss_graph import FIXED, RANDOM, SHAPE, STATE, VALUES, Graph, Unsupported
from ._loss_masks import FixedTensors
from ._loss_rules import RULES
from ._loss_state import MOST_CONSTANTS, State, packed, unpacked
from ._loss_variables import Surroundings, Variable

OF_A_PAIR = ("features", "projection", "prediction", "target")
OF_ALL_VIEWS = ("projections", "predictions", "targets", "large_views")
INPUTS = (*OF_A_PAIR, *OF_ALL_VIEWS, "progress")
# The sizes that stand for any, unless a plan fixes them.
EXAMPLES = {"images": 37, "views": 5, "large_views": 3}
# Sizes at which a guard is tried.
SIZES = (2, 3, 4, 5, 8, 16, 25, 26, 37, 38, 63, 64, 100, 128, 255, 256, 512, 1000, 2048, 4096, 65536)
OF_PLACEMENT = ("device", "layout", "pin_memory", "memory_format", "non_blocking")
OF_LIBRARIES = (os.path.dirname(torch.__file__) + os.sep, os.path.dirname(__file__) + os.sep + "_", inspect.__file__)


@dataclass(frozen=True)
class Plan:
    """How a loss is recorded."""

    sizes: Mapping[str, int]
    """Those of the run, as far as they are known."""
    fixed: tuple[str, ...] = ()
    """The sizes of `EXAMPLES` that the loss gets as plain numbers."""
    keys: tuple[tuple[str, float, Literal["tensor", "size"]], ...] = ()
    """The numbers that a recipe can set, each with its default and the form in which the loss gets it."""
    state: tuple[tuple[torch.Tensor, str], ...] = ()
    """The tensors from outside the function that are no small constants, each with its name."""


def parameters_of(loss: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Returns the parameters of a call."""
    if inspect.isclass(loss):
        return dict(itertools.islice(inspect.signature(getattr(loss, "forward", loss.__call__)).parameters.items(), 1, None))
    return inspect.signature(loss.forward if isinstance(loss, torch.nn.Module) else loss).parameters


class Recorder(TorchDispatchMode):
    def __init__(self, plan: Plan) -> None:
        super().__init__()
        self.start: list[str] = []
        """The lines that give the state its first values."""
        self.graph = Graph()
        self.places: list[str] = []
        """For each line of the graph, the user's line."""
        self.state = State()
        self.found: dict[int, tuple[torch.Tensor, str]] = {}
        """The tensors that must be in `Plan.state`, by their id."""
        self._plan = plan
        self._examples: dict[str, int] = {}
        self._guards = _Guards(self._require)
        self._shapes = ShapeEnv()
        self._shapes.guards = self._guards
        self._fakes = FakeTensorMode(shape_env=self._shapes, allow_non_fake_inputs=True)
        self._symbols: dict[str, Any] = {}
        self._sizes: dict[Any, Any] = {}
        self._numbers: dict[str, Any] = {}
        self._fixed = FixedTensors()
        self._fixed_at: str | None = None
        self._outside: dict[Any, torch.Tensor] = {}
        """The tensors from outside the function, by the storage of the fakes that stand for them."""
        self._standing_in: dict[int, torch.Tensor] = {}
        self._written: list[torch.Tensor] = []
        self._learning: dict[int, torch.Tensor] = {}
        self._unusable: dict[int, tuple[torch.Tensor, str]] = {}

    def run(self, loss: Callable[..., Any], name: str) -> Recorder:
        try:
            self._make_numbers(takes_all_views=not parameters_of(loss).keys().isdisjoint(OF_ALL_VIEWS))
            function = self._begin(loss)
            surroundings = Surroundings(function)
            try:
                with enable_python_dispatcher(), self._fakes, torch.enable_grad():
                    inputs = self._inputs(loss)
                    with self, Substitutes(self._learns):
                        terms = function(**inputs)
            finally:
                replaced = surroundings.undo()

            if isinstance(terms, tuple | list):
                raise Unsupported("returns terms without names; return a dict")
            with self._fakes:
                self._finish(terms if isinstance(terms, Mapping) else {name: terms}, surroundings, replaced)
        except Exception as error:
            self._refuse_fixed_size(name)
            problem = str(error) if isinstance(error, Unsupported) else f"fails: {error}".splitlines()[0]
            place = _users_line(traceback.extract_tb(error.__traceback__)) or definition(loss)
            raise refusal(name, place, problem) from (None if isinstance(error, Unsupported) else error)
        self._refuse_fixed_size(name)
        return self

    def _refuse_fixed_size(self, name: str) -> None:
        if self._fixed_at is not None:
            raise refusal(name, self._fixed_at, FIXED) from None

    def _make_numbers(self, *, takes_all_views: bool) -> None:
        names = ["images", "low_dim", "feature_dim", *(("views", "large_views") if takes_all_views else ())]
        general = {name: size for name, size in EXAMPLES.items() if name not in self._plan.fixed}
        sizes = {name: general.get(name) or self._plan.sizes[name] for name in names}
        sizes |= {name: int(default) for name, default, form in self._plan.keys if form == "size"}

        for name, example in sizes.items():
            self._numbers[name] = example
            if name not in self._plan.fixed:
                symbol = self._shapes.create_symbol(example, ConstantSource(name), DimDynamic.DYNAMIC)
                self._numbers[name] = self._sizes[symbol] = self._shapes.create_symintnode(symbol, hint=example)
                self._symbols[name], self._examples[name] = symbol, example
        with self._fakes:
            self._numbers |= {name: torch.empty(()) for name, _, form in self._plan.keys if form == "tensor"}

    def _bind_numbers(self) -> None:
        places = {name: place for place, (name, _, _) in enumerate(self._plan.keys)}
        for name, value in self._numbers.items():
            node = self.graph("number", places[name]) if name in places else self.graph(name)
            if isinstance(value, torch.Tensor):
                self.graph.bind(value, self.graph("full", self.graph("float", node)))
            elif name in self._symbols:
                self.graph.sizes[self._symbols[name]] = node
            else:
                self.graph("require", self.graph("eq", node, value))
                self.graph.lines[-1] += f" # {name} = {value}"

    def _begin(self, loss: Callable[..., Any]) -> Callable[..., Any]:
        """Records the first values of the state, and returns what to call. A class is constructed here."""
        for tensor, name in self._plan.state:
            self.state.add(tensor, name)
        if inspect.isclass(loss):
            with enable_python_dispatcher(), self._fakes:
                self._bind_numbers()
                given = {name: self._numbers[name] for name in inspect.signature(loss).parameters if name in self._numbers}
                with self, Substitutes(lambda x: x.requires_grad):
                    loss = loss(**given)
            for variable in Surroundings(loss).tensors():
                is_key = any(variable.value is number for number in self._numbers.values())
                if isinstance(variable.value, FakeTensor) and not is_key:
                    self.state.add(variable.value, variable.name)

        self.state.declare(self.graph, {symbol: name for name, symbol in self._symbols.items()})
        needs = self.state.tensors or any(line.startswith("require") for line in self.graph.lines)
        self.start = _without_unread_numbers(self.graph.lines) if needs else []
        self.graph, self.places, self._fixed = Graph(), [], FixedTensors()
        return loss

    def _inputs(self, loss: Callable[..., Any]) -> dict[str, Any]:
        numbers = self._numbers
        inputs = {}
        for name, parameter in parameters_of(loss).items():
            if name in INPUTS and name != "large_views":
                views = [numbers["large_views" if name == "targets" else "views"]] if "views" in numbers else []
                shape = [*views, numbers["images"], numbers["feature_dim" if name == "features" else "low_dim"]]
                inputs[name] = torch.empty([] if name == "progress" else shape, dtype=torch.float32)
                self.graph.bind(inputs[name], self.graph(name))
            elif name == "large_views" or any(name == key for key, _, _ in self._plan.keys):
                inputs[name] = numbers[name]
            elif parameter.default is parameter.empty and parameter.kind != parameter.VAR_KEYWORD:
                raise Unsupported(f"has the parameter {name}; a loss takes any of {', '.join(INPUTS)}")

        learning = inputs.keys() & {"features", "projection", "prediction", "projections", "predictions"}
        if not learning:
            raise Unsupported("takes nothing that could learn; name features, projection or prediction")
        if "views" in numbers and inputs.keys() & OF_A_PAIR[1:]:
            raise Unsupported("takes all views and also one pair; name projections, predictions and targets")
        self._learning |= {id(inputs[name]): inputs[name] for name in learning}
        self._bind_numbers()
        return inputs

    def _learns(self, x: torch.Tensor) -> bool:
        return id(x) in self._learning or x.requires_grad

    def _finish(self, terms: Mapping[Any, Any], surroundings: Surroundings, replaced: list[tuple[Variable, Any]]) -> None:
        """Adds the terms, and the next value of each buffer that the call has written to or replaced."""
        if surroundings.draws:
            raise Unsupported(RANDOM)
        updates = {id(tensor): (tensor, tensor) for tensor in self._written}
        for variable, value in replaced:
            old = variable.value
            if not (isinstance(old, torch.Tensor) and isinstance(value, torch.Tensor) and old.shape == value.shape):
                raise Unsupported(f"changes {variable.name}: it {STATE}")
            updates[id(old)] = (old, value)
        if surroundings.changed:
            raise Unsupported(f"changes {surroundings.changed[0] or 'itself'}: it {STATE}")

        lines = []
        for tensor, value in updates.values():
            if tensor.requires_grad:
                raise Unsupported("changes a parameter, which only the optimizer may; compute with a changed copy")
            if "views" not in self._numbers:
                raise Unsupported("keeps state, but is called for each pair of views; take projections, with all views")
            if (place := self.state.place(tensor)) is None:
                self.found[id(tensor)] = (tensor, "")
            else:
                lines.append(f"update {place} %{packed(self.graph, self._known(value), tensor).number}")
        names = {id(variable.value): variable.name for variable in reversed(surroundings.tensors())}
        self.found = {key: (tensor, names.get(key, "")) for key, (tensor, _) in self.found.items()}

        self._add_terms(terms)
        self.graph.lines += lines

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # The forward method of an autograd.Function runs without forward-mode gradients.
        if not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled():
            raise Unsupported("has a backward pass of its own, which a file cannot hold; use detach()")

        result = self._apply(operator, args, kwargs or {})
        self.places += [_users_line(traceback.extract_stack())] * (len(self.graph.lines) - len(self.places))
        return result

    def _apply(self, operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        name = operator.overloadpacket.__name__
        if name == "_linalg_check_errors":
            return None
        if not any("Tensor" in str(result.type) for result in operator._schema.returns):
            if name in ("_local_scalar_dense", "item", "is_nonzero", "equal", "allclose"):
                raise Unsupported(VALUES)
            return operator(*args, **kwargs)
        if torch.Tag.nondeterministic_seeded in operator.tags:
            name = "normal_functional_" if name == "normal_" else name
            if kwargs.pop("generator", None) is not None or name.removesuffix("_") not in ("rand", *DRAWS):
                raise Unsupported(RANDOM)
        if torch.Tag.dynamic_output_shape in operator.tags and name not in ("index", "masked_select"):
            raise Unsupported(SHAPE)

        if operator._schema.is_mutable:
            return self._in_place(operator, name, args, kwargs)
        args, kwargs = tree_map_only(torch.Tensor, self._known, (args, kwargs))
        if name == "lift_fresh":
            return self._lower(torch.ops.aten.clone.default, "clone", args, kwargs)
        if name == "clone" and kwargs.get("memory_format") == torch.contiguous_format:
            return self._lower(operator, "contiguous", args, kwargs)
        if name == "index" and any(index is not None and index.dtype == torch.bool for index in args[1]):
            return self._masked(*args)
        has_old_signature = any(argument.name == "unbiased" for argument in operator._schema.arguments)
        if name in RULES and not has_old_signature:
            return self._lower(operator, name, args, kwargs)

        decompose = OPERATORS.get(name) or decomposition_table.get(operator, operator.decompose)
        with self:
            result = (operator.decompose if has_old_signature else decompose)(*args, **kwargs)
        if result is NotImplemented:
            raise Unsupported(f"uses the operator {name}, which m2t lacks")
        return result

    def _lower(self, operator: Any, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
        # Workers broadcast and choose strides themselves, so it does not matter which sizes differ.
        self._guards.skips_strides = True
        result = _singular_values(args[0]) if name == "_linalg_svd" else operator(*args, **kwargs)
        self._guards.skips_strides = False
        if name != "rand":
            self._fixed.note(operator, (args, kwargs), result, reads_values=not re.search("^new_|_like$", name))

        options = {key: value for key, value in kwargs.items() if key not in OF_PLACEMENT}
        try:
            inspect.signature(RULES[name]).bind(self.graph, result, *args, **options)
        except TypeError:
            raise Unsupported(f"uses {name} with options that m2t lacks") from None
        with self:
            nodes = RULES[name](self.graph, result, *args, **options)

        has_gradient = torch.is_grad_enabled() and not re.search("^detach$|^new_|_like$", name)
        learns = has_gradient and any(id(x) in self._learning for x in tree_leaves((args, kwargs)))
        for tensor, node in zip(tree_leaves(result), nodes if isinstance(nodes, tuple) else [nodes], strict=True):
            if node is None:
                self._unusable[id(tensor)] = (tensor, name)
            else:
                self.graph.bind(tensor, node if torch.is_grad_enabled() else self.graph("detach", node))
                if learns and tensor.is_floating_point():
                    self._learning[id(tensor)] = tensor
        return result

    def _masked(self, x: torch.Tensor, indices: list[Any]) -> torch.Tensor:
        *skipped, mask = indices
        if any(index is not None for index in skipped):
            raise Unsupported("indexes by a mask and by another index at once, which m2t lacks")

        count = self._fixed.count(mask, self._sizes)
        positions = torch.empty(count, dtype=torch.int64)
        self.graph.bind(positions, self.graph("true_positions", mask, count))
        with self:
            return x.flatten(len(skipped), len(skipped) + mask.dim() - 1).index_select(len(skipped), positions)

    def _in_place(self, operator: Any, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
        """Computes the result apart, and copies it. Views behave as in PyTorch, because workers have the same."""
        x = self._known(args[0])
        pure = getattr(torch.ops.aten, name.removesuffix("_"), None)
        if not name.endswith("_") or pure is None:
            raise Unsupported(f"uses {name} with a result in place, which m2t lacks")
        if x.untyped_storage() in self._outside:
            self._written.append(self._outside[x.untyped_storage()])

        changes_view = torch.Tag.inplace_view in operator.tags
        with self:
            result = pure(x if changes_view else x.clone(), *args[1:], **kwargs)
        if changes_view:
            self.graph.bind(operator(x, *args[1:], **kwargs), self.graph.tensors[id(result)][1])
            self._fixed.note(torch.Tensor.detach, ((result,), {}), x)
        else:
            self._fixed.note(torch.Tensor.copy_, ((x, result), {}), x)
            self.graph.keep_views_of(x)
            self.graph("copy", x if torch.is_grad_enabled() else self.graph("detach", x), result)
        return args[0]

    def _known(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the tensor that stands for `x` in the graph. One from outside is state or a constant."""
        if id(x) in self._unusable:
            raise Unsupported(f"uses a result of {self._unusable[id(x)][1]} that m2t lacks")
        if id(x) in self.graph.tensors:
            return x
        if id(x) in self._standing_in:
            return self._standing_in[id(x)]
        place = self.state.place(x)
        if isinstance(x, FakeTensor) and place is None:
            raise Unsupported(STATE)

        fake = torch.empty(x.shape, dtype=x.dtype)
        self._outside[fake.untyped_storage()] = x
        if place is not None:
            self._standing_in[id(x)] = fake
            self.graph.bind(fake, unpacked(self.graph, self.graph("state", place), x))
        elif x.requires_grad or x.numel() > MOST_CONSTANTS:
            self.found[id(x)] = (x, "")
            self.graph.bind(fake, self.graph("state"))
        else:
            with unset_fake_temporarily():
                numbers = x.flatten().tolist()
            self._fixed.note(lambda: x, ((), {}), fake)
            self.graph.bind(
                fake, self.graph.cast(self.graph("reshape", self.graph("constant", *numbers), *x.shape), x.dtype)
            )
        return fake

    def _require(self, guard: Any) -> None:
        def holds(sizes: Mapping[str, int]) -> bool:
            return bool(guard.xreplace({self._symbols[name]: sympy.Integer(size) for name, size in sizes.items()}))

        if guard in self.graph.sizes:
            return
        many = [{"images": size} for size in SIZES if size >= EXAMPLES["images"]]
        of_run = {name: self._plan.sizes[name] for name in ("views", "large_views")}
        tried = [{name: size for name, size in sizes.items() if name in self._symbols} for sizes in (*many, of_run)]
        if not all(holds(self._examples | sizes) for sizes in tried):
            # PyTorch would log an exception in this place.
            self._fixed_at = self._fixed_at or _users_line(traceback.extract_stack())
            return
        names = [name for name, symbol in self._symbols.items() if symbol in guard.free_symbols]
        if not all(
            holds(dict(zip(names, sizes, strict=True))) for sizes in itertools.product(SIZES, repeat=len(names))
        ):
            self.graph("require", self.graph.size(guard))
            readable = guard.xreplace({self._symbols[name]: sympy.Symbol(name, integer=True) for name in names})
            self.graph.lines[-1] += " # " + re.sub(r"^Eq\((\w+), (\w+)\)$", r"\1 = \2", str(readable))

    def _add_terms(self, terms: Mapping[Any, Any]) -> None:
        if not 1 <= len(terms) <= 16:
            raise Unsupported(f"returns {len(terms)} terms; return a dict of 1 to 16")
        for name, term in terms.items():
            if not re.fullmatch(r"[a-z0-9_]{1,40}", str(name)) or str(name).endswith("_views"):
                raise Unsupported(
                    f"returns the term {name!r}; use up to 40 of a-z, 0-9 and _, and do not end with _views"
                )
            if not isinstance(term, FakeTensor) or not term.is_floating_point() or term.shape not in ((), (1,)):
                raise Unsupported(f"returns the term {name}, which is no scalar tensor of floats; take its mean()")
            self.graph(f"term {name}", self._known(term))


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


def _singular_values(x: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Returns the results of an SVD without asking which side of the matrix is longer."""
    return x.new_empty(0), x.new_empty(*x.shape[:-2], torch.sym_min(*x.shape[-2:])), x.new_empty(0)


def _without_unread_numbers(lines: list[str]) -> list[str]:
    """Replaces the keys that no first value depends on, so that a branch may change them."""
    read: set[str] = set()
    for number, line in reversed(list(enumerate(lines))):
        if f"%{number}" in read or not line.startswith(("number", "float", "full")):
            read.update(line.split())
    return ["images" if f"%{number}" not in read and line.startswith("number") else line for number, line in enumerate(lines)]


def _users_line(frames: traceback.StackSummary) -> str:
    """Returns the innermost line outside torch and m2t that the loss has reached."""
    within = itertools.dropwhile(lambda frame: (frame.filename, frame.name) != (__file__, "run"), frames)
    own = [frame for frame in within if not frame.filename.startswith(OF_LIBRARIES)]
    return _line(own[-1]) if own else ""


def definition(loss: Callable[..., Any]) -> str:
    code = getattr(getattr(loss, "forward", getattr(loss, "func", loss)), "__code__", None)
    return _line(traceback.FrameSummary(code.co_filename, code.co_firstlineno, code.co_name)) if code else ""


def _line(frame: traceback.FrameSummary) -> str:
    return f"{frame.filename}, line {frame.lineno}: {frame.line}"


def refusal(name: str, place: str, problem: str) -> InputError:
    return InputError(f"the loss {name} {problem}" + (f"\n  {place}" if place else ""))
