"""Runs the user's own module, and leaves it as it was.

A deep copy would not do: its closures and hooks would still call the layers of the original.
"""

from __future__ import annotations

import contextlib
import copy
import sys
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils import checkpoint


@contextlib.contextmanager
def borrowed(module: nn.Module) -> Iterator[None]:
    """Lets the module compute eagerly on one device. Afterwards, its layers get back their attributes and values."""
    with contextlib.ExitStack() as stack:
        attributes = [value for layer in module.modules() for value in vars(layer).values()]
        for value in [*map(vars, module.modules()), *attributes, *module.parameters(), *module.buffers()]:
            if isinstance(value, Tensor) and value.is_leaf and value.layout == torch.strided:
                stack.callback(_restore_tensor, value, value.data, value.data.to("cpu", copy=True), value.requires_grad)
            elif type(value).__module__ in ("builtins", "collections") and isinstance(value, dict | list | set):
                stack.callback(_restore_container, value, copy.copy(value))

        for layer in module.modules():
            # It would scatter the batch over GPUs, or wait for other processes.
            if "device_ids" in vars(layer) and isinstance(getattr(layer, "module", None), nn.Module):
                layer.forward = layer.module.__call__

        if "torch._dynamo" in sys.modules and hasattr(torch.compiler, "set_stance"):
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        stack.enter_context(_without_activation_checkpoints())
        yield


@contextlib.contextmanager
def intercepted(layer: nn.Module, replacement: Callable[..., Any]) -> Iterator[None]:
    """Calls `replacement(forward, *arguments)` for the layer. Unlike a hook, it also sees `layer.forward(x)`."""
    forward = layer.forward
    has_own = "forward" in vars(layer)
    vars(layer)["forward"] = lambda *args, **kwargs: replacement(forward, *args, **kwargs)
    try:
        yield
    finally:
        del vars(layer)["forward"]
        if has_own:
            vars(layer)["forward"] = forward


def set_evaluation_mode(module: nn.Module) -> None:
    """Unlike `eval`, it runs none of the module's code, which might merge weights."""
    for layer in module.modules():
        layer.training = False


def as_input(images: Tensor, module: nn.Module) -> Tensor:
    """Returns a copy with the device and the number type of the module's first weight."""
    weights = [weight for weight in module.parameters() if weight.is_floating_point()]
    return images.to(weights[0], copy=True)


def autograd_leaves(result: Tensor) -> dict[int, Tensor]:
    """Returns the tensors that a backward pass would reach, by their ids."""
    seen = {None}
    waiting = [result.grad_fn]
    leaves = {}
    while waiting:
        node = waiting.pop()
        if node in seen:
            continue

        seen.add(node)
        waiting += [following for following, _ in node.next_functions]
        if hasattr(node, "variable") and node.variable.numel():
            leaves[id(node.variable)] = node.variable
    return leaves


def _restore_tensor(tensor: Tensor, memory: Tensor, values: Tensor, requires_grad: bool) -> None:
    with torch.inference_mode(tensor.is_inference()):
        if not torch.equal(memory.cpu(), values):
            memory.copy_(values)
        if tensor.data_ptr() != memory.data_ptr():
            tensor.data = memory
        tensor.requires_grad_(requires_grad)


def _restore_container(container: Any, content: Any) -> None:
    container.clear()
    if isinstance(container, list):
        container.extend(content)
    else:
        container.update(content)


@contextlib.contextmanager
def _without_activation_checkpoints() -> Iterator[None]:
    """They only save memory. Models import `checkpoint` by name, so its two implementations are replaced instead."""

    def around_nothing(*_: object, **__: object) -> Iterator[None]:
        yield

    # Newer releases of torch call a second function, whose name ends in `_impl`.
    names = [name for name in vars(checkpoint) if name.startswith("_checkpoint_without_reentrant_generator")]
    with contextlib.ExitStack() as stack:
        stack.enter_context(
            mock.patch.object(checkpoint.CheckpointFunction, "apply", lambda function, _, *args: function(*args))
        )
        for name in names:
            stack.enter_context(mock.patch.object(checkpoint, name, around_nothing))
        yield
