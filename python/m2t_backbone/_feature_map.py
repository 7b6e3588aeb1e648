"""Finds the feature map in a module's graphs, or checks the layers that the user has named.

The map is chosen at the largest image size, where the last stage still has several positions, and checked at all.
`common/network/src/graph/feature_map.rs` reads it. A resumed run compares it, so another choice needs a new version.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from ._graph import Graph, UnsupportedModule
from ._positions import MOVES, Grid, Layout, Positions

WITH_WEIGHTS = ("conv2d", "linear")
# The side of a stage, as a multiple of the next one's. Odd sides and unpadded kernels make it differ from 2.
STAGE_RATIOS = (1.5, 3)
MOST_CHANNELS = 65_536
ADVICE = "name another layer, or leave feature_map out"


@dataclass(frozen=True)
class Part:
    layer: str
    layout: Layout
    # Both by image size.
    nodes: dict[int, int]
    sides: dict[int, int]

    def stored(self, pixels: int) -> dict[str, Any]:
        kind = self.layout.kind
        layout = {kind: {"skipped": self.layout.skipped}} if kind == "tokens" else kind
        return {"node": self.nodes[pixels], "layout": layout}


def named_layers(module: nn.Module, feature_map: object) -> list[str]:
    names = [feature_map] if isinstance(feature_map, str) else feature_map
    if not isinstance(names, Sequence) or len(names) > 2 or not all(isinstance(name, str) for name in names):
        raise UnsupportedModule('feature_map takes the names of one or two layers, such as ["layer3", "layer4"]')

    for name in names:
        try:
            module.get_submodule(name)
        except AttributeError:
            raise _refusal(name, "is no layer of the module", "take a name from named_modules()") from None
    return list(names)


def parts_of(graphs: Mapping[int, Graph], layers: Sequence[str] | None) -> list[Part]:
    """Returns the finer part first. Without `layers` it searches, and returns no part if it finds no map."""
    if layers is not None and not layers:
        return []

    sizes = [Positions(graphs[pixels], pixels) for pixels in sorted(graphs, reverse=True)]
    parts = _found(sizes) if layers is None else [_named(sizes, layer) for layer in layers]
    parts.sort(key=lambda part: -part.sides[max(graphs)])

    if len(parts) == 2 and parts[0].nodes == parts[1].nodes:
        problem = f"has the same output as {parts[0].layer!r}"
    elif len(parts) == 2 and any(parts[0].sides[pixels] < parts[1].sides[pixels] for pixels in graphs):
        problem = f"is finer than {parts[0].layer!r} only at some image sizes"
    elif sum(part.layout.width for part in parts) > MOST_CHANNELS:
        problem = f"brings the map to more than {MOST_CHANNELS} channels"
    else:
        return parts

    if layers:
        raise _refusal(parts[-1].layer, problem)
    return []


def _named(sizes: Sequence[Positions], layer: str) -> Part:
    nodes = {}
    for size in sizes:
        outputs = [number for number, node in enumerate(size.graph) if layer in node.output_of]
        if not outputs:
            raise _refusal(layer, "returns no tensor from which the features are computed")
        nodes[size.pixels] = outputs[-1]

    grid = sizes[0].grid(nodes[sizes[0].pixels])
    if grid is None:
        raise _no_grid(layer, sizes[0], nodes)

    sides = {size.pixels: size.side(nodes[size.pixels], grid.layout) for size in sizes}
    for size in sizes:
        if not sides[size.pixels]:
            raise _no_grid(layer, size, nodes)
    return Part(layer, grid.layout, nodes, sides)


def _no_grid(layer: str, size: Positions, nodes: Mapping[int, int]) -> UnsupportedModule:
    shape = size.graph[nodes[size.pixels]].shape
    text = ", ".join(str(side) if side > 0 else "N" if side == -1 else f"{-side}N" for side in shape)
    return _refusal(layer, f"returns [{text}] at {size.pixels} pixels, not the image's grid in row-major order")


def _refusal(layer: str, problem: str, advice: str = ADVICE) -> UnsupportedModule:
    return UnsupportedModule(f"feature_map names {layer!r}, which {problem}; {advice}")


def _found(sizes: Sequence[Positions]) -> list[Part]:
    stages = _Stages(sizes[0])
    ends = stages.last_two()
    parts: list[Part] = []
    for end, grid in ends.items():
        source = stages.source(end)
        nodes = {size.pixels: _counterpart(sizes[0], source, size) for size in sizes}
        layout = (sizes[0].grid(source) or grid).layout
        sides = {size.pixels: size.side(nodes[size.pixels], layout) for size in sizes}
        if not all(sides.values()):
            break
        parts.append(Part(stages.name(end, ends) or stages.name(source, ()), layout, nodes, sides))
    return parts


def _counterpart(own: Positions, number: int, other: Positions) -> int:
    """Returns the same node at another size, or -1. Padding and resizing may have changed its number."""
    key = (own.graph[number].op, own.graph[number].layer)
    ours, theirs = (
        [each for each in reversed(size.boxes) if (size.graph[each].op, size.graph[each].layer) == key]
        for size in (own, other)
    )
    return dict(zip(ours, theirs, strict=False)).get(number, -1)


class _Stages:
    """Tells where the stages of a graph end. It sees only the nodes that depend on the images."""

    def __init__(self, positions: Positions) -> None:
        self.positions = positions
        self.graph = positions.graph
        self.readers: dict[int, list[int]] = {number: [] for number in positions.boxes}
        # The nodes after a layer with weights. The image itself is a grid too.
        self.learnt: set[int] = set()
        for number in self.readers:
            for each in self._inputs(number):
                self.readers[each].append(number)
                if each in self.learnt or self.graph[number].op in WITH_WEIGHTS:
                    self.learnt.add(number)

        # The nodes that no branch bypasses.
        self.trunk: set[int] = set()
        furthest = 0
        for number, readers in self.readers.items():
            if furthest <= number:
                self.trunk.add(number)
            furthest = max([furthest, *readers])

    def last_two(self) -> dict[int, Grid]:
        """Returns their ends, the last first. A ViT has one stage, even behind a stem of convolutions."""
        late = [number for number in self._late() if not any(map(self._is_pooling, [number, self.source(number)]))]
        grids = self._grids(late)
        if not grids:
            return {}
        last = max(self.trunk & grids.keys() or grids)
        coarse = grids[last]
        has_tokens = len(self.graph[self.source(last)].shape) == 3

        low, high = (ratio * coarse.side for ratio in STAGE_RATIOS)
        for numbers in (self.trunk, self.learnt):
            earlier = self._grids([number for number in numbers if number < last])
            finer = {number: grid for number, grid in earlier.items() if low <= grid.side <= high}
            if has_tokens and not any(grid.layout.kind == "tokens" for grid in finer.values()):
                break
            if finer:
                end = self._end(sorted(number for number in finer if finer[number].side == finer[max(finer)].side))
                return {last: coarse, end: finer[end]}
        return {last: coarse}

    def source(self, number: int) -> int:
        """Returns the first node that holds the same map, in any layout."""
        grid = self.positions.grid(number)
        source = number
        while grid and self.graph[number].op in ("reshape", "permute", "slice"):
            (number,) = self._inputs(number)
            earlier = self.positions.grid(number)
            if earlier and (earlier.side, earlier.layout.width) == (grid.side, grid.layout.width):
                source = number
        return source

    def name(self, number: int, ends: Iterable[int]) -> str:
        """Returns the outermost layer that ends with the node and holds no other end, or else the node's own."""
        depths = [self._n_common_layers([number, end]) for end in ends if end != number]
        return ".".join(self._path(number)[: max([self._depth(number), *depths]) + 1])

    def _grids(self, numbers: Sequence[int]) -> dict[int, Grid]:
        """A single channel is a gate, or the weights of a pooling."""
        grids = {number: self.positions.grid(number) for number in numbers if number in self.learnt}
        return {number: grid for number, grid in grids.items() if grid and grid.layout.width > 1}

    def _late(self) -> list[int]:
        """Returns the nodes with at most one layer between them and the pooling, as for its keys and values.

        If the last tokens are out of order, the patch embedding must not pass for the map.
        """
        n_layers = dict.fromkeys(self.readers, 0)
        for number in reversed(self.readers):
            counts = self.graph[number].op in WITH_WEIGHTS and not self.positions.is_pooled(number)
            for each in self._inputs(number):
                n_layers[each] = max(n_layers[each], n_layers[number] + counts)
        return [number for number, count in n_layers.items() if count <= 1]

    def _is_pooling(self, number: int) -> bool:
        """Recognises an attention pooling, the powers of GeM, and the products of an adaptive pooling."""
        node = self.graph[number]
        if node.op in WITH_WEIGHTS:
            return self._feeds_attention(number)
        return node.op in ("power", "clamp", "matmul") or node.settings == "pow" or "AttentionPool" in node.layer

    def _feeds_attention(self, number: int) -> bool:
        for reader in self.readers[number]:
            op = self.graph[reader].op
            if op == "attention" or (op == "matmul" and len(self._inputs(reader)) == 2):
                return True
            if op in MOVES and self._feeds_attention(reader):
                return True
        return False

    def _end(self, stage: Sequence[int]) -> int:
        """The next stage may begin before its stride, so take the outermost border after the last block."""
        joins = [number for number in stage if len(self._inputs(number)) > 1 and self.graph[number].settings != "mul"]
        return min((number for number in reversed(stage) if number >= max(joins, default=0)), key=self._depth)

    def _depth(self, number: int) -> int:
        return self._n_common_layers([number, *self.readers[number]])

    def _n_common_layers(self, numbers: Sequence[int]) -> int:
        return len(os.path.commonprefix([self._path(number) for number in numbers]))

    def _path(self, number: int) -> list[str]:
        name = self.graph[number].layer.rpartition(" (")[0]
        return [] if name == "the module" else name.split(".")

    def _inputs(self, number: int) -> list[int]:
        return [each for each in self.graph[number].inputs if each in self.readers]
