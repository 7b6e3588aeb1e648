"""The rules for products, norms, pooling and resizing. Importing this file adds them to the table."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from ._builder import Builder, Operand, Value
from ._rules import RULES, Call, require, rule

__all__ = ["RULES"]


@rule("conv1d conv2d")
def _convolution(graph: Builder, x: Value, call: Call) -> Value:
    weight, shape = graph.value(call["weight"]), list(call.result.shape)
    require(len(x.shape) == len(weight.shape), "without a batch")

    padding = call["padding"]
    if isinstance(padding, str):
        reach = [step * (side - 1) for step, side in zip(_pair(call["dilation"]), weight.shape[2:], strict=False)]
        require(padding == "valid" or not any(side % 2 for side in reach), "with uneven padding")
        padding = [side // 2 * (padding == "same") for side in reach]

    settings = {"stride": _pair(call["stride"]), "padding": _pair(padding), "dilation": _pair(call["dilation"])}
    if call.name == "conv1d":
        x, weight, shape = graph.reshape(x, [*x.shape, 1]), graph.reshape(weight, [*weight.shape, 1]), [*shape, 1]
        settings = {key: [pair[0], int(key != "padding")] for key, pair in settings.items()}
    return graph.add("conv2d", [x, weight, call["bias"]], shape, {**settings, "groups": call["groups"]})


@rule("linear")
def _linear(graph: Builder, x: Value, call: Call) -> Value:
    return graph.add("linear", [x, call["weight"], call["bias"]], call.result.shape)


@rule("matmul mm bmm")
def _matmul(graph: Builder, x: Value, call: Call) -> Value:
    y = graph.value(call.at(1))
    x = graph.reshape(x, [1, *x.shape]) if len(x.shape) == 1 else x
    return graph.matmul(x, graph.reshape(y, [*y.shape, 1]) if len(y.shape) == 1 else y)


@rule("scaled_dot_product_attention")
def _attention(graph: Builder, query: Value, call: Call) -> Value:
    require(not (call["dropout_p"] or call["is_causal"] or call["enable_gqa"]), "with dropout, is_causal or enable_gqa")
    mask = call["attn_mask"]
    if isinstance(mask, torch.Tensor) and mask.dtype == torch.bool:
        mask = mask.double().log()

    scale = query.shape[-1] ** -0.5 if call["scale"] is None else call["scale"]
    return graph.add("attention", [query, call["key"], call["value"], mask], call.result.shape, {"scale": scale})


@rule("batch_norm")
def _batch_norm(graph: Builder, x: Value, call: Call) -> Value:
    x = x if len(x.shape) in (2, 4) else graph.reshape(x, [*x.shape[:2], math.prod(x.shape[2:]), 1])
    if not call["training"]:
        inverse = graph.unary("rsqrt", graph.binary("add", call["running_var"], call["eps"]))
        centred = graph.binary("sub", x, _per_channel(graph, call["running_mean"], x))
        return _scaled(graph, graph.binary("mul", centred, _per_channel(graph, inverse, x)), call)

    if call["running_mean"] is None:
        # timm standardises weights in this way. On images, the join of the traces refuses it.
        dims = [0, *range(2, len(x.shape))]
        centred = graph.binary("sub", x, graph.reduce("mean", x, dims))
        return _scaled(graph, _divided_by_rms(graph, centred, dims, call["eps"]), call)

    name = graph.names.get(id(call["running_mean"]), "").removesuffix(".running_mean")
    require(graph.names.get(id(call["running_var"])) == f"{name}.running_var", "with statistics of other names")
    is_new = not any(node.op == "batch_norm" and node.settings["name"] == name for node in graph.graph)
    require(is_new, "a second time with the same statistics")

    settings = {"name": name, "epsilon": call["eps"]}
    affine = [call["weight"], call["bias"]]
    if all(isinstance(each, Value) and graph.graph[each.number].op == "tensor" for each in affine):
        return graph.add("batch_norm", [x, *affine], x.shape, settings)
    return _scaled(graph, graph.add("batch_norm", [x], x.shape, settings), call)


@rule("layer_norm")
def _layer_norm(graph: Builder, x: Value, call: Call) -> Value:
    return graph.add("layer_norm", [x, *_affine(call, call["normalized_shape"])], x.shape, {"epsilon": call["eps"]})


@rule("group_norm instance_norm")
def _group_norm(graph: Builder, x: Value, call: Call) -> Value:
    require(call["running_mean"] is None, "with running statistics")
    settings = {"groups": call["num_groups"] or x.shape[1], "epsilon": call["eps"]}
    return graph.add("group_norm", [x, *_affine(call, x.shape[1:2])], x.shape, settings)


@rule("rms_norm")
def _rms_norm(graph: Builder, x: Value, call: Call) -> Value:
    y = _divided_by_rms(graph, x, range(-len(call["normalized_shape"]), 0), call["eps"])
    return y if call["weight"] is None else graph.binary("mul", y, call["weight"])


@rule("max_pool2d avg_pool2d")
def _pool(graph: Builder, x: Value, call: Call) -> Value:
    is_plain = _pair(call["dilation"] or 1) == [1, 1] and call["divisor_override"] is None
    require(is_plain and len(x.shape) == 4, "with a dilation, a divisor, or no batch")

    settings = {
        "kernel_size": _pair(call["kernel_size"]),
        "stride": _pair(call["stride"] or call["kernel_size"]),
        "padding": _pair(call["padding"]),
        "ceil_mode": call["ceil_mode"],
    }
    if call.name == "avg_pool2d":
        settings["count_include_pad"] = call["count_include_pad"]
    return graph.add(call.name.removesuffix("2d"), [x], call.result.shape, settings)


@rule("adaptive_max_pool2d adaptive_avg_pool1d")
def _global_pool(graph: Builder, x: Value, call: Call) -> Value:
    require(set(call["output_size"]) == {1}, "with another output size than 1")
    return graph.reduce("max", x, [-2, -1]) if "max" in call.name else graph.reduce("mean", x, -1)


@rule(
    "adaptive_avg_pool2d upsample_nearest2d _upsample_nearest_exact2d upsample_bilinear2d _upsample_bilinear2d_aa "
    "upsample_bicubic2d _upsample_bicubic2d_aa"
)
def _resize(graph: Builder, x: Value, call: Call) -> Value:
    """These are linear in each direction. As products with matrices, they have deterministic gradients on GPUs too."""
    if call.name == "adaptive_avg_pool2d" and set(call.result.shape[-2:]) == {1}:
        return graph.reduce("mean", x, [-2, -1])

    height, width = x.shape[-2:]
    others = list(call.arguments.values())[1:]
    rows = torch.eye(height, dtype=torch.float64).view(1, height, height, 1).repeat(1, 1, 1, width)
    columns = torch.eye(width, dtype=torch.float64).view(1, width, 1, width).repeat(1, 1, height, 1)

    across = graph.matmul(x, call.function(columns, *others)[0, :, 0, :])
    return graph.matmul(call.function(rows, *others)[0, :, :, 0].T, across)


def _pair(sides: Sequence[int] | int) -> list[int]:
    return [sides, sides] if isinstance(sides, int) else [sides[0], sides[-1]]


def _affine(call: Call, shape: Sequence[int]) -> list[Operand]:
    weight = torch.ones(list(shape)) if call["weight"] is None else call["weight"]
    return [weight, torch.zeros(list(shape)) if call["bias"] is None else call["bias"]]


def _per_channel(graph: Builder, vector: Operand, like: Value) -> Value:
    return graph.reshape(vector, like.shape[1:2] + [1] * (len(like.shape) - 2))


def _scaled(graph: Builder, x: Value, call: Call) -> Value:
    for function, vector in (("mul", call["weight"]), ("add", call["bias"])):
        if vector is not None:
            x = graph.binary(function, x, _per_channel(graph, vector, x))
    return x


def _divided_by_rms(graph: Builder, x: Value, dims: Sequence[int], epsilon: float) -> Value:
    square = graph.reduce("mean", graph.add("power", [x], x.shape, {"exponent": 2.0}), dims)
    return graph.binary("mul", x, graph.unary("rsqrt", graph.binary("add", square, epsilon)))
