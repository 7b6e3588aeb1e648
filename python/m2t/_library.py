"""Builds an exported ViT or ConvNeXt with the library that it came from. Importing this file imports torch."""

import importlib
import json
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from ._errors import InputError


def build(about: Mapping[str, str], weights: Mapping[str, torch.Tensor]) -> nn.Module:
    """Returns the library's model without a classifier."""
    name, config = about["names"], json.loads(about["config"])
    try:
        library = importlib.import_module(name if name == "timm" else "transformers")
    except ImportError as error:
        raise InputError(f"this network needs {name}; install it with: pip install {name}") from error

    model: nn.Module
    if name == "timm":
        classifier = config["pretrained_cfg"]["classifier"] + "."
        model = library.create_model(config["architecture"], num_classes=0, **config["model_args"])
        model.load_state_dict({key: tensor for key, tensor in weights.items() if not key.startswith(classifier)})
    else:
        own = library.AutoConfig.for_model(**config)
        model = library.MODEL_MAPPING[type(own)].from_pretrained(None, config=own, state_dict=dict(weights))
    return model


def features(model: nn.Module, images: torch.Tensor) -> torch.Tensor:
    """Returns what m2t trains: the class token of a ViT, or the pooled map of a ConvNeXt."""
    output = model(images)
    if isinstance(output, torch.Tensor):
        return output

    tokens: torch.Tensor = output.last_hidden_state
    pooled: torch.Tensor = tokens[:, 0] if tokens.dim() == 3 else output.pooler_output
    return pooled


def features_with_patches(model: Any, images: torch.Tensor) -> torch.Tensor:
    """Returns the class token of a ViT, followed by the mean of its patch tokens."""
    if hasattr(model, "forward_features"):
        tokens, n_skipped = model.forward_features(images), model.num_prefix_tokens
    else:
        tokens, n_skipped = model(images).last_hidden_state, 1 + getattr(model.config, "num_register_tokens", 0)
    return torch.cat([tokens[:, 0], tokens[:, n_skipped:].mean(1)], dim=1)
