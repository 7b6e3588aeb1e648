"""Reads the nodes of a graph back from the description in a backbone file."""

import base64
from typing import Any

import torch
from m2t_backbone._graph import Node


def read_node(stored: dict[str, Any], constants: dict[str, Any]) -> Node:
    operator = stored["op"]
    name, settings = (operator, None) if isinstance(operator, str) else next(iter(operator.items()))
    fields = settings if isinstance(settings, dict) else {}
    node = Node(name, settings, stored["inputs"], stored["layer"], fields.get("shape", []))

    if constant := constants.get(fields.get("name", "")):
        values = bytearray(base64.b64decode(constant["values"]))
        node.constant = torch.frombuffer(values, dtype=torch.float64).view(constant["shape"])
    return node
