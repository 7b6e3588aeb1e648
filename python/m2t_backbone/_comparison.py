"""Traces a module at one image size, and compares the graph with it on other images, weights and batch sizes."""

from __future__ import annotations

import torch
from torch import Tensor

from ._evaluation import evaluate
from ._graph import Graph, UnsupportedModule, for_any_batch, refusal
from ._module import WorkingCopy

# Of a result in float64, as a share of its norm.
TOLERANCE = 1e-8
# The trace of a large batch has about so many pixels, within these numbers of images.
LARGE_PIXELS = 200_000
LARGE_IMAGES = (5, 130)
UNSEEN = "m2t cannot follow a custom autograd function, a backward hook, or a value that the module keeps between calls"


def noise(n_images: int, pixels: int) -> Tensor:
    return torch.randn(n_images, 3, pixels, pixels, dtype=torch.float64)


def traced(copy: WorkingCopy, pixels: int, n_images: int = 3) -> Graph:
    return for_any_batch(copy.trace(noise(2, pixels)), copy.trace(noise(n_images, pixels)), (2, n_images))


def compare_evaluation(copy: WorkingCopy, graph: Graph, pixels: int) -> None:
    """An image must have the same features alone and in a batch."""
    images = noise(1, pixels)
    with torch.no_grad():
        # Some modules squeeze away a batch of one.
        expected = copy.run(torch.cat([images, noise(1, pixels)]), is_training=False)[:-1]
        found = evaluate(graph, images, copy.tensors, is_training=False)

    if found.shape != expected.shape or not _is_close(found, expected, expected.norm()):
        raise _other_evaluation(copy, graph, pixels)


def compare_training(copy: WorkingCopy, graph: Graph, pixels: int) -> None:
    traced(copy, pixels, min(max(LARGE_PIXELS // pixels**2, LARGE_IMAGES[0]), LARGE_IMAGES[1]))

    copy.perturb()
    images = noise(4, pixels)
    expected = copy.run(images, is_training=True)
    found = evaluate(graph, images, copy.tensors, is_training=True)
    if not _is_close(found, expected, expected.norm()):
        raise UnsupportedModule(f"the graph gives other features than the module at {pixels} pixels; {UNSEEN}")

    trained = copy.trained()
    direction = torch.randn_like(expected)
    theirs, ours = (_gradients(features, direction, list(trained.values())) for features in (expected, found))

    # A gradient that is 0 in theory, such as that of a bias before a norm, consists of rounding errors.
    floor = 1e-4 * torch.stack([gradient.norm() for gradient in theirs]).max()
    for name, own, other in reversed(list(zip(trained, ours, theirs, strict=True))):
        if not _is_close(own, other, other.norm() + floor):
            raise UnsupportedModule(f"the graph gives {name} another gradient than the module does; {UNSEEN}")


def _gradients(features: Tensor, direction: Tensor, parameters: list[Tensor]) -> tuple[Tensor, ...]:
    if not features.requires_grad:
        return tuple(torch.zeros_like(parameter) for parameter in parameters)
    return torch.autograd.grad(features, parameters, direction, materialize_grads=True)


def _is_close(found: Tensor, expected: Tensor, size: Tensor) -> bool:
    if not expected.isfinite().all():
        raise UnsupportedModule("the module's features or gradients are not finite; let it take normalised images")
    return bool((found - expected).norm() <= TOLERANCE * size)


def _other_evaluation(copy: WorkingCopy, graph: Graph, pixels: int) -> UnsupportedModule:
    """Names the first layer whose operators differ between the modes, other than a BatchNorm."""
    other = copy.trace(noise(2, pixels), is_training=False)
    norms = {node.layer for node in graph if node.op == "batch_norm"}
    for layer in dict.fromkeys(node.layer for node in [*graph, *other] if node.layer not in norms):
        if [node.op for node in graph if node.layer == layer] != [node.op for node in other if node.layer == layer]:
            return refusal(layer, "computes another function in training than in evaluation")

    return UnsupportedModule(
        f"in evaluation mode, the graph gives other features than the module at {pixels} pixels; "
        "let them depend neither on the mode, nor on earlier calls, nor on the other images of a batch"
    )
