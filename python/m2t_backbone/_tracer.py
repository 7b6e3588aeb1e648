"""Records the ATen operators of one forward pass as a graph.

A tensor is *traced* if it depends on the images or on a trained parameter. All others are constants, whatever operators
have made them. In inference mode, the dispatcher shows operators such as `conv2d` whole.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from ._builder import Builder, Value
from ._graph import Graph, pruned, refusal
from ._layer_rules import RULES
from ._memory import storage_of
from ._rules import Call

# These read only the shape and the type of a tensor.
OF_SHAPES = {"new_zeros", "new_ones", "new_full", "new_empty", "zeros_like", "ones_like", "full_like", "empty_like"}
CASTS = {"float", "to", "type", "type_as"}
# These hand values to Python, where the trace cannot follow them.
READS = {"item", "tolist", "numpy", "__array__", "__bool__", "__float__", "__int__", "__index__"}


class InFloat64(TorchFunctionMode):
    """Lets a module compute in float64, although it casts to float32 or has constants of that type.

    Like any such mode, it turns off the fused inference path of `nn.MultiheadAttention`.
    """

    def __init__(self, number_type: torch.dtype = torch.float32, tracer: Tracer | None = None) -> None:
        super().__init__()
        # PyTorch computes the norms of 16-bit types in float32.
        self.epsilon = torch.finfo(torch.promote_types(number_type, torch.float32)).eps
        self.tracer = tracer

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(function, "__name__", "")
        if self.tracer and name in READS and self.tracer.is_traced(args[0]):
            raise refusal(self.tracer.layer(), f"reads the values of a tensor in Python, with {name}")

        if name == "rms_norm":
            kwargs = dict(zip(["input", "normalized_shape", "weight", "eps"], args, strict=False)) | (kwargs or {})
            args = ()
            if kwargs.get("eps") is None:
                kwargs["eps"] = self.epsilon

        has_float64 = any(getattr(leaf, "dtype", None) == torch.float64 for leaf in tree_leaves((args, kwargs)))
        if has_float64 and not name.endswith("_"):
            args, kwargs = tree_map_only(Tensor, _without_float32, (args, kwargs))
            if kwargs and kwargs.get("dtype") == torch.float32 and name not in CASTS:
                kwargs = {**kwargs, "dtype": torch.float64}

        if self.tracer and name == "requires_grad_":
            return args[0]

        result = function(*args, **(kwargs or {}))
        if name in CASTS and has_float64 and getattr(result, "dtype", None) == torch.float32:
            return self.tracer.widened(args[0]) if self.tracer else args[0].clone()
        return result


class Tracer(TorchDispatchMode):
    """`tensors` is the state dict without tied names. `layer` describes the layer that is running."""

    def __init__(self, tensors: Mapping[str, Tensor], layer: Callable[[], str], number_type: torch.dtype) -> None:
        super().__init__()
        self.number_type = number_type
        self.layer = layer
        self.builder = Builder({id(tensor): name for name, tensor in tensors.items()})
        self.trained = {id(tensor) for tensor in tensors.values() if tensor.requires_grad}
        self.stored = {storage_of(tensor): name for name, tensor in tensors.items() if tensor.numel()}
        # For each traced tensor: its value or else the operator that made it, and the writes that its memory had then.
        self.values: Any = WeakIdKeyDictionary()
        self.n_writes: collections.Counter[int] = collections.Counter()
        # They stay alive, so that no constant gets their memory.
        self.written: list[Tensor] = []

    def trace(self, forward: Callable[[Tensor], Tensor], images: Tensor) -> Graph:
        self._bind(images, self.builder.add("images", [], images.shape))
        # Gradients are on, so that a region without them shows.
        with torch.inference_mode(), torch.enable_grad(), InFloat64(self.number_type, self), self:
            features = forward(images)
        return pruned(self.builder.graph, self.builder.value(self._operand(features)).number)

    def is_traced(self, x: object) -> bool:
        return isinstance(x, Tensor) and (x in self.values or id(x) in self.trained or storage_of(x) in self.n_writes)

    def widened(self, x: Tensor) -> Tensor:
        copy = x.clone()
        if self.is_traced(copy):
            self._bind(copy, self.builder.unary("float32", self._operand(copy)))
        return copy

    def note_output(self, layer: str, x: Tensor) -> None:
        value = self._operand(x)
        if isinstance(value, Value):
            node = self.builder.graph[value.number]
            node.output_of += (layer,)
            # A further reshape would take its place.
            if node.op == "reshape":
                self.builder.graph[node.inputs[0]].output_of += (layer,)

    def __torch_dispatch__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function.overloadpacket.__name__
        is_in_place = name.endswith("_") and not name.endswith("__")
        changed = self.stored.get(storage_of(args[0]), "") if is_in_place and isinstance(args[0], Tensor) else ""
        if changed and not changed.endswith("num_batches_tracked"):
            raise refusal(self.layer(), f"changes {changed} in its forward pass, with aten.{name}")

        read = args[:1] if name in ("to", "type_as", "expand_as", "view_as") else tree_leaves((args, kwargs))
        if name in OF_SHAPES or not any(self.is_traced(leaf) for leaf in read):
            return function(*args, **kwargs)
        if name.removesuffix("_") not in RULES or "out" in kwargs:
            return self._decompose(function, args, kwargs)

        self.builder.layer = self.layer()
        try:
            arguments = tree_map_only(Tensor, self._operand, _by_name(function, args, kwargs))
            # Before the operator overwrites a constant.
            first = self.builder.value(tree_leaves(arguments)[0])
            result = function(*args, **kwargs)
            call = Call(name.removesuffix("_"), function, arguments, result)
            values = RULES[call.name](self.builder, first, call)
        except NotImplementedError as lack:
            raise refusal(self.layer(), f"uses aten.{name} {lack}, which m2t cannot compute") from None

        if is_in_place and values is not first and call.name not in ("squeeze", "unsqueeze", "transpose", "t"):
            self.n_writes[storage_of(result)] += 1
            self.written.append(result)
        self._bind_results(call, [values] if isinstance(values, Value) else values, args[0])
        return result

    def _decompose(self, function: Any, args: Any, kwargs: Any) -> Any:
        """PyTorch defines many operators by others, such as `einsum`."""
        with self:
            result = function.decompose(*args, **kwargs)
        if result is NotImplemented:
            raise refusal(self.layer(), f"uses aten.{function.overloadpacket.__name__}, which m2t cannot compute")
        return result

    def _bind_results(self, call: Call, values: Sequence[Value], first: object) -> None:
        for number, result in enumerate(tree_leaves(call.result)):
            if number >= len(values):
                self._bind(result, call.name)
                continue

            value = values[number]
            if value.shape != list(result.shape):
                value = self.builder.reshape(value, result.shape)
            if not torch.is_grad_enabled() and result is not first:
                value = self.builder.unary("detach", value)
            self._bind(result, value)

    def _bind(self, x: Tensor, value: Value | str) -> None:
        self.values[x] = (value, self.n_writes[storage_of(x)])

    def _operand(self, x: Tensor) -> Value | Tensor:
        if not self.is_traced(x):
            return x
        if id(x) in self.trained and x not in self.values:
            self._bind(x, self.builder.value(x))

        value, n_writes = self.values.get(x, (None, 0))
        if n_writes != self.n_writes[storage_of(x)]:
            raise refusal(self.layer(), "reads a tensor after a view of it was changed in place")
        if not isinstance(value, Value):
            raise refusal(self.layer(), f"uses the indices of aten.{value}, which m2t cannot compute")
        return value


def _without_float32(x: Tensor) -> Tensor:
    return x.double() if x.dtype == torch.float32 else x


def _by_name(function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    return {
        argument.name: args[position] if position < len(args) else kwargs.get(argument.name, argument.default_value)
        for position, argument in enumerate(function._schema.arguments)
    }
