"""The table of the ATen operators that a module may use, and the rules for those that only move or combine elements.

A rule expresses an operator by those of the backbone file. It raises NotImplementedError for settings that it lacks.
The tracer reshapes what it returns to the operator's real result.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn import functional

from ._builder import Builder, Value
from ._evaluation import OF_FUNCTIONAL, OF_TORCH


@dataclass
class Call:
    """`arguments` has all of the operator's by name, with a `Value` for each traced tensor."""

    name: str
    function: Callable[..., Any]
    arguments: dict[str, Any]
    result: Any

    def __getitem__(self, name: str) -> Any:
        return self.arguments.get(name)

    def at(self, position: int) -> Any:
        return list(self.arguments.values())[position]


Rule = Callable[[Builder, Value, Call], Value | Sequence[Value]]
# By the operator's name, without its overload and without the underscore of an operator in place. A rule gets the first
# argument, or the first tensor of a list.
RULES: dict[str, Rule] = {}


def rule(names: str) -> Callable[[Rule], Rule]:
    def register(function: Rule) -> Rule:
        RULES.update(dict.fromkeys(names.split(), function))
        return function

    return register


def require(condition: object, otherwise: str) -> None:
    if not condition:
        raise NotImplementedError(otherwise)


@rule("alias clone contiguous to _to_copy type_as resolve_conj resolve_neg")
def _same(_: Builder, x: Value, call: Call) -> Value:
    require(call.result.dtype in (torch.float64, torch.float32), f"to {call.result.dtype}")
    return x


@rule("dropout feature_dropout alpha_dropout feature_alpha_dropout")
def _dropout(_: Builder, x: Value, call: Call) -> Value:
    require(not call["train"] or call["p"] == 0, "in evaluation mode")
    return x


@rule(" ".join(OF_TORCH + OF_FUNCTIONAL))
def _unary(graph: Builder, x: Value, call: Call) -> Value:
    return graph.unary(call.name, x)


@rule("gelu")
def _gelu(graph: Builder, x: Value, call: Call) -> Value:
    return graph.unary("gelu_tanh" if call["approximate"] == "tanh" else "gelu", x)


@rule("softplus")
def _softplus(graph: Builder, x: Value, call: Call) -> Value:
    require((call["beta"], call["threshold"]) == (1, 20), "with another beta or threshold")
    return graph.unary("softplus", x)


@rule("elu")
def _elu(graph: Builder, x: Value, call: Call) -> Value:
    require(call["alpha"] == call["scale"] == call["input_scale"] == 1, "with another alpha")
    return graph.add("elu", [x], x.shape)


@rule("leaky_relu")
def _leaky_relu(graph: Builder, x: Value, call: Call) -> Value:
    return graph.add("leaky_relu", [x], x.shape, {"slope": float(call["negative_slope"])})


@rule("prelu")
def _prelu(graph: Builder, x: Value, call: Call) -> Value:
    slopes = graph.reshape(call["weight"], [math.prod(call["weight"].shape)] + [1] * (len(x.shape) - 2))
    return graph.add("where", [graph.binary("greater", x, 0), x, graph.binary("mul", x, slopes)], x.shape)


@rule("hardtanh relu6")
def _hardtanh(graph: Builder, x: Value, call: Call) -> Value:
    low, high = (0, 6) if call.name == "relu6" else (call["min_val"], call["max_val"])
    return graph.add("hardtanh", [x], x.shape, {"min": float(low), "max": float(high)})


@rule("clamp clip clamp_min clamp_max")
def _clamp(graph: Builder, x: Value, call: Call) -> Value:
    bounds = {key: call[key] for key in ("min", "max") if call[key] is not None}
    require(not any(isinstance(bound, Value) or getattr(bound, "ndim", 0) for bound in bounds.values()), "with tensors")
    return graph.add("clamp", [x], x.shape, {key: float(to) for key, to in bounds.items() if math.isfinite(to)})


@rule("add sub rsub mul div true_divide maximum minimum")
def _binary(graph: Builder, x: Value, call: Call) -> Value:
    require(call["rounding_mode"] is None, "with a rounding mode")
    first, second = (call["other"], x) if call.name == "rsub" else (x, call["other"])
    if call["alpha"] not in (None, 1):
        second = graph.binary("mul", second, call["alpha"])
    return graph.binary({"rsub": "sub", "true_divide": "div"}.get(call.name, call.name), first, second)


@rule("addcmul")
def _addcmul(graph: Builder, x: Value, call: Call) -> Value:
    product = graph.binary("mul", call["tensor1"], call["tensor2"])
    return graph.binary("add", x, product if call["value"] == 1 else graph.binary("mul", product, call["value"]))


@rule("pow square")
def _power(graph: Builder, x: Value, call: Call) -> Value:
    exponent = 2 if call.name == "square" else call["exponent"]
    if isinstance(exponent, int | float):
        return graph.add("power", [x], x.shape, {"exponent": float(exponent)})
    return graph.binary("pow", x, exponent)


@rule("gt lt ge le")
def _compare(graph: Builder, x: Value, call: Call) -> Value:
    first, second = (x, call["other"]) if call.name in ("gt", "le") else (call["other"], x)
    greater = graph.binary("greater", first, second)
    return greater if call.name in ("gt", "lt") else graph.binary("sub", 1, greater)


@rule("where masked_fill")
def _where(graph: Builder, x: Value, call: Call) -> Value:
    require(len(call.arguments) == 3, "to find indices")
    operands = [x, call["self"], call["other"]] if call.name == "where" else [call["mask"], call["value"], x]
    return graph.add("where", operands, call.result.shape)


@rule("view _unsafe_view view_as reshape reshape_as flatten unflatten squeeze unsqueeze")
def _reshape(graph: Builder, x: Value, call: Call) -> Value:
    require(call["dtype"] is None, "with another type")
    return graph.reshape(x, call.result.shape)


@rule("expand expand_as broadcast_to")
def _expand(graph: Builder, x: Value, call: Call) -> Value:
    return graph.expand(x, call.result.shape)


@rule("repeat")
def _repeat(graph: Builder, x: Value, call: Call) -> Value:
    sides = [1] * (len(call["repeats"]) - len(x.shape)) + x.shape
    pairs = list(zip(call["repeats"], sides, strict=True))
    spread = graph.reshape(x, [length for side in sides for length in (1, side)])
    return graph.expand(spread, [length for pair in pairs for length in pair])


@rule("permute transpose swapaxes swapdims movedim moveaxis t numpy_T mT")
def _permute(graph: Builder, x: Value, call: Call) -> Value:
    # Each side of this empty tensor has its number as its length.
    marked = torch.empty(list(range(len(x.shape))))
    return graph.permute(x, call.function(marked, *list(call.arguments.values())[1:]).shape)


@rule("slice")
def _slice(graph: Builder, x: Value, call: Call) -> Value:
    return graph.slice(x, call["dim"], slice(call["start"], call["end"], call["step"]))


@rule("select narrow")
def _narrow(graph: Builder, x: Value, call: Call) -> Value:
    start = call.at(2) % x.shape[call["dim"]]
    return graph.slice(x, call["dim"], slice(start, start + (1 if call.name == "select" else call["length"])))


@rule("split split_with_sizes chunk tensor_split unbind")
def _split(graph: Builder, x: Value, call: Call) -> list[Value]:
    lengths = [1 if call.name == "unbind" else part.shape[call["dim"]] for part in call.result]
    ends = itertools.accumulate(lengths, initial=0)
    return [graph.slice(x, call["dim"], slice(*pair)) for pair in itertools.pairwise(ends)]


@rule("cat concat concatenate")
def _cat(graph: Builder, _: Value, call: Call) -> Value:
    return graph.cat(call["tensors"], call["dim"])


@rule("stack")
def _stack(graph: Builder, _: Value, call: Call) -> Value:
    shape = call.result.narrow(call["dim"], 0, 1).shape
    return graph.cat([graph.reshape(part, shape) for part in call["tensors"]], call["dim"])


@rule("roll")
def _roll(graph: Builder, x: Value, call: Call) -> Value:
    require(call["dims"], "without dims")
    for shift, dim in zip(call["shifts"], call["dims"], strict=True):
        cut = -shift % x.shape[dim]
        x = graph.cat([graph.slice(x, dim, slice(cut, None)), graph.slice(x, dim, slice(cut))], dim)
    return x


@rule("flip")
def _flip(graph: Builder, x: Value, call: Call) -> Value:
    for dim in call["dims"]:
        x = graph.take(x, dim, range(x.shape[dim])[::-1])
    return x


@rule("index index_select embedding")
def _index(graph: Builder, x: Value, call: Call) -> Value:
    if call.name == "index":
        given = [(dim, indices) for dim, indices in enumerate(call["indices"]) if indices is not None]
    else:
        given = [(0, call["indices"]) if call.name == "embedding" else (call["dim"], call["index"])]

    require(len(given) == 1, "with several tensors of indices")
    dim, indices = given[0]
    require(isinstance(indices, torch.Tensor) and indices.dtype != torch.bool, "with a mask or computed indices")
    return graph.take(x, dim, indices.flatten().tolist())


@rule("pixel_unshuffle")
def _pixel_unshuffle(graph: Builder, x: Value, call: Call) -> Value:
    require(len(x.shape) == 4, "on other than four dimensions")
    (height, width), factor = call.result.shape[2:], call["downscale_factor"]
    return graph.permute(graph.reshape(x, [*x.shape[:2], height, factor, width, factor]), [0, 1, 3, 5, 2, 4])


@rule("pad constant_pad_nd")
def _pad(graph: Builder, x: Value, call: Call) -> Value:
    flat = call["pad"]
    require(min(flat) >= 0, "with a negative width")
    pairs = [list(flat[first : first + 2]) for first in range(0, len(flat), 2)]
    if not any(flat):
        return x

    if call["mode"] not in (None, "constant"):
        for number, pair in enumerate(pairs):
            places = torch.arange(x.shape[-1 - number], dtype=torch.float64).view(1, -1)
            x = graph.take(x, -1 - number, functional.pad(places, pair, call["mode"])[0].long().tolist())
        return x

    widths = [[0, 0]] * (len(x.shape) - len(pairs)) + pairs[::-1]
    padded = graph.add("pad", [x], call.result.shape, {"widths": widths})
    if not call["value"]:
        return padded
    inside = torch.zeros([side if any(pair) else 1 for side, pair in zip(x.shape, widths, strict=True)])
    return graph.binary("add", padded, functional.pad(inside.double(), flat, value=call["value"]))


@rule("sum mean amax max")
def _reduce(graph: Builder, x: Value, call: Call) -> Value:
    if call["other"] is not None:
        return graph.binary("maximum", x, call["other"])
    return graph.reduce(call.name.removeprefix("a"), x, call["dim"])


@rule("linalg_vector_norm norm")
def _norm(graph: Builder, x: Value, call: Call) -> Value:
    require(call.at(1) in (2, None), "with another order than 2")
    return graph.reduce("norm", x, call["dim"])


@rule("var std var_mean std_mean")
def _variance(graph: Builder, x: Value, call: Call) -> list[Value]:
    mean = graph.reduce("mean", x, call["dim"])
    correction = int(call["unbiased"] is not False) if call["correction"] is None else call["correction"]
    n_free = math.prod(x.shape) // math.prod(mean.shape) - correction

    spread = graph.binary("div", graph.reduce("norm", graph.binary("sub", x, mean), call["dim"]), math.sqrt(n_free))
    return [graph.binary("mul", spread, spread) if call.name.startswith("var") else spread, mean]


@rule("softmax _softmax")
def _softmax(graph: Builder, x: Value, call: Call) -> Value:
    return graph.add("softmax", [x], x.shape, {"dim": call["dim"] % len(x.shape)})
