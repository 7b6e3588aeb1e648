"""Finds the models of timm and transformers within a module, and reads what they state about themselves.

Wrappers forward attributes to their model, so a model is recognised only by its own attributes and those of its class.
"""

from __future__ import annotations

from typing import Any

from torch import nn

# DINOv2 states 518 pixels, and is used at 224.
LARGEST_STATED = 448
USUAL_SIZE = 224


def is_of_timm(layer: nn.Module) -> bool:
    return "pretrained_cfg" in vars(layer) or all(hasattr(type(layer), f"forward_{x}") for x in ("features", "head"))


def is_of_transformers(layer: nn.Module) -> bool:
    return "config" in vars(layer) and hasattr(type(layer), "base_model_prefix")


def is_model(layer: nn.Module) -> bool:
    return is_of_timm(layer) or is_of_transformers(layer)


def model_in(module: nn.Module) -> nn.Module:
    """Returns the first model of a library, or else the module."""
    return next(filter(is_model, module.modules()), module)


def timm_config(layer: nn.Module) -> dict[str, Any]:
    return getattr(layer, "pretrained_cfg", None) or {}


def name_of(layer: nn.Module) -> str:
    return str(timm_config(layer).get("architecture", type(layer).__name__))


def native_size(module: nn.Module) -> int:
    """Returns the size at which the module's weights are usually used."""
    stated = stated_size(module)
    return stated if stated and stated <= LARGEST_STATED else USUAL_SIZE


def stated_size(module: nn.Module) -> int | None:
    for layer in module.modules():
        size = timm_config(layer).get("input_size", [None])[-1]
        if size:
            # A ViT of timm may have been created for another size than its weights.
            size = (getattr(getattr(layer, "patch_embed", None), "img_size", None) or [size])[-1]
        else:
            size = getattr(getattr(layer, "config", layer), "image_size", None)

        if isinstance(size, int):
            return size
    return None
