"""Finds the trained parameters on which the features do not depend yet, such as LoRA's first matrices.

A script draws those anew each time. A run ignores them when it compares a module with the one that it began with.
"""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import nn

from ._comparison import noise
from ._evaluation import evaluate
from ._graph import Graph


def inert_parameters(module: nn.Module, trained: Collection[str], graph: Graph, pixels: int) -> list[str]:
    """Returns the names of those whose gradient is exactly zero at the module's own weights."""
    tensors = {name: tensor.to("cpu", torch.float64, copy=True) for name, tensor in module.state_dict().items()}
    # Only a weight of zero hides another one from every image.
    if all(tensors[name].any() for name in tensors if name in trained):
        return []

    leaves = [tensors[name].requires_grad_() for name in trained]
    features = evaluate(graph, noise(2, pixels), tensors, is_training=False)
    gradients = torch.autograd.grad(features, leaves, torch.randn_like(features), materialize_grads=True)
    return [name for name, gradient in zip(trained, gradients, strict=True) if not gradient.any()]
