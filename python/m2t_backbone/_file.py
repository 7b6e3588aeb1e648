"""Chooses the image sizes of a backbone, and writes its file: the state dict, with the graphs in its metadata."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import struct
import tempfile
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn

from ._comparison import compare_evaluation, compare_training, noise, traced
from ._graph import Graph, Node, UnsupportedModule
from ._module import Features, WorkingCopy

KEY = "m2t_backbone"
VERSION = 1
USUAL_SIZES = (224, 160, 128, 96, 64, 32)
# For a module that takes few of those: the multiples of DINOv2's patches, and other common sizes.
OTHER_SIZES = (256, 168, 112, 84, 56, 48, 28)
# DINOv2 states 518 pixels, and is used at 224.
LARGEST_STATED = 448


def save(
    module: nn.Module,
    to: str | os.PathLike[str],
    *,
    pixels: int | Sequence[int] | None = None,
    mean: Sequence[float] | None = None,
    std: Sequence[float] | None = None,
    features: Features | None = None,
) -> Path:
    """Writes `module` to the safetensors file `to`, after comparing its graph with it. The module stays as it is.

    The module maps RGB images [N, 3, H, W] to features [N, D], or to maps [N, D, H, W], which are averaged. Models of
    timm and transformers give their pooled features. For any other output, `features(module, images)` computes them.

    m2t uses the module only at the sizes in `pixels`, of which the first is the one that its weights were made for. The
    default is the size that the model states, and those from 32 to 224 that it accepts. `mean` and `std` normalise
    values between 0 and 1; the default is timm's configuration, or else ImageNet's.

    Raises UnsupportedModule, which names the layer, if m2t cannot compute exactly this module.
    """
    if not isinstance(module, nn.Module) or any(isinstance(part, torch.jit.ScriptModule) for part in module.modules()):
        raise UnsupportedModule(f"cannot save this {type(module).__name__}; give an nn.Module without TorchScript")
    normalisation = _normalisation(module, mean, std)

    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.default_generator.manual_seed(0)
        copy = WorkingCopy(module, features)
        graphs = _graphs(copy, [pixels] if isinstance(pixels, int) else pixels)

    description = json.dumps(_description(copy, graphs) | normalisation, separators=(",", ":"), allow_nan=False)
    tensors = {name: tensor.cpu().contiguous().clone() for name, tensor in module.state_dict().items()}
    with tempfile.TemporaryDirectory(prefix=".m2t-", dir=Path(to).absolute().parent) as folder:
        # `save_file` would make it unreadable for a coordinator that runs as another user.
        Path(folder, "draft").write_bytes(safetensors.torch.save(tensors, {KEY: description}))
        os.replace(Path(folder, "draft"), to)

    for warning in copy.warnings:
        warnings.warn(warning, stacklevel=2)
    return Path(to)


def native_size(module: nn.Module) -> int:
    """Returns the size at which the module's weights are usually used."""
    stated = _stated_size(module)
    return stated if stated and stated <= LARGEST_STATED else USUAL_SIZES[0]


def _stated_size(module: nn.Module) -> int | None:
    of_timm = getattr(module, "pretrained_cfg", {}).get("input_size", [None])[-1]
    # A ViT of timm may have been created for another size than its weights.
    of_patches = (getattr(getattr(module, "patch_embed", None), "img_size", None) or [None])[-1] if of_timm else None
    size = of_patches or of_timm or getattr(getattr(module, "config", module), "image_size", None)
    return size if isinstance(size, int) else None


def _normalisation(module: nn.Module, mean: Sequence[float] | None, std: Sequence[float] | None) -> dict[str, Any]:
    stated = getattr(module, "pretrained_cfg", {})
    mean = stated.get("mean") if mean is None else mean
    std = stated.get("std") if std is None else std
    if mean is None and std is None:
        return {}

    if mean is None or std is None or len(mean) != 3 or len(std) != 3 or not all(0 <= x <= 1 for x in [*mean, *std]):
        raise UnsupportedModule("give both mean and std, each as three numbers between 0 and 1")
    return {"mean_and_std": [[float(x) for x in mean], [float(x) for x in std]]}


def _graphs(copy: WorkingCopy, wanted: Sequence[int] | None) -> dict[int, Graph]:
    sizes = _checked_sizes(copy, wanted) if wanted else _usual_sizes(copy)
    copy.prepare(noise(2, min(sizes)))
    graphs = {pixels: traced(copy, pixels) for pixels in sizes}
    _require_same_parameters(copy, graphs)

    # Sizes with the same operators share one comparison of the gradients, which is slow in float64.
    compared = set()
    for pixels in sorted(sizes):
        operators = tuple((node.op, *node.inputs) for node in graphs[pixels])
        if operators not in compared:
            compare_training(copy, graphs[pixels], pixels)
            compared.add(operators)
        compare_evaluation(copy, graphs[pixels], pixels)

    last = graphs[sizes[0]][-1]
    if last.op == "linear" and re.match(r"(fc|heads?|classifier)\b", last.layer):
        copy.warnings.append(f"the features are the output of {last.layer}; replace a classifier by nn.Identity()")
    return graphs


def _require_same_parameters(copy: WorkingCopy, graphs: dict[int, Graph]) -> None:
    used = [{node.settings.get("name") for node in graph if node.op == "tensor"} for graph in graphs.values()]
    for name, _ in copy.module.named_parameters():
        if len({name in names for names in used}) > 1:
            raise UnsupportedModule(f"the module uses {name} only at some image sizes; give only one size as pixels")


def _checked_sizes(copy: WorkingCopy, wanted: Sequence[int]) -> list[int]:
    widths = {pixels: _width(copy, pixels) for pixels in wanted}
    for pixels, width in widths.items():
        if isinstance(width, UnsupportedModule):
            raise width
        if isinstance(width, Exception):
            raise UnsupportedModule(f"the module fails on {pixels} pixels ({width}); give other pixels") from width
    if len(set(widths.values())) > 1:
        raise UnsupportedModule("the number of features depends on the image size; give only one size as pixels")
    return list(widths)


def _usual_sizes(copy: WorkingCopy) -> list[int]:
    own = native_size(copy.module)
    widths = {pixels: _width(copy, pixels) for pixels in dict.fromkeys([own, *USUAL_SIZES])}
    if sum(isinstance(width, int) for width in widths.values()) < 3:
        widths |= {pixels: _width(copy, pixels) for pixels in OTHER_SIZES}

    working = {pixels: width for pixels, width in widths.items() if isinstance(width, int)}
    if not working:
        return _checked_sizes(copy, [_stated_size(copy.module) or own])
    return [pixels for pixels, width in working.items() if width == next(iter(working.values()))]


def _width(copy: WorkingCopy, pixels: int) -> int | Exception:
    try:
        with torch.no_grad():
            return copy.run(noise(2, pixels), is_training=False).shape[1]
    except (AssertionError, IndexError, RuntimeError, TypeError, ValueError) as error:
        return error


def _description(copy: WorkingCopy, graphs: dict[int, Graph]) -> dict[str, Any]:
    constants: dict[str, Any] = {}
    name = getattr(copy.module, "pretrained_cfg", {}).get("architecture", type(copy.module).__name__)
    return {
        "version": VERSION,
        "name": re.sub(r"[^A-Za-z0-9_.-]", "_", name)[:64],
        "parameters": list(copy.trained()),
        "tied": copy.tied,
        "graphs": [
            {"pixels": pixels, "nodes": [_node(node, constants) for node in graph]} for pixels, graph in graphs.items()
        ],
        "constants": constants,
    }


def _node(node: Node, constants: dict[str, Any]) -> dict[str, Any]:
    settings = node.settings
    if node.constant is not None:
        settings = {**settings, "name": _add_constant(node.constant, constants)}
    return {"op": node.op if settings is None else {node.op: settings}, "inputs": node.inputs, "layer": node.layer}


def _add_constant(constant: Tensor, constants: dict[str, Any]) -> str:
    values = struct.pack(f"<{constant.numel()}d", *constant.flatten().tolist())
    entry = {"shape": list(constant.shape), "values": base64.b64encode(values).decode()}
    name = "#" + hashlib.sha256(json.dumps(entry).encode()).hexdigest()[:16]
    constants[name] = entry
    return name
