"""Chooses the image sizes of a backbone, and writes its file: the state dict, with the graphs in its metadata.

The exporter traces two batch sizes instead of using `torch.export`, whose dynamic shapes are slow and unreliable.
It runs the user's own module and restores it (`_original.py`), finds the features by watching a forward pass
(`_search.py`), and compares the graph with the module in float64 and in its own number type. It chooses a feature
map, and checks it by following the pixels' positions through the graph (`_positions.py`).
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import hashlib
import json
import os
import re
import struct
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn

from . import _outputs
from ._comparison import compare_evaluation, compare_training, noise, traced
from ._feature_map import Part, named_layers, parts_of
from ._graph import Graph, Node, UnsupportedModule
from ._inert import inert_parameters
from ._libraries import model_in, name_of, native_size, stated_size
from ._module import WorkingCopy
from ._original import borrowed
from ._readout import Features
from ._reference import compare_with_original
from ._search import Search

KEY = "m2t_backbone"
OUTPUT_KIND = "a backbone file"
INERT_KEY = "m2t_inert_parameters"
VERSION = 3
VERSION_WITHOUT_MAP = 2
USUAL_SIZES = (224, 160, 128, 96, 64, 32)
# For a module that takes few of those: the multiples of DINOv2's patches, and other common sizes.
OTHER_SIZES = (256, 168, 112, 84, 56, 48, 28)


def save(
    module: nn.Module,
    to: str | os.PathLike[str],
    *,
    pixels: int | Sequence[int] | None = None,
    mean: Sequence[float] | None = None,
    std: Sequence[float] | None = None,
    features: Features | str | None = None,
    feature_map: str | Sequence[str] | None = None,
    more_pixels: Sequence[int] = (),
) -> Path:
    """Writes `module` to the safetensors file `to`, after comparing its graph with it. The module stays as it is.

    The module maps images [N, 3, H, W] or [N, 1, H, W] to features [N, D], to a map [N, D, H, W], which is averaged, or
    to a pyramid of maps. A classifier or a segmentation model gives the features before its head, also in a wrapper.
    `features` overrules that choice, with the name of a layer or with a function of the module and the images.

    The feature map, for the loss and the verdict on patches, is a convnet's last two stages or a ViT's patch tokens.
    `feature_map` overrules that with the names of one or two layers, whose outputs must be the image's grid in
    row-major order. An empty list stores no map.

    m2t uses the module only at the sizes in `pixels`, of which the first is the one that its weights were made for. The
    default is the size that the model states, and those from 32 to 224 that it accepts. `more_pixels` adds sizes
    for small views, as far as the module accepts them.

    `mean` and `std` normalise values between 0 and 1; the default is timm's configuration, or else ImageNet's.

    Raises UnsupportedModule, which names the layer, if m2t cannot compute exactly this module, and FileExistsError if
    `to` is any file but an unchanged one of this function.
    """
    require_module(module)
    _outputs.check(Path(to), OUTPUT_KIND)
    normalisation = _normalisation(mean, std) if mean is not None and std is not None else None
    wanted = [pixels] if isinstance(pixels, int) else pixels
    map_layers = None if feature_map is None else named_layers(module, feature_map)

    with torch.random.fork_rng(devices=[]), torch.inference_mode(mode=False), torch.enable_grad(), _as_refusals():
        torch.default_generator.manual_seed(0)
        with borrowed(module), torch.no_grad():
            own_sizes = [native_size(module), *USUAL_SIZES, *OTHER_SIZES, stated_size(module) or USUAL_SIZES[0]]
            search = Search(module, features, wanted or own_sizes)
            normalisation = normalisation or _normalisation(mean, std, search.normalisation())
        with borrowed(module):
            copy = WorkingCopy(module, search.features, map_layers or ())
            graphs = _graphs(copy, wanted, more_pixels)
        with borrowed(module):
            compare_with_original(copy, graphs[min(graphs)], min(graphs))
        inert = inert_parameters(module, list(copy.trained()), graphs[min(graphs)], min(graphs))

    if features is None:
        search.check_last_operator(graphs[min(graphs)])

    description = _description(copy, graphs) | normalisation
    if parts := parts_of(graphs, map_layers):
        _add_map(description, parts)
    if search.function is None:
        description["readout"] = dataclasses.asdict(search.readout)
    write(module, json.dumps(description, separators=(",", ":"), allow_nan=False), Path(to), inert)

    for warning in search.warnings + copy.warnings:
        warnings.warn(warning, stacklevel=2)
    return Path(to)


def require_module(module: nn.Module) -> None:
    if not isinstance(module, nn.Module) or any(isinstance(part, torch.jit.ScriptModule) for part in module.modules()):
        raise UnsupportedModule(f"cannot save this {type(module).__name__}; give an nn.Module without TorchScript")
    if not any(parameter.is_floating_point() for parameter in module.parameters()):
        raise UnsupportedModule("the module has no parameter to train; give one with weights")
    if any(nn.parameter.is_lazy(parameter) or parameter.is_meta for parameter in module.parameters()):
        raise UnsupportedModule("some parameters have no values yet; load them, or call a lazy module once")
    if getattr(getattr(model_in(module), "config", None), "model_type", None) == "vit_mae":
        raise UnsupportedModule("this MAE masks random patches; load its weights with ViTModel.from_pretrained")


def write(module: nn.Module, description: str, to: Path, inert: Sequence[str] = ()) -> None:
    tensors = {name: tensor.cpu().contiguous().clone() for name, tensor in module.state_dict().items()}
    content = safetensors.torch.save(tensors, {KEY: description})
    if inert:
        content = _with_metadata(content, INERT_KEY, json.dumps(list(inert)))

    with tempfile.TemporaryDirectory(prefix=".m2t-", dir=to.absolute().parent) as folder:
        # `save_file` would make it unreadable for a coordinator that runs as another user.
        Path(folder, "draft").write_bytes(content)
        _outputs.replace(Path(folder, "draft"), to, OUTPUT_KIND)


def _with_metadata(content: bytes, key: str, value: str) -> bytes:
    """safetensors writes several keys in a random order, but equal modules must give equal files."""
    (length,) = struct.unpack_from("<Q", content)
    header = json.loads(content[8 : 8 + length])
    header["__metadata__"][key] = value

    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return b"".join([struct.pack("<Q", len(text)), text, memoryview(content)[8 + length :]])


@contextlib.contextmanager
def _as_refusals() -> Iterator[None]:
    """The module's code may raise anything when it is traced."""
    try:
        yield
    except UnsupportedModule:
        raise
    except Exception as error:
        cause = f"{type(error).__name__}: {error}"
        raise UnsupportedModule(f"cannot trace the module ({cause}); simplify it, or use it as a teacher") from error


def _normalisation(
    mean: Sequence[float] | None, std: Sequence[float] | None, stated: Sequence[Sequence[float]] | None = None
) -> dict[str, Any]:
    if stated:
        mean = stated[0] if mean is None else mean
        std = stated[1] if std is None else std
    if mean is None and std is None:
        return {}

    both = [torch.as_tensor([] if each is None else each, dtype=torch.float64).flatten() for each in (mean, std)]
    if not all(len(each) in (1, 3) and each.min() >= 0 and each.max() <= 1 for each in both) or not both[1].all():
        raise UnsupportedModule("give both mean and std, each as one or three numbers between 0 and 1")
    return {"mean_and_std": [each.expand(3).tolist() for each in both]}


def _graphs(copy: WorkingCopy, wanted: Sequence[int] | None, more: Sequence[int] = ()) -> dict[int, Graph]:
    sizes = _checked_sizes(copy, wanted) if wanted else _usual_sizes(copy)
    sizes += [pixels for pixels in more if pixels not in sizes and _width(copy, pixels) == _width(copy, sizes[0])]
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
        return _checked_sizes(copy, [stated_size(copy.module) or own])
    return [pixels for pixels, width in working.items() if width == next(iter(working.values()))]


def _width(copy: WorkingCopy, pixels: int) -> int | Exception:
    try:
        with torch.no_grad():
            return copy.run(noise(2, pixels), is_training=False).shape[1]
    except (AssertionError, IndexError, RuntimeError, TypeError, ValueError) as error:
        return error


def _description(copy: WorkingCopy, graphs: dict[int, Graph]) -> dict[str, Any]:
    constants: dict[str, Any] = {}
    name = name_of(model_in(copy.module))
    return {
        "version": VERSION_WITHOUT_MAP,
        "name": re.sub(r"[^A-Za-z0-9_.-]", "_", name)[:64],
        "parameters": list(copy.trained()),
        "tied": copy.tied,
        **copy.count_untrained(graphs[min(graphs)]),
        "graphs": [
            {"pixels": pixels, "nodes": [_node(node, constants) for node in graph]} for pixels, graph in graphs.items()
        ],
        "constants": constants,
    }


def _add_map(description: dict[str, Any], parts: Sequence[Part]) -> None:
    description.update(version=VERSION, map_layers=[part.layer for part in parts])
    for graph in description["graphs"]:
        graph["map"] = [part.stored(graph["pixels"]) for part in parts]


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
