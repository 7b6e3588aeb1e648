"""A working copy of the user's module: in float64, without random layers, and with features [N, D] as its output."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ._graph import Graph, UnsupportedModule, refusal
from ._tracer import InFloat64, Tracer

Features = Callable[[Any, Tensor], Any]

# Their `pooler_output` comes from a layer that the published weights lack, and that is then random.
WITHOUT_POOLER = ("vit", "deit")


class WorkingCopy:
    def __init__(self, module: nn.Module, features: Features | None) -> None:
        self.module = copy.deepcopy(module).to("cpu", torch.float64)
        self.features = features or _usual_features
        self.warnings: list[str] = []

        # A layer that the user keeps in evaluation mode stays in it.
        if not module.training:
            self.module.train()
        self.modes = {layer: layer.training for layer in self.module.modules()}
        if not any(parameter.requires_grad for parameter in self.module.parameters()):
            self.module.requires_grad_()
            self.warnings.append("all parameters of the module are frozen, so m2t treats them as trainable")

        self.tensors: dict[str, Tensor] = {}
        self.tied: dict[str, str] = {}
        self._name_tensors()

        self.names = {layer: name for name, layer in self.module.named_modules()}
        self.running = [self.module]
        self.random_layers: set[nn.Module] = set()
        self.random_state = torch.get_rng_state()
        for layer in self.names:
            layer.register_forward_pre_hook(self._enter, prepend=True)
            layer.register_forward_hook(self._leave, always_call=True)

    def trained(self) -> dict[str, Tensor]:
        return {name: tensor for name, tensor in self.tensors.items() if tensor.requires_grad}

    def run(self, images: Tensor, *, is_training: bool) -> Tensor:
        with InFloat64():
            return self._forward(images.clone(), is_training=is_training)

    def trace(self, images: Tensor, *, is_training: bool = True) -> Graph:
        tracer = Tracer(self.tensors, lambda: self._described(self.running[-1]))
        return tracer.trace(functools.partial(self._forward, is_training=is_training), images)

    def prepare(self, images: Tensor) -> None:
        """Turns off the random layers, and freezes the parameters that get no gradient."""
        turned_off: set[nn.Module] = set()
        features = self.run(images, is_training=True)
        while self.random_layers:
            for layer in self.random_layers:
                if not self.modes[layer]:
                    raise refusal(self._described(layer), "draws random numbers in evaluation mode")
                self.modes[layer] = False
            turned_off |= self.random_layers
            features = self.run(images, is_training=True)

        if turned_off:
            kinds = ", ".join(sorted({type(layer).__name__ for layer in turned_off}))
            self.warnings.append(f"m2t trains without dropout and drop path, so it turns them off in: {kinds}")
        if not features.requires_grad:
            raise UnsupportedModule("no parameter of the module gets a gradient; remove its no_grad() or detach()")

        trained = list(self.trained().values())
        gradients = torch.autograd.grad(features.sum(), trained, allow_unused=True)
        for parameter, gradient in zip(trained, gradients, strict=True):
            parameter.requires_grad_(gradient is not None and parameter.numel() > 0)
        self.perturb()

    def perturb(self) -> None:
        """No weight of zero may hide a branch from the comparison, and no constant may pass for a parameter."""
        with torch.no_grad():
            for parameter in self.trained().values():
                spread = 0.05 if parameter.dim() <= 1 else parameter.abs().mean().clamp_min(0.01) / 10
                parameter += spread * torch.rand_like(parameter) - (spread / 2 if parameter.dim() > 1 else 0)

    def _name_tensors(self) -> None:
        first_names: dict[int, str] = {}
        for name, tensor in self.module.state_dict(keep_vars=True).items():
            if not isinstance(tensor, Tensor):
                raise UnsupportedModule(f"the entry {name} of the state dict is no tensor; remove it")
            if first_names.setdefault(id(tensor), name) == name:
                self.tensors[name] = tensor
            else:
                self.tied[name] = first_names[id(tensor)]

        for name, parameter in self.module.named_parameters():
            if parameter.requires_grad and id(parameter) not in first_names:
                raise UnsupportedModule(f"the parameter {name} is not in the state dict; remove the hook that hides it")

    def _forward(self, images: Tensor, *, is_training: bool) -> Tensor:
        # Some layers clear their caches in `train`.
        self.module.train()
        for layer, mode in self.modes.items():
            layer.training = mode and is_training

        self.random_layers = set()
        self.random_state = torch.get_rng_state()
        output = main_output(self.features(self.module, images), self.module)
        self._note_random_numbers()
        return _pooled(output, len(images))

    def _enter(self, layer: nn.Module, _: object) -> None:
        self._note_random_numbers()
        self.running.append(layer)

    def _leave(self, *_: object) -> None:
        self._note_random_numbers()
        self.running.pop()

    def _note_random_numbers(self) -> None:
        if torch.is_inference_mode_enabled():
            return

        before, self.random_state = self.random_state, torch.get_rng_state()
        if not torch.equal(before, self.random_state):
            self.random_layers.add(self.running[-1])

    def _described(self, layer: nn.Module) -> str:
        return f"{self.names[layer] or 'the module'} ({type(layer).__name__})"


def main_output(output: Any, module: nn.Module | None) -> Any:
    """Returns the features among the outputs of a model of transformers, and any other output as it is."""
    has_pooler = getattr(getattr(module, "config", None), "model_type", None) not in WITHOUT_POOLER
    if getattr(output, "image_embeds", None) is not None:
        return output.image_embeds
    if has_pooler and getattr(output, "pooler_output", None) is not None:
        return output.pooler_output
    if getattr(output, "last_hidden_state", None) is not None:
        return output.last_hidden_state[:, 0] if output.last_hidden_state.ndim == 3 else output.last_hidden_state
    return output


def _usual_features(module: Any, images: Tensor) -> Any:
    if type(module).forward.__module__.startswith("timm.") and getattr(module, "num_classes", 0) > 0:
        return module.forward_head(module.forward_features(images), pre_logits=True)
    return module(images)


def _pooled(output: object, n_images: int) -> Tensor:
    if isinstance(output, Tensor) and output.dim() == 4 and output.shape[2] == output.shape[3]:
        output = output.mean((2, 3))
    if isinstance(output, Tensor) and output.dim() == 2 and len(output) == n_images:
        return output

    found = f"the shape {list(output.shape)}" if isinstance(output, Tensor) else f"a {type(output).__name__}"
    raise UnsupportedModule(
        f"the module returns {found} for {n_images} images; let it return [N, D] or [N, D, H, W], "
        "or save it with features=lambda module, images: ..."
    )
