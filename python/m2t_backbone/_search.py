"""Finds a module's features and its normalisation by watching a forward pass, so wrappers need not be known.

The search starts at the output, and steps back over each head that is certainly a classifier or a decoder. A layer that
only looks like one may be an embedding, so it stays, with a warning.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from ._graph import Graph, UnsupportedModule
from ._libraries import is_model, is_of_timm, is_of_transformers, timm_config
from ._original import as_input, intercepted, set_evaluation_mode
from ._readout import ADVICE, Features, Readout, coarsest_map, pooled, to_grey

CLASSIFIER = re.compile(r"classifier|logits|(cls|class|classification|seg|segmentation|decode)_head")
HEAD = re.compile(r"_?fc|heads?|last_linear")
ON_LOGITS = "but m2t trains on its output, which may be logits"


@dataclass
class Call:
    name: str
    layer: nn.Module
    first_input: Any
    output: Any = None

    def own_name(self) -> str:
        return self.name.rpartition(".")[2]


class Search:
    """`given` is the user's choice of features. The module must accept one of the `sizes`."""

    def __init__(self, module: nn.Module, given: Features | str | None, sizes: Sequence[int]) -> None:
        self.module = module
        self.models = list(filter(is_model, module.modules()))
        self.warnings: list[str] = []
        self.function = None if isinstance(given, Readout | str | None) else given
        self.readout = given if isinstance(given, Readout) else Readout(given if isinstance(given, str) else "")

        layers = dict(module.named_modules(remove_duplicate=False))
        for name in {self.readout.layer, self.readout.entry} - layers.keys():
            raise UnsupportedModule(f"the module has no layer {name!r}; take a name from its named_modules()")

        set_evaluation_mode(module)
        self.images = self._find_input(sizes)
        if given is None:
            self._skip_heads()

    def features(self, module: nn.Module, images: Tensor) -> Tensor:
        if self.function is None:
            return self.readout(module, images)
        return pooled(self._unpooled(images), module, len(images))

    def normalisation(self) -> tuple[Sequence[float], Sequence[float]] | None:
        """Returns mean and std for the module's input, if timm's configuration of a model inside implies them."""
        flat = torch.zeros_like(self.images)
        flat[1] = 1
        calls, _ = self._watch(flat)

        found = set()
        for model in filter(is_of_timm, self.models):
            config = timm_config(model)
            inside = set(model.modules()) if "mean" in config and "std" in config else set()
            first = next((call for call in calls if call.layer in inside), None)
            if first:
                found.add(_before_wrapper(tuple(config["mean"]), tuple(config["std"]), first.first_input))
        return found.pop() if len(found) == 1 else None

    def check_last_operator(self, graph: Graph) -> None:
        """Warns about a classifier that is no layer of its own, but a product with a parameter."""
        last = graph[-1]
        layer = dict(self.module.named_modules()).get(last.layer.rpartition(" (")[0], self.module)
        is_of_library = any(layer in model.modules() for model in self.models)
        if last.op in ("linear", "matmul") and self.readout == Readout() and not is_of_library and not self.warnings:
            self._warn_about(last.layer, ON_LOGITS)

    def _find_input(self, sizes: Sequence[int]) -> Tensor:
        """Returns images that the module accepts. Sets the entry and the channels of the readout."""
        errors = []
        for pixels in sizes:
            images = as_input(torch.randn(2, 3, pixels, pixels), self.module)
            try:
                self._unpooled(images)
            except UnsupportedModule:
                raise
            except Exception as error:
                errors.append(error)
            else:
                return images

        entry = self.module.get_submodule(self.readout.entry)
        n_channels = next((layer.in_channels for layer in entry.modules() if isinstance(layer, nn.Conv2d)), 3)
        is_about_channels = any("channel" in str(error) for error in errors)
        if n_channels == 1 and not self.readout.grey:
            self.readout = replace(self.readout, grey=True)
        elif n_channels not in (1, 3) and is_about_channels:
            raise UnsupportedModule(f"the module takes {n_channels} channels; m2t gives it three (RGB) or one (grey)")
        elif self.function is None and (child := _model_of_task(entry, errors[0])):
            self.readout = replace(self.readout, entry=f"{self.readout.entry}.{child}".lstrip("."))
            self.warnings = [f"the module does not take images alone, so m2t calls its {self.readout.entry}"]
        else:
            problem = f"the module fails on {sizes[0]} pixels ({errors[0]})"
            raise UnsupportedModule(f"{problem}; give other pixels, or {ADVICE}") from errors[0]
        return self._find_input(sizes)

    def _skip_heads(self) -> None:
        calls, output = self._watch(self.images)
        with_weights = [call for call in calls if call.output is not None and list(call.layer.parameters())]
        if not with_weights:
            return

        # The last layer with weights, and all that contain it, outermost first.
        around = [call for call in with_weights if with_weights[-1].layer in call.layer.modules()]
        earlier = self._of_library(around, calls, output)
        head = None if earlier else self._final_head(around)
        if head and (earlier := self._before(head, calls, output)):
            self._warn_about(f"the layer {head.name}", f"so m2t trains {earlier}")

        if earlier and earlier != self.readout:
            self.readout = earlier
            self._skip_heads()
        elif head := head or next(filter(self._is_classifier, with_weights), None):
            self._warn_about(f"the layer {head.name}", ON_LOGITS)

    def _warn_about(self, head: str, outcome: str) -> None:
        self.warnings.append(f"{head} looks like a classifier, {outcome}; to change that, {ADVICE}")

    def _of_library(self, around: list[Call], calls: list[Call], output: Any) -> Readout | None:
        """Returns the features of a library's model that ends the module."""
        for call in around:
            model = call.layer
            if is_of_timm(model) and type(model).forward.__module__.startswith("timm."):
                ends_with_head = any(inner.layer in _classifiers(model) for inner in around)
                if ends_with_head and self._carries_output(model):
                    return replace(self.readout, layer=call.name, take="pre_logits")

            if is_of_transformers(model) and getattr(call.output, "logits", None) is not None:
                base = next((each for each in calls if each.layer is model.base_model and each is not call), None)
                if base is not None and _has_features(base.output, base.layer) and self._carries_output(model):
                    return replace(self.readout, layer=base.name, take="output")

        # A wrapper may return the model's tokens, or more than its features.
        whole = next((call for call in around if call.layer in self.models), None)
        if whole and not _has_features(output, self.module) and _has_features(whole.output, whole.layer):
            return replace(self.readout, layer=whole.name, take="output")
        return None

    def _final_head(self, around: list[Call]) -> Call | None:
        last = around[-1]
        heads = list(filter(self._is_classifier, around))
        # The model of a library may call its pooling a head.
        if not any(last.layer in model.modules() for model in self.models):
            heads += [call for call in around if HEAD.fullmatch(call.own_name())]
            heads += [last] if _may_give_logits(last.layer) else []
        return next((head for head in heads if self._carries_output(head.layer)), None)

    def _before(self, head: Call, calls: list[Call], output: Any) -> Readout | None:
        """Returns None if the head may be an embedding."""
        if encoder := _encoder(calls, output):
            return replace(self.readout, layer=encoder.name, take="output")

        parent = self.module.get_submodule(head.name.rpartition(".")[0])
        follows_model = self.models or type(parent).__module__.startswith("torchvision.")
        is_certain = self._is_classifier(head) or (follows_model and HEAD.fullmatch(head.own_name()))
        if is_certain and _has_features(head.first_input, head.layer):
            return replace(self.readout, layer=head.name, take="input")
        return None

    def _is_classifier(self, call: Call) -> bool:
        of_timm = [model for model in self.models if is_of_timm(model) and call.layer in model.modules()]
        if of_timm:
            return any(call.layer in _classifiers(model) for model in of_timm)
        return bool(CLASSIFIER.fullmatch(call.own_name()))

    def _carries_output(self, layer: nn.Module) -> bool:
        """Whether an output depends on the images only through this layer, unlike through a gate or a branch."""

        def constant(forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            return tree_map_only(Tensor, torch.ones_like, forward(*args, **kwargs))

        with intercepted(layer, constant):
            one, other = (tree_leaves(self._unpooled(images)) for images in (self.images, -100 * self.images))
        return any(isinstance(a, Tensor) and torch.equal(a, b) for a, b in zip(one, other, strict=False))

    def _watch(self, images: Tensor) -> tuple[list[Call], Any]:
        """Returns the calls of layers in the order in which they begin, and the readout's result."""
        calls: list[Call] = []

        def record(name: str, layer: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            call = Call(name, layer, next(iter([*args, *kwargs.values()]), None))
            calls.append(call)
            call.output = forward(*args, **kwargs)
            return call.output

        with contextlib.ExitStack() as stack:
            for name, layer in self.module.named_modules():
                stack.enter_context(intercepted(layer, functools.partial(record, name, layer)))
            return calls, self._unpooled(images)

    def _unpooled(self, images: Tensor) -> Any:
        if self.function is None:
            return self.readout.unpooled(self.module, images.clone())
        return self.function(self.module, to_grey(images) if self.readout.grey else images.clone())


def _model_of_task(task: nn.Module, error: Exception) -> str | None:
    """Returns the child with most of the weights, if the error means that `task` has no forward pass for images."""
    children = dict(task.named_children())
    trained = {name: child for name, child in children.items() if any(p.requires_grad for p in child.parameters())}
    sizes = {name: sum(map(torch.numel, child.parameters())) for name, child in (trained or children).items()}
    name = next((name for name, size in sizes.items() if 2 * size > sum(sizes.values())), None)
    if name is None:
        return None

    has_model = any(map(is_model, children[name].modules()))
    wants_more = isinstance(error, ValueError | AttributeError | IndexError) and has_model
    return name if isinstance(error, NotImplementedError | TypeError) or wants_more else None


def _classifiers(model: nn.Module) -> list[Any]:
    return list(tree_leaves(model.get_classifier())) if hasattr(model, "get_classifier") else []


def _may_give_logits(layer: nn.Module) -> bool:
    return isinstance(layer, nn.Linear) or (isinstance(layer, nn.Conv2d) and layer.out_channels < layer.in_channels)


def _has_features(output: Any, layer: nn.Module) -> bool:
    try:
        pooled(output, layer, 2)
    except UnsupportedModule:
        return False
    return True


def _encoder(calls: list[Call], output: Any) -> Call | None:
    """If the output is a mask, returns the layer whose coarser and wider map it was decoded from."""
    masks = [leaf for leaf in tree_leaves(output) if isinstance(leaf, Tensor) and leaf.dim() == 4]
    if len({mask.shape for mask in masks}) != 1:
        return None

    mask = masks[0]
    ranked = []
    for number, call in enumerate(calls):
        own = coarsest_map(call.output)
        if isinstance(own, Tensor) and own.dim() == 4 and own.shape[2] < mask.shape[2] and own.shape[1] > mask.shape[1]:
            is_pyramid = own is not call.output
            is_once = sum(each.layer is call.layer for each in calls) == 1
            # The first pyramid; without one, the last outermost layer at the bottleneck.
            rank = (0, number) if is_pyramid else (own.shape[2], call.name.count("."), -number)
            if is_once and (is_pyramid or own.shape[2] > 1):
                ranked.append((rank, number))
    return calls[min(ranked)[1]] if ranked else None


def _before_wrapper(
    mean: tuple[float, ...], std: tuple[float, ...], received: Any
) -> tuple[tuple[float, ...], tuple[float, ...]] | None:
    """`received` is what a model with this normalisation gets of an image of zeros and one of ones."""
    if not isinstance(received, Tensor) or received.dim() != 4 or received.shape[:2] not in ((2, 1), (2, 3)):
        return None

    centres = received[:, :, received.shape[2] // 2, received.shape[3] // 2].float().cpu()
    given = torch.tensor([[0.0], [1.0]])
    if torch.allclose(centres, given, atol=0.02):
        return mean, std
    if torch.allclose(centres, (given - torch.tensor(mean)) / torch.tensor(std), atol=0.02):
        return (0.0,), (1.0,)
    return None
