"""Computes a graph with PyTorch, so that the exporter can compare it with its module."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.nn import functional

from ._graph import Graph

Function = Callable[..., Tensor]

ELEMENTARY = ["exp", "log", "sqrt", "rsqrt", "abs", "neg", "sin", "cos", "erf", "reciprocal"]
OF_TORCH = [*ELEMENTARY, "relu", "sigmoid", "tanh", "detach"]
OF_FUNCTIONAL = ["silu", "hardswish", "hardsigmoid", "mish"]
UNARY: dict[str, Function] = {
    **{name: getattr(torch, name) for name in OF_TORCH},
    **{name: getattr(functional, name) for name in [*OF_FUNCTIONAL, "gelu", "softplus"]},
    "gelu_tanh": lambda x: functional.gelu(x, approximate="tanh"),
    "float32": lambda x: x,
}
BINARY: dict[str, Function] = {
    **{name: getattr(torch, name) for name in ["add", "sub", "mul", "div", "pow", "maximum", "minimum"]},
    "greater": lambda x, y: (x > y).to(x.dtype),
}
OTHERS: dict[str, Function] = {
    "leaky_relu": lambda x, slope: functional.leaky_relu(x, slope),
    "elu": functional.elu,
    "clamp": torch.clamp,
    "hardtanh": lambda x, **bounds: functional.hardtanh(x, bounds["min"], bounds["max"]),
    "power": torch.pow,
    "where": lambda condition, x, y: torch.where(condition != 0, x, y),
    "reshape": torch.reshape,
    "expand": lambda x, shape: x.expand(shape),
    "permute": lambda x, order: x.permute(order),
    "slice": lambda x, dim, start, end, step: x[(slice(None),) * dim + (slice(start, end, step),)],
    "take": lambda x, dim, indices: x.index_select(dim, torch.tensor(indices)),
    "cat": lambda *parts, dim: torch.cat(parts, dim),
    "pad": lambda x, widths: functional.pad(x, [width for pair in reversed(widths) for width in pair]),
    "sum": lambda x, dims: x.sum(dims, keepdim=True),
    "mean": lambda x, dims: x.mean(dims, keepdim=True),
    "max": lambda x, dims: x.amax(dims, keepdim=True),
    "norm": lambda x, dims: torch.linalg.vector_norm(x, 2, dims, keepdim=True),
    "softmax": torch.softmax,
    "conv2d": functional.conv2d,
    "linear": functional.linear,
    "matmul": torch.matmul,
    "attention": functional.scaled_dot_product_attention,
    "layer_norm": lambda x, weight, bias, epsilon: functional.layer_norm(x, weight.shape, weight, bias, epsilon),
    "group_norm": lambda x, weight, bias, groups, epsilon: functional.group_norm(x, groups, weight, bias, epsilon),
    "max_pool": functional.max_pool2d,
    "avg_pool": functional.avg_pool2d,
}


def evaluate(graph: Graph, images: Tensor, tensors: Mapping[str, Tensor], *, is_training: bool) -> Tensor:
    """`tensors` is the module's state dict. Its running statistics stay as they are."""
    values: list[Tensor] = []
    for node in graph:
        inputs = [values[number] for number in node.inputs]
        settings = node.settings or {}

        if node.op == "images":
            value = images
        elif node.op == "tensor":
            value = tensors[settings["name"]] if node.constant is None else node.constant
            if "per_image" in settings:
                value = torch.cat([value] * len(images), settings["per_image"])
        elif node.op == "batch_norm":
            mean, variance = (tensors[f"{settings['name']}.running_{what}"].clone() for what in ("mean", "var"))
            weight, bias = inputs[1:] or (None, None)
            value = functional.batch_norm(inputs[0], mean, variance, weight, bias, is_training, eps=settings["epsilon"])
        elif node.op in ("unary", "binary"):
            value = (UNARY | BINARY)[node.settings](*inputs)
        elif node.op in ("reshape", "expand"):
            value = OTHERS[node.op](*inputs, [side if side > 0 else -side * len(images) for side in node.shape])
        else:
            value = OTHERS[node.op](*inputs, **settings)
        values.append(value)
    return values[-1]
