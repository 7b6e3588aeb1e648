"""Writes the file with which release 0.14 began a run, so that the same Python call continues it.

Today's exporter might choose other features for that module, or refuse it. So the run's own graph is taken, and the
module is only compared with it.
"""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from ._comparison import noise
from ._file import write
from ._graph import Graph, Node, UnsupportedModule
from ._original import as_input, borrowed, set_evaluation_mode
from ._readout import output_with_class_token, pooled
from ._reference import COARSE_TOLERANCE, gives_features
from ._search import Search


def save_as_begun(module: nn.Module, description: str, to: Path) -> list[str] | None:
    """Returns warnings about the run. Returns None, and writes nothing, if the description is of another module."""
    parsed = json.loads(description)
    smallest = min(parsed["graphs"], key=lambda graph: graph["pixels"])
    graph = [_node(node, parsed["constants"]) for node in smallest["nodes"]]

    with torch.random.fork_rng(devices=[]), torch.no_grad(), borrowed(module):
        torch.default_generator.manual_seed(0)
        set_evaluation_mode(module)
        images = as_input(noise(2, smallest["pixels"]), module)
        try:
            is_same = gives_features(graph, module, images, _features(module, images), COARSE_TOLERANCE)
        except (AssertionError, LookupError, RuntimeError, TypeError, ValueError):
            is_same = False
        if not is_same:
            return None
        warnings = _warnings(module, graph, images)

    write(module, description, to)
    return warnings


def _features(module: nn.Module, images: Tensor) -> Tensor:
    """Returns what release 0.14 took for the features."""
    if type(module).forward.__module__.startswith("timm.") and getattr(module, "num_classes", 0) > 0:
        output = module.forward_head(module.forward_features(images.clone()), pre_logits=True)
    else:
        output = module(images.clone())
    return pooled(output_with_class_token(output, module), module, len(images))


def _warnings(module: nn.Module, graph: Graph, images: Tensor) -> list[str]:
    try:
        search = Search(module, None, [images.shape[-1]])
        features = search.features(module, images)
    except UnsupportedModule:
        return []

    if gives_features(graph, module, images, features, COARSE_TOLERANCE):
        return search.warnings
    trained = "a classifier's logits" if search.readout.layer else "the first token"
    return [f"this run continues as it began, on {trained}; give another output to train the model's own features"]


def _node(stored: dict[str, Any], constants: dict[str, Any]) -> Node:
    operator = stored["op"]
    name, settings = (operator, None) if isinstance(operator, str) else next(iter(operator.items()))
    fields = settings if isinstance(settings, dict) else {}
    node = Node(name, settings, stored["inputs"], stored["layer"], fields.get("shape", []))

    if constant := constants.get(fields.get("name", "")):
        values = bytearray(base64.b64decode(constant["values"]))
        node.constant = torch.frombuffer(values, dtype=torch.float64).view(constant["shape"])
    return node
