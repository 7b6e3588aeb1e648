"""Compares a graph with the user's own module: with its own tensors, in its own number type, on its own device.

The comparison in float64 is far more precise, but it cannot see what the working copy itself has changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor, nn

from ._comparison import noise
from ._evaluation import evaluate
from ._graph import Graph, UnsupportedModule
from ._memory import identity, require_apart
from ._module import WorkingCopy
from ._original import as_input, autograd_leaves, set_evaluation_mode

# Shares of the features' norm. The second is for 16 bits, and for GPUs, which may use TF32.
TOLERANCE = 1e-4
COARSE_TOLERANCE = 0.05
# A sensitive network may differ by this multiple of the graph's own rounding error.
ROUNDING_MARGIN = 10


def compare_with_original(copy: WorkingCopy, graph: Graph, pixels: int) -> None:
    """Call it when the module has its own tensors back, and is borrowed again."""
    module = copy.module
    tensors = dict(module.named_buffers()) | module.state_dict(keep_vars=True)
    norms = [node.settings["name"] for node in graph if node.op == "batch_norm"]
    require_apart(tensors, {*copy.trained(), *(f"{norm}.running_{what}" for norm in norms for what in ("mean", "var"))})

    # An epsilon shows only on small values.
    images = as_input(noise(2, pixels) * torch.tensor([1, 1e-3]).view(2, 1, 1, 1), module)
    set_evaluation_mode(module)
    with torch.no_grad():
        expected = copy.features(module, images.clone())
    is_coarse = copy.uses_autocast or images.element_size() < 4 or images.device.type != "cpu"
    if not gives_features(graph, module, images, expected, COARSE_TOLERANCE if is_coarse else TOLERANCE):
        raise UnsupportedModule(
            f"the module gives other features in {images.dtype} than its graph in float64; let it depend neither on "
            "the number type, as through torch.finfo, nor on calls of train() or eval()"
        )

    _compare_trained(copy, tensors, images)


@torch.no_grad()
def gives_features(graph: Graph, module: nn.Module, images: Tensor, expected: Tensor, tolerance: float) -> bool:
    """Whether the graph, with the module's weights, gives the `expected` features in evaluation mode."""
    exact = _evaluate_in(torch.float64, graph, module, images)
    if exact.shape != expected.shape:
        return False

    errors = (exact - expected.cpu()).norm(dim=1)
    allowed = tolerance * exact.norm(dim=1)
    if (errors > allowed).any():
        allowed += ROUNDING_MARGIN * (exact - _evaluate_in(images.dtype, graph, module, images)).norm(dim=1)
    return bool((errors <= allowed).all())


def _evaluate_in(number_type: torch.dtype, graph: Graph, module: nn.Module, images: Tensor) -> Tensor:
    tensors = {name: tensor.to("cpu", number_type) for name, tensor in module.state_dict().items()}
    graph = [node if node.constant is None else replace(node, constant=node.constant.to(number_type)) for node in graph]
    return evaluate(graph, images.to("cpu", number_type), tensors, is_training=False)


def _compare_trained(copy: WorkingCopy, tensors: Mapping[str, Tensor], images: Tensor) -> None:
    """The graph must train exactly the tensors to which PyTorch would give a gradient."""
    if not any(parameter.requires_grad for parameter in copy.module.parameters()):
        copy.module.requires_grad_()
    # Some layers clear their caches in `train`.
    copy.module.train()
    for layer, mode in copy.modes.items():
        layer.training = mode

    names = {identity(tensor): name for name, tensor in reversed(list(tensors.items()))}
    reached = set()
    leaves, again = (autograd_leaves(copy.features(copy.module, images.clone())) for _ in range(2))
    # Hooks for activation checkpointing turn activations into leaves, but into new ones in each pass.
    for leaf in (leaves[key] for key in leaves if key in again):
        if identity(leaf) not in names:
            raise UnsupportedModule(
                f"a tensor of the shape {list(leaf.shape)} needs a gradient, but is not in the module's state dict; "
                "register it or its layer, for example in an nn.ModuleList, or freeze it"
            )
        _require_plain_gradient(names[identity(leaf)], leaf)
        reached.add(identity(leaf))

    for key in reached ^ {identity(tensors[name]) for name in copy.trained()}:
        raise UnsupportedModule(
            f"{names[key]} gets a gradient in only one of the module and its graph; "
            "let the module compute everything from its parameters in each forward pass"
        )


def _require_plain_gradient(name: str, parameter: Tensor) -> None:
    """A hook that only watches the gradient does no harm."""
    is_changed = bool(parameter._post_accumulate_grad_hooks)
    if parameter._backward_hooks:
        # It is large, so that clipping shows.
        given = 1e3 * torch.randn(parameter.shape).to(parameter)
        (received,) = torch.autograd.grad(parameter.clone(), parameter, given.clone())
        is_changed |= not torch.equal(given, received)

    if is_changed:
        raise UnsupportedModule(f"{name} has a gradient hook, which m2t cannot run; remove it, or freeze the parameter")
