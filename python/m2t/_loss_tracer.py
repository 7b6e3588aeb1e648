"""Records the operators of a loss, and refuses what would make a step depend on more than its images and weights.

The function runs on tensors that have symbolic sizes and no values. Whatever it assumes of the sizes, PyTorch notes
as a guard. A guard that excludes large numbers of images is refused, and the others become requirements in the file.
"""

from __future__ import annotations

import inspect
import itertools
import os
import random
import re
import traceback
from collections.abc import Callable, Mapping
from typing import Any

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
from ._loss_functions import OPERATORS, Substitutes
from ._loss_graph import FIXED, RANDOM, SHAPE, STATE, VALUES, Graph, Unsupported
from ._loss_masks import FixedTensors
from ._loss_rules import RULES

INPUTS = ("features", "projection", "prediction", "target")
N_IMAGES = 37
MOST_CONSTANTS = 1024
# Numbers of images and widths at which a guard is tried.
SIZES = (2, 3, 4, 5, 8, 16, 25, 26, 37, 38, 63, 64, 100, 128, 255, 256, 512, 1000, 2048, 4096, 65536)
OF_PLACEMENT = ("device", "layout", "pin_memory", "memory_format", "non_blocking")
OF_LIBRARIES = (os.path.dirname(torch.__file__) + os.sep, os.path.dirname(__file__) + os.sep, inspect.__file__)


def record(loss: Callable[..., Any], name: str, low_dim: int, feature_dim: int) -> str:
    """Returns the text of the file."""
    before = _surroundings(loss)
    first, second = (_Recorder(low_dim, feature_dim).run(loss, name) for _ in range(2))

    for line, other, place in zip(first.graph.lines, second.graph.lines, first.places, strict=False):
        if line != other:
            raise _refusal(name, place, "differs from call to call, by random numbers or by state")
    for variable, value in _surroundings(loss).items():
        if value != before.get(variable):
            raise _refusal(
                name, _definition(loss), RANDOM if variable == "random" else f"changes {variable}: it {STATE}"
            )
    return "\n".join([f"m2t-loss 1 {name}", *first.graph.lines, "end", ""])


class _Recorder(TorchDispatchMode):
    def __init__(self, low_dim: int, feature_dim: int) -> None:
        super().__init__()
        self.graph = Graph()
        self.places: list[str] = []
        """For each line of the graph, the user's line."""
        self._examples = {"images": N_IMAGES, "low_dim": low_dim, "feature_dim": feature_dim}
        self._guards = _Guards(self._require)
        self._shapes = ShapeEnv()
        self._shapes.guards = self._guards
        self._fakes = FakeTensorMode(shape_env=self._shapes, allow_non_fake_inputs=True)
        self._symbols: dict[str, Any] = {}
        self._sizes: dict[Any, Any] = {}
        self._fixed = FixedTensors()
        self._fixed_at: str | None = None
        self._constants: list[torch.UntypedStorage] = []
        self._unusable: dict[int, tuple[torch.Tensor, str]] = {}

    def run(self, loss: Callable[..., Any], name: str) -> _Recorder:
        try:
            with enable_python_dispatcher(), self._fakes, torch.enable_grad():
                inputs = self._inputs(loss)
                with self, Substitutes():
                    terms = loss(**inputs)
            if isinstance(terms, tuple | list):
                raise Unsupported("returns terms without names; return a dict")
            self._add_terms(terms if isinstance(terms, Mapping) else {name: terms})
        except Exception as error:
            self._refuse_fixed_size(name)
            problem = str(error) if isinstance(error, Unsupported) else f"fails: {error}".splitlines()[0]
            place = _users_line(traceback.extract_tb(error.__traceback__)) or _definition(loss)
            raise _refusal(name, place, problem) from (None if isinstance(error, Unsupported) else error)
        self._refuse_fixed_size(name)
        return self

    def _refuse_fixed_size(self, name: str) -> None:
        if self._fixed_at is not None:
            raise _refusal(name, self._fixed_at, FIXED) from None

    def _inputs(self, loss: Callable[..., Any]) -> dict[str, torch.Tensor]:
        sizes = {}
        for name, example in self._examples.items():
            symbol = self._shapes.create_symbol(example, ConstantSource(name), DimDynamic.DYNAMIC)
            sizes[name] = self._shapes.create_symintnode(symbol, hint=example)
            self._symbols[name] = symbol
            self._sizes[symbol] = sizes[name]

        inputs = {}
        for name, parameter in inspect.signature(
            loss.forward if isinstance(loss, torch.nn.Module) else loss
        ).parameters.items():
            if name in INPUTS:
                width = "feature_dim" if name == "features" else "low_dim"
                inputs[name] = torch.empty(sizes["images"], sizes[width], dtype=torch.float32)
                self.graph.bind(inputs[name], self.graph(name))
            elif parameter.default is parameter.empty and parameter.kind != parameter.VAR_KEYWORD:
                raise Unsupported(f"has the parameter {name}; a loss takes any of {', '.join(INPUTS)}")
        if not inputs.keys() - {"target"}:
            raise Unsupported("takes nothing that could learn; name features, projection or prediction")

        self.graph.sizes.update({symbol: self.graph(name) for name, symbol in self._symbols.items()})
        return inputs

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
        self._fixed.note(operator, (args, kwargs), result, reads_values=not re.search("^new_|_like$", name))

        options = {key: value for key, value in kwargs.items() if key not in OF_PLACEMENT}
        try:
            inspect.signature(RULES[name]).bind(self.graph, result, *args, **options)
        except TypeError:
            raise Unsupported(f"uses {name} with options that m2t lacks") from None
        with self:
            nodes = RULES[name](self.graph, result, *args, **options)

        for tensor, node in zip(tree_leaves(result), nodes if isinstance(nodes, tuple) else [nodes], strict=True):
            if node is None:
                self._unusable[id(tensor)] = (tensor, name)
            else:
                self.graph.bind(tensor, node if torch.is_grad_enabled() else self.graph("detach", node))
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
        x = args[0]
        pure = getattr(torch.ops.aten, name.removesuffix("_"), None)
        if not name.endswith("_") or pure is None:
            raise Unsupported(f"uses {name} with a result in place, which m2t lacks")
        if id(x) not in self.graph.tensors or x.untyped_storage() in self._constants:
            raise Unsupported(STATE)

        changes_view = torch.Tag.inplace_view in operator.tags
        with self:
            result = pure(x if changes_view else x.clone(), *args[1:], **kwargs)
        if changes_view:
            self.graph.bind(operator(*args, **kwargs), self.graph.tensors[id(result)][1])
            self._fixed.note(torch.Tensor.detach, ((result,), {}), x)
        else:
            self._fixed.note(torch.Tensor.copy_, ((x, result), {}), x)
            self.graph.keep_views_of(x)
            self.graph("copy", x if torch.is_grad_enabled() else self.graph("detach", x), result)
        return x

    def _known(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the tensor that stands for `x` in the graph. One from outside the function becomes a constant."""
        if id(x) in self._unusable:
            raise Unsupported(f"uses a result of {self._unusable[id(x)][1]} that m2t lacks")
        if id(x) in self.graph.tensors:
            return x
        if isinstance(x, FakeTensor):
            raise Unsupported(STATE)
        if x.requires_grad:
            raise Unsupported("uses a parameter of its own, which nothing would train; give detach() of it")
        if x.numel() > MOST_CONSTANTS:
            raise Unsupported(f"uses a constant of {x.numel()} numbers, where a file holds {MOST_CONSTANTS}")

        with unset_fake_temporarily():
            numbers = x.flatten().tolist()
        fake = torch.empty(x.shape, dtype=x.dtype)
        self._fixed.note(lambda: x, ((), {}), fake)
        self._constants.append(fake.untyped_storage())
        self.graph.bind(
            fake, self.graph.cast(self.graph("reshape", self.graph("constant", *numbers), *x.shape), x.dtype)
        )
        return fake

    def _require(self, guard: Any) -> None:
        def holds(sizes: Mapping[str, int]) -> bool:
            return bool(guard.xreplace({self._symbols[name]: sympy.Integer(size) for name, size in sizes.items()}))

        if guard in self.graph.sizes:
            return
        if not all(holds(self._examples | {"images": size}) for size in SIZES if size >= N_IMAGES):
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


def _surroundings(loss: Callable[..., Any]) -> dict[str, str]:
    """Returns the plain variables that the function can reach, and the state of Python's random numbers."""
    variables = dict(getattr(getattr(loss, "__self__", loss), "__dict__", {}))
    if inspect.isfunction(loss):
        reached = inspect.getclosurevars(loss)
        variables |= {**reached.globals, **reached.nonlocals}
    plain = {name: repr(value) for name, value in variables.items() if isinstance(value, int | float | list | dict)}
    return plain | {"random": repr(random.getstate())}


def _users_line(frames: traceback.StackSummary) -> str:
    """Returns the innermost line outside torch and m2t that the loss has reached."""
    within = itertools.dropwhile(lambda frame: (frame.filename, frame.name) != (__file__, "run"), frames)
    own = [frame for frame in within if not frame.filename.startswith(OF_LIBRARIES)]
    return _line(own[-1]) if own else ""


def _definition(loss: Callable[..., Any]) -> str:
    code = getattr(getattr(loss, "forward", getattr(loss, "func", loss)), "__code__", None)
    return _line(traceback.FrameSummary(code.co_filename, code.co_firstlineno, code.co_name)) if code else ""


def _line(frame: traceback.FrameSummary) -> str:
    return f"{frame.filename}, line {frame.lineno}: {frame.line}"


def _refusal(name: str, place: str, problem: str) -> InputError:
    return InputError(f"the loss {name} {problem}" + (f"\n  {place}" if place else ""))
