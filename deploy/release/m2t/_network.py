"""torchvision's ResNet in the shapes that m2t trains. Importing this file imports torch."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn
from torchvision.models.resnet import BasicBlock, Bottleneck, ResNet  # type: ignore[import-untyped, unused-ignore]

from . import _metadata
from ._errors import InputError
from ._preprocessing import Preprocessing


class Encoder(ResNet):  # type: ignore[misc, unused-ignore]
    """A ResNet without classifier. Its attribute `preprocessing` makes its input."""

    def __init__(self, weights: Mapping[str, torch.Tensor], preprocessing: Preprocessing | None) -> None:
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
        self.fc: nn.Module = nn.Identity()
        if "fc.3.weight" in weights:  # m2t export --projector
            (hidden, n_features), n_outputs = weights["fc.0.weight"].shape, len(weights["fc.3.weight"])
            layers = nn.Linear(n_features, hidden), nn.BatchNorm1d(hidden), nn.ReLU(), nn.Linear(hidden, n_outputs)
            self.fc = nn.Sequential(*layers)
        # Those of a classifier, from m2t export --labels.
        self.load_state_dict({name: weights[name] for name in weights if name not in ("fc.weight", "fc.bias")})
        if preprocessing is not None:
            self.preprocessing = preprocessing

    def __getattr__(self, name: str) -> Any:
        if name == "preprocessing":
            raise AttributeError("m2t did not write this encoder's file, so its preprocessing is not known")
        return super().__getattr__(name)


def read(file: Path) -> Encoder:
    about = _metadata.read(file)
    if about.get("names") == "transformers":
        raise InputError(f"{file} has the names of transformers; load it with that library, or give the run")
    refusal = f"{file} holds no encoder; write one with: m2t export RUN --to encoder.pth"
    try:
        if _metadata.is_safetensors(file):
            weights = safetensors.torch.load_file(file)
        else:
            weights = torch.load(file, map_location="cpu", weights_only=True)
    except OSError:
        raise
    except Exception as error:  # torch raises almost anything for a file of another format
        raise InputError(refusal) from error
    if not isinstance(weights, Mapping) or "conv1.weight" not in weights:
        raise InputError(refusal)
    encoder = Encoder(weights, Preprocessing.of_metadata(about) if "m2t_version" in about else None)
    encoder.eval()
    return encoder
