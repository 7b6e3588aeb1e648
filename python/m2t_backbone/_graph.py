"""The graph of a backbone at one image size. `common/network/src/graph.rs` defines its operators."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import torch


class UnsupportedModule(ValueError):
    """m2t cannot compute the module, or would compute something else."""


@dataclass
class Node:
    op: str
    # The fields of the operator, or the name of an elementwise function.
    settings: Any
    inputs: list[int]
    layer: str
    shape: list[int]
    # Of a tensor that is not in the state dict.
    constant: torch.Tensor | None = field(default=None, repr=False)
    # Those layers of `feature_map=` that return it.
    output_of: tuple[str, ...] = ()


Graph = list[Node]


def refusal(layer: str, problem: str) -> UnsupportedModule:
    return UnsupportedModule(f"{layer} {problem}; replace that layer, or use the module only as a teacher")


def pruned(graph: Graph, output: int) -> Graph:
    """Returns the nodes on which `output` depends. It comes last."""
    needed = {output}
    for number in range(output, -1, -1):
        if number in needed:
            needed.update(graph[number].inputs)

    numbers = {old: new for new, old in enumerate(sorted(needed))}
    return [replace(graph[old], inputs=[numbers[each] for each in graph[old].inputs]) for old in numbers]


def for_any_batch(one: Graph, other: Graph, batches: tuple[int, int]) -> Graph:
    """Joins the traces of two batch sizes. In its shapes, -k stands for k times the batch size."""
    joined: Graph = []
    for first, second in zip(one, other, strict=False):
        try:
            if (first.op, first.inputs) != (second.op, second.inputs):
                raise ValueError
            joined.append(_joined(first, second, batches))
        except ValueError:
            raise refusal(second.layer, f"uses {second.op} in a way that depends on the batch size") from None

        settings = first.settings if isinstance(first.settings, dict) else {}
        dims = settings.get("dims", [settings["dim"]] if "dim" in settings else [])
        if any(joined[first.inputs[0]].shape[dim] < 0 for dim in dims):
            raise refusal(first.layer, f"uses {first.op} across the images of a batch")

    if len(one) != len(other):
        raise refusal(max(one, other, key=len)[-1].layer, "takes a path that depends on the batch size")
    return joined


def _joined(first: Node, second: Node, batches: tuple[int, int]) -> Node:
    shape = [_side(sides, batches) for sides in zip(first.shape, second.shape, strict=True)]
    per_image = [dim for dim, side in enumerate(shape) if side < 0]
    if len(per_image) > 1:
        raise ValueError

    if first.op in ("reshape", "expand"):
        return replace(first, shape=shape, settings={"shape": shape})
    if first.settings != second.settings:
        raise ValueError
    if first.constant is None or second.constant is None:
        return replace(first, shape=shape)

    # A constant may have a copy for each image.
    parts = [first.constant, second.constant]
    if per_image:
        parts = [part for whole, n in zip(parts, batches, strict=True) for part in whole.chunk(n, per_image[0])]
    if not all(torch.equal(part, parts[0]) for part in parts):
        raise ValueError
    return replace(first, shape=shape, constant=parts[0], settings={"per_image": per_image[0]} if per_image else {})


def _side(sides: tuple[int, int], batches: tuple[int, int]) -> int:
    if sides[0] == sides[1]:
        return sides[0]

    per_image = sides[0] // batches[0]
    if sides != (per_image * batches[0], per_image * batches[1]):
        raise ValueError
    return -per_image
