"""torchvision's ResNet and MobileNetV3 in the shapes that m2t trains. Importing this file imports torch."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torchvision.models.mobilenetv3 import (  # type: ignore[import-untyped, unused-ignore]
    MobileNetV3,
    _mobilenet_v3_conf,
)
from torchvision.models.resnet import BasicBlock, Bottleneck, ResNet  # type: ignore[import-untyped, unused-ignore]

from . import _library, _metadata, _state_dict
from ._errors import InputError
from ._preprocessing import Preprocessing

Weights = Mapping[str, torch.Tensor]


class AnyEncoder(nn.Module):
    """A network without classifier. Its attribute `preprocessing` makes its input."""

    def __getattr__(self, name: str) -> Any:
        if name == "preprocessing":
            raise AttributeError("m2t did not write this encoder's file, so its preprocessing is not known")
        return super().__getattr__(name)


class Encoder(ResNet, AnyEncoder):  # type: ignore[misc, unused-ignore]
    """A ResNet. Users' pickles refer to it by this name."""

    def __init__(self, weights: Weights) -> None:
        blocks = {tuple(name.split(".")[:2]) for name in weights if name.startswith("layer")}
        depths = [sum(stage == f"layer{number}" for stage, _ in blocks) for number in range(1, 5)]
        block = Bottleneck if "layer1.0.conv3.weight" in weights else BasicBlock
        super().__init__(block, depths)
        width, _, kernel, _ = weights["conv1.weight"].shape
        if kernel == 3:  # stem = "small"
            self.conv1 = nn.Conv2d(3, width, 3, padding=1, bias=False)
            self.maxpool = nn.Identity()
        elif width != 64:
            self.conv1 = nn.Conv2d(3, width, kernel, stride=2, padding=3, bias=False)
        if width != 64:  # channels = 8, as in the demo
            self.bn1 = nn.BatchNorm2d(width)
            self.inplanes = width
            for stage, depth in enumerate(depths):
                layer = self._make_layer(block, width << stage, depth, stride=1 if stage == 0 else 2)
                setattr(self, f"layer{stage + 1}", layer)
        self.fc: nn.Module = _projector(weights)
        # Those of a classifier, from m2t export --labels.
        self.load_state_dict({name: weights[name] for name in weights if name not in ("fc.weight", "fc.bias")})


class MobileNetEncoder(MobileNetV3, AnyEncoder):  # type: ignore[misc, unused-ignore]
    def __init__(self, weights: Weights) -> None:
        of_timm = "conv_stem.weight" in weights
        is_large = ("blocks.6.0.conv.weight" if of_timm else "features.16.0.weight") in weights
        n_features = len(weights["conv_head.bias" if of_timm else "classifier.0.bias"])
        arch, published = ("mobilenet_v3_large", 1280) if is_large else ("mobilenet_v3_small", 1024)
        blocks, _ = _mobilenet_v3_conf(arch, width_mult=n_features / published)
        # torchvision's own BatchNorm has another epsilon than timm's.
        super().__init__(blocks, n_features, norm_layer=nn.BatchNorm2d if of_timm else None)
        self.classifier[2] = self.classifier[3] = nn.Identity()
        if of_timm:
            layers = [name for name, layer in self.named_modules() if list(layer.parameters(recurse=False))]
            names = dict(zip(layers, _layers_of_timm(weights), strict=True))
            parts = {name: name.rpartition(".") for name in self.state_dict()}
            own = {name: weights[f"{names[layer]}.{part}"] for name, (layer, _, part) in parts.items()}
            own["classifier.0.weight"] = own["classifier.0.weight"].flatten(1)
        else:
            own = {name: weights[name] for name in weights if not name.startswith(("fc.", "classifier.3."))}
        self.load_state_dict(own)
        self.fc = _projector(weights)
        self.fc.load_state_dict({name: weights[f"fc.{name}"] for name in self.fc.state_dict()})

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        features: torch.Tensor = self.fc(self._forward_impl(x))
        return features


class LibraryEncoder(AnyEncoder):
    """A ViT or a ConvNeXt. Its attribute `model` is that of timm or transformers."""

    def __init__(self, about: Mapping[str, str], weights: Weights) -> None:
        super().__init__()
        self.model = _library.build(about, weights)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return _library.features(self.model, images)


class _Undrawn(TorchFunctionMode):
    """Leaves out the random initial weights, which would take longer than loading the real ones."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (nn.init.kaiming_uniform_, nn.init.kaiming_normal_, torch.Tensor.normal_):
            return args[0] if args else kwargs["tensor"]
        return func(*args, **(kwargs or {}))


def _layers_of_timm(weights: Weights) -> list[str]:
    """Returns the layers of a MobileNetV3 in the order of the forward pass."""
    blocks = sorted({name[: len("blocks.0.0")] for name in weights if name.startswith("blocks.")})
    gate = ["se.conv_reduce", "se.conv_expand"]
    widening = ["conv_pw", "bn1", "conv_dw", "bn2", *gate, "conv_pwl", "bn3"]
    others = ["conv", "conv_dw", "bn1", *gate, "conv_pw", "bn2"]
    layers = [f"{at}.{name}" for at in blocks for name in (widening if f"{at}.bn3.bias" in weights else others)]
    return ["conv_stem", "bn1", *(layer for layer in layers if f"{layer}.weight" in weights), "conv_head"]


def _projector(weights: Weights) -> nn.Module:
    """Returns the layers of m2t export --projector, if the file has them."""
    if "fc.3.weight" not in weights:
        return nn.Identity()
    (hidden, n_features), n_outputs = weights["fc.0.weight"].shape, len(weights["fc.3.weight"])

    def hidden_layer(n_inputs: int) -> nn.Sequential:
        ending = [nn.BatchNorm1d(hidden), nn.ReLU()] if "fc.1.weight" in weights else [nn.GELU()]
        return nn.Sequential(nn.Linear(n_inputs, hidden), *ending)

    layers = hidden_layer(n_features)
    if "fc.middle.0.weight" in weights:
        layers.add_module("middle", hidden_layer(hidden))
    layers.add_module("3", nn.Linear(hidden, n_outputs))
    if "fc.last_norm.weight" in weights:
        layers.add_module("last_norm", nn.BatchNorm1d(n_outputs))
    return layers


class Classifier(nn.Module):
    """An encoder with the linear layer of `m2t export --labels`."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.encoder = read(file)
        self.classes: list[str] = json.loads(_metadata.read(file).get("classes", "[]"))
        if not self.classes:
            raise InputError(f"{file} has no classifier; write one with: m2t export RUN --labels DIR --to FILE.pth")
        self.preprocessing = self.encoder.preprocessing

        weights = _state_dict.read(file)
        layers = ("fc", "classifier", "classifier.3", "head", "head.fc")
        layer = next(layer for layer in layers if f"{layer}.bias" in weights)
        # The classifier of transformers' DINOv2 has further inputs, whose weights may be zero.
        weight = weights[f"{layer}.weight"]
        weight = weight[:, : int(_metadata.read(file).get("num_features", weight.shape[1]))]
        self.head = nn.Linear(weight.shape[1], len(self.classes))
        self.head.load_state_dict({"weight": weight, "bias": weights[f"{layer}.bias"]})
        self._has_patches = "classifier_patches" in _metadata.read(file)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        if self._has_patches and isinstance(self.encoder, LibraryEncoder):
            return self.head(_library.features_with_patches(self.encoder.model, images))
        return self.head(self.encoder(images))


def read(file: Path) -> AnyEncoder:
    about = _metadata.read(file)
    is_of_library = "config" in about and "names" in about
    if about.get("names") == "transformers" and not is_of_library:
        raise InputError(f"{file} has the names of transformers; load it with that library, or give the run")
    if about.get("arch") == "backbone" and not is_of_library:
        raise InputError("only you have this class; call run.load_into(module), or its load_state_dict with an export")

    weights = _state_dict.read(file)
    encoder: AnyEncoder
    if is_of_library:
        encoder = LibraryEncoder(about, weights)
    elif isinstance(weights, Mapping) and "conv1.weight" in weights:
        with _Undrawn():
            encoder = Encoder(weights)
    elif isinstance(weights, Mapping) and about.get("arch", "").startswith("mobilenet") and about["what"] == "encoder":
        with _Undrawn():
            encoder = MobileNetEncoder(weights)
    else:
        raise _state_dict.no_encoder(file)
    _state_dict.require_finite(weights, file)
    if "m2t_version" in about and "mean" in about:
        encoder.preprocessing = Preprocessing.of_metadata(about)  # type: ignore[assignment, unused-ignore]
    encoder.eval()
    return encoder
