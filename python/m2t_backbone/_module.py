"""Makes a borrowed module traceable: with copies of its tensors in float64, and without random layers."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from ._graph import Graph, UnsupportedModule, refusal
from ._memory import identity, storage_of
from ._original import as_input, autograd_leaves, intercepted
from ._readout import Features, coarsest_map
from ._tracer import InFloat64, Tracer


class WorkingCopy:
    """Changes `module`, so it may compute only within `borrowed`. Its traces mark the outputs of `map_layers`."""

    def __init__(self, module: nn.Module, features: Features, map_layers: Sequence[str] = ()) -> None:
        self.module = module
        self.features = features
        self.map_layers = map_layers
        self.warnings: list[str] = []
        self.number_type = as_input(torch.zeros(0), module).dtype
        self.uses_autocast = False

        self.names = {layer: name for name, layer in module.named_modules()}
        self.running = [module]
        self.copies = Copies(module, self._running_layer)
        if not any(parameter.requires_grad for parameter in module.parameters()):
            module.requires_grad_()
            self.warnings.append("all parameters of the module are frozen, so m2t treats them as trainable")
        self.modes = self._training_modes()

        self.tensors: dict[str, Tensor] = {}
        self.tied: dict[str, str] = {}
        self._name_tensors()
        self.frozen = {name for name, tensor in self.tensors.items() if not tensor.requires_grad}

        self.random_layers: set[nn.Module] = set()
        self.random_state = torch.get_rng_state()
        for layer in self.names:
            layer.register_forward_pre_hook(self._enter, prepend=True)
            layer.register_forward_hook(self._leave, always_call=True)

    def trained(self) -> dict[str, Tensor]:
        return {name: tensor for name, tensor in self.tensors.items() if tensor.requires_grad}

    def run(self, images: Tensor, *, is_training: bool) -> Tensor:
        with InFloat64(self.number_type):
            return self._forward(images.clone(), is_training=is_training)

    def trace(self, images: Tensor, *, is_training: bool = True) -> Graph:
        tracer = Tracer(self.tensors, self._running_layer, self.number_type)
        called = set()

        def watch(name: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if name in called:
                raise UnsupportedModule(f"feature_map names {name!r}, which runs more than once; name another layer")
            called.add(name)

            output = forward(*args, **kwargs)
            if tensors := [leaf for leaf in tree_leaves(coarsest_map(output)) if isinstance(leaf, Tensor)]:
                tracer.note_output(name, tensors[0])
            return output

        with contextlib.ExitStack() as stack:
            for name in dict.fromkeys(self.map_layers):
                stack.enter_context(intercepted(self.module.get_submodule(name), functools.partial(watch, name)))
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
            raise UnsupportedModule("the features reach no trainable parameter; unfreeze some, or remove no_grad()")
        for leaf in autograd_leaves(features).values():
            if name := self.copies.trainable.get(storage_of(leaf)):
                raise UnsupportedModule(f"the module keeps a result of {name}; compute it in each forward pass")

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

    def count_untrained(self, graph: Graph) -> dict[str, int]:
        """Counts the parameters that take part in the features without being trained, and those that take no part."""
        in_graph = {node.settings.get("name") for node in graph if node.op == "tensor"}
        counts = {"n_frozen": 0, "n_unused": 0}
        for name, tensor in self.tensors.items():
            # A frozen parameter may have become a part of a constant.
            is_used = name in in_graph or (name in self.frozen and id(tensor) in self.copies.read)
            if isinstance(tensor, nn.Parameter) and not tensor.requires_grad:
                counts["n_frozen" if is_used else "n_unused"] += tensor.numel()
        return counts

    def _training_modes(self) -> dict[nn.Module, bool]:
        """A layer that the user keeps in evaluation mode stays in it. But libraries load whole models in that mode."""
        norms = [layer for layer in self.names if getattr(layer, "track_running_stats", False)]
        fixed = [layer for layer in norms if not layer.training]
        weights = [(layer, own) for layer in self.names if layer not in norms for own in layer.parameters(False)]
        resting = [weight for layer, weight in weights if not layer.training]

        is_mostly_resting = 2 * sum(map(torch.numel, resting)) > sum(weight.numel() for _, weight in weights)
        if fixed == norms and is_mostly_resting:
            self.module.train()
            for layer in norms:
                if any(not weight.requires_grad for weight in layer.parameters()):
                    layer.eval()
        elif fixed and any(weight.requires_grad for weight in resting):
            self.warnings.append(
                f"{len(fixed)} of {len(norms)} BatchNorm layers are in evaluation mode, and keep their statistics; "
                "call train() on the module if they should adapt"
            )
        return {layer: layer.training for layer in self.names}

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

        self.running = [self.module]
        self.random_layers = set()
        self.random_state = torch.get_rng_state()
        with self.copies:
            features = self.features(self.module, images)
        self._note_random_numbers()
        return features

    def _enter(self, layer: nn.Module, _: object) -> None:
        self._note_random_numbers()
        self.running.append(layer)
        self.uses_autocast |= torch.is_autocast_enabled("cpu")

    def _leave(self, *_: object) -> None:
        self._note_random_numbers()
        self.running.pop()

    def _note_random_numbers(self) -> None:
        if torch.is_inference_mode_enabled():
            return

        before, self.random_state = self.random_state, torch.get_rng_state()
        if not torch.equal(before, self.random_state):
            self.random_layers.add(self.running[-1])

    def _running_layer(self) -> str:
        return self._described(self.running[-1])

    def _described(self, layer: nn.Module) -> str:
        return f"{self.names[layer] or 'the module'} ({type(layer).__name__})"


class Copies(TorchFunctionMode):
    """Replaces a module's tensors by copies in float64. As a mode, it also replaces those that a closure holds."""

    def __init__(self, module: nn.Module, layer: Callable[[], str]) -> None:
        super().__init__()
        self.layer = layer
        self.trainable = {storage_of(p): name for name, p in module.named_parameters() if p.requires_grad and p.numel()}
        self.of_original: Any = WeakIdKeyDictionary()
        # The ids of the copies that an operator has read.
        self.read: set[int] = set()

        copies: dict[Hashable, Tensor] = {}
        for table in (table for layer in module.modules() for table in (layer._parameters, layer._buffers)):
            for name, original in table.items():
                if original is not None:
                    table[name] = copies.setdefault(identity(original), _in_float64(original))
                    self.of_original[original] = table[name]
        self.own = set(map(id, copies.values()))

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function == torch.Tensor.data.__set__:
            raise refusal(self.layer(), "assigns to the data of a tensor in its forward pass")

        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        if any(tensor in self.of_original for tensor in tensors):
            args, kwargs = tree_map_only(Tensor, lambda tensor: self.of_original.get(tensor, tensor), (args, kwargs))
        if getattr(function, "__name__", "") != "__get__":
            for tensor in tensors:
                self._note(self.of_original.get(tensor, tensor))
        return function(*args, **(kwargs or {}))

    def _note(self, tensor: Tensor) -> None:
        if id(tensor) in self.own:
            self.read.add(id(tensor))
            return

        with torch._C.DisableTorchFunction():
            name = self.trainable.get(storage_of(tensor))
        if name:
            raise UnsupportedModule(f"{self.layer()} uses a stored view of {name}; let it use the parameter itself")


def _in_float64(original: Tensor) -> Tensor:
    number_type = torch.float64 if original.is_floating_point() else original.dtype
    copy = original.detach().to("cpu", number_type, copy=True)
    if isinstance(original, nn.Parameter):
        copy = nn.Parameter(copy, requires_grad=False)
    vars(copy).update(vars(original))
    return copy.requires_grad_(original.requires_grad)
