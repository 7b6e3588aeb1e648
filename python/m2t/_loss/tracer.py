"""Records the operators of a loss, which runs on tensors that have symbolic sizes and no values."""

from __future__ import annotations

import inspect
import re
from typing import Any

import torch
from torch._decomp import decomposition_table
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from .functions import DRAWS, FUNCTIONS, OPERATORS
from .graph import RANDOM, SHAPE, STATE, VALUES, Unsupported
from .masks import FixedTensors
from .places import current_line
from .rules import RULES
from .sizes import Sizes
from .state import Outside, State

OF_PLACEMENT = ("device", "layout", "pin_memory", "memory_format", "non_blocking")

_PROPERTIES = vars(torch._C.TensorBase)
_GET_DATA = _PROPERTIES["data"].__get__
_SET_DATA = _PROPERTIES["data"].__set__
_GET_REQUIRES_GRAD = _PROPERTIES["requires_grad"].__get__
_SET_REQUIRES_GRAD = (_PROPERTIES["requires_grad"].__set__, torch.Tensor.requires_grad_)
_GET_HISTORY = (_PROPERTIES["grad_fn"].__get__, _PROPERTIES["is_leaf"].__get__)
_GET_GRAD = _PROPERTIES["grad"].__get__
_OF_BACKWARD_PASS = (_GET_GRAD, torch.Tensor.register_hook, torch.Tensor.backward, torch.autograd.grad)


class Recorder(TorchDispatchMode):
    """Writes the graph that `sizes` has at the moment."""

    def __init__(self, sizes: Sizes, state: State, outside: type[Outside]) -> None:
        super().__init__()
        self.graph = sizes.graph
        self.places: list[str] = []
        """For each line of the graph, the user's line."""
        self.read_only: dict[Any, str] = {}
        """The storages that no operator may write to, each with the reason."""
        self._sizes = sizes
        self._fixed = FixedTensors()
        self.outside = outside(self.graph, state, self._fixed)
        self._learning: dict[int, torch.Tensor] = {}
        self._unusable: dict[int, tuple[torch.Tensor, str]] = {}

    def note_learning(self, x: torch.Tensor) -> None:
        self._learning[id(x)] = x

    def learns(self, x: torch.Tensor) -> bool:
        """Returns whether a tensor would require a gradient in training."""
        return id(x) in self._learning or x.requires_grad

    def known(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the tensor that stands for `x` in the graph."""
        if id(x) in self._unusable:
            raise Unsupported(f"uses a result of {self._unusable[id(x)][1]} that m2t lacks")
        return x if id(x) in self.graph.tensors else self.outside.stand_in(x)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # The forward method of an autograd.Function runs without forward-mode gradients.
        if not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled():
            raise Unsupported("has a backward pass of its own, which a file cannot hold; use detach()")

        result = self._apply(operator, args, kwargs or {})
        self.places += [current_line()] * (len(self.graph.lines) - len(self.places))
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
        if name == "lift_fresh":
            return self._literal(args[0])
        args, kwargs = tree_map_only(torch.Tensor, self.known, (args, kwargs))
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
        self._sizes.guards.skips_strides = True
        result = _singular_values(args[0]) if name == "_linalg_svd" else operator(*args, **kwargs)
        self._sizes.guards.skips_strides = False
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
                    self.note_learning(tensor)
        return result

    def _literal(self, x: torch.Tensor) -> torch.Tensor:
        """Records a tensor that the call has made of Python's or numpy's numbers."""
        # `from_numpy` comes here while the substitutes are still in force.
        with torch._C.DisableTorchFunction():
            result = self._lower(torch.ops.aten.clone.default, "clone", (self.known(self.outside.literal(x)),), {})
        if not x.untyped_storage().resizable():
            self.read_only[result.untyped_storage()] = f"writes to an array of numpy: it {STATE}"
        return result

    def _masked(self, x: torch.Tensor, indices: list[Any]) -> torch.Tensor:
        *skipped, mask = indices
        if any(index is not None for index in skipped):
            raise Unsupported("indexes by a mask and by another index at once, which m2t lacks")

        count = self._fixed.count(mask, self._sizes.values)
        positions = torch.empty(count, dtype=torch.int64)
        self.graph.bind(positions, self.graph("true_positions", mask, count))
        with self:
            return x.flatten(len(skipped), len(skipped) + mask.dim() - 1).index_select(len(skipped), positions)

    def _in_place(self, operator: Any, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
        """Computes the result apart, and copies it. Views behave as in PyTorch, because workers have the same."""
        x = self.known(args[0])
        pure = getattr(torch.ops.aten, name.removesuffix("_"), None)
        changes_view = torch.Tag.inplace_view in operator.tags
        if not name.endswith("_") or pure is None or (changes_view and x is not args[0]):
            raise Unsupported(f"uses {name} with a result in place, which m2t lacks")
        if problem := self.read_only.get(x.untyped_storage()):
            raise Unsupported(problem)

        # Without its probability, the pure form would take `x` for that.
        others = (0.5,) if name == "bernoulli_" and len(args) == 1 else args[1:]
        with self:
            result = pure(x if changes_view else x.clone(), *others, **kwargs)
        if changes_view:
            self.graph.bind(operator(x, *others, **kwargs), self.graph.tensors[id(result)][1])
            self._fixed.note(torch.Tensor.detach, ((result,), {}), x)
            return x

        self.outside.note_write(x, [other for other in tree_leaves((others, kwargs)) if torch.is_tensor(other)])
        self._fixed.note(torch.Tensor.copy_, ((x, result), {}), x)
        self.graph.keep_views_of(x)
        self.graph("copy", x if torch.is_grad_enabled() else self.graph("detach", x), result)
        if id(result) in self._learning:
            self.note_learning(x)
            self.note_learning(x if x._base is None else x._base)
        return args[0]


class Substitutes(TorchFunctionMode):
    """Takes the calls that would not reach the recorder as operators, or not in a form that it can use."""

    def __init__(self, recorder: Recorder) -> None:
        super().__init__()
        self._recorder = recorder

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        graph = self._recorder.graph
        if function in (torch.Tensor.numpy, torch.Tensor.__array__, torch.Tensor.tolist):
            raise Unsupported(VALUES)
        # The inputs have no history here, whereas parameters have their true one.
        lacks_history = function in _GET_HISTORY and self._recorder.learns(*args) and not args[0].requires_grad
        if function in _OF_BACKWARD_PASS or lacks_history:
            raise Unsupported("looks into the backward pass, which a file cannot hold; use detach() or requires_grad")
        if function == _GET_REQUIRES_GRAD:
            return self._recorder.learns(*args)
        if function in _SET_REQUIRES_GRAD and id(args[0]) not in graph.tensors:
            raise Unsupported("sets requires_grad in a call; use torch.where(is_frozen, x.detach(), x)")

        if function == _GET_DATA:
            return args[0].detach()
        if function == _SET_DATA and self._recorder.outside.may_assign(*args):
            return self._recorder.outside.assign(args[0], args[1].detach())
        if function in (torch.Tensor.detach_, torch.detach_, _SET_DATA):
            raise Unsupported("changes a tensor's place in the graph; write x = x.detach(), and assign to no x.data")
        return FUNCTIONS.get(function, function)(*args, **(kwargs or {}))


def _singular_values(x: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Returns the results of an SVD without asking which side of the matrix is longer."""
    return x.new_empty(0), x.new_empty(*x.shape[:-2], torch.sym_min(*x.shape[-2:])), x.new_empty(0)
