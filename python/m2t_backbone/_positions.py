"""Follows the pixels' positions through a graph, to tell which of its values are a grid over the image.

Shapes cannot tell that, since tokens may be in any order. Nor can a changed pixel, which reaches every position of a
deep network. So each element gets the box of the image that it stands for, by rules that need no weights:

- An operator that moves elements moves their boxes.
- A convolution or pooling takes the box at the centre of its kernel, enlarged by the stride.
- A linear layer or a reduction unites the boxes that it reads. Attention keeps that of the query.
- Of two operands, the smaller box counts, so a global gate or a branch that mixes tokens changes nothing.

A box is (-top, -left, bottom, right) in pixels, so that a union is a maximum. The boxes of a node have its shape for
one image, and these four numbers. A side along which they are all equal has the length 1.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor
from torch.nn import functional

from ._evaluation import OTHERS
from ._graph import Graph, Node

MOVES = ("reshape", "expand", "permute", "slice", "take", "cat", "pad")
# Each number of the box of a weight, of padding or of a class token.
NOWHERE = -math.inf
# How far a position may be from the centre of its cell, in cells. The strides of a ResNet shift it by a half.
TOLERANCE = 0.75
MOST_SKIPPED_TOKENS = 256


@dataclass(frozen=True)
class Layout:
    kind: Literal["channels_first", "channels_last", "tokens"]
    width: int
    # The tokens before the patches.
    skipped: int = 0


@dataclass(frozen=True)
class Grid:
    layout: Layout
    side: int


class Positions:
    def __init__(self, graph: Graph, pixels: int) -> None:
        self.graph = graph
        self.pixels = pixels
        self.grids: dict[int, Grid | None] = {}

        # By the numbers of the nodes that depend on the images.
        self.boxes: dict[int, Tensor] = {}
        for number, node in enumerate(graph):
            if node.op == "images" or any(each in self.boxes for each in node.inputs):
                self.boxes[number] = self._follow(node)

    def grid(self, number: int) -> Grid | None:
        """Returns how a node holds the image's grid, if it does with at least two rows."""
        if number not in self.grids:
            grids = (Grid(layout, self.side(number, layout)) for layout in _layouts(self.graph[number].shape))
            self.grids[number] = next((grid for grid in grids if grid.side > 1), None)
        return self.grids[number]

    def side(self, number: int, layout: Layout) -> int:
        """Returns 0 unless the node, read in this layout, is the image's grid in row-major order."""
        if number not in self.boxes or layout not in _layouts(self.graph[number].shape):
            return 0

        shape = _shape(self.graph[number])
        channels = 1 if layout.kind == "channels_first" else len(shape) - 1
        del shape[channels]
        boxes = self.boxes[number].amax(channels).expand(*shape, 4).reshape(-1, 4)
        skipped, boxes = boxes.tensor_split([layout.skipped])
        side = math.isqrt(len(boxes))

        # No patch may be skipped: the last quarter of unrolled tokens is a coarser grid by itself.
        if side > 1 and (_size(skipped) <= _size(boxes).max()).any():
            return 0

        centres = (boxes[:, 2:] - boxes[:, :2]).view(side, side, 2) / 2 * side / self.pixels
        down_and_across = torch.stack([centres[..., 0].T, centres[..., 1]])
        is_near = ((down_and_across - torch.arange(side) - 0.5).abs() < TOLERANCE).all()
        return side if is_near and (down_and_across.diff() > 0).all() else 0

    def is_pooled(self, number: int) -> bool:
        return self.boxes[number].numel() == 4

    def _follow(self, node: Node) -> Tensor:
        if node.op == "images":
            top, left = torch.meshgrid([torch.arange(self.pixels, dtype=torch.float32)] * 2, indexing="ij")
            return torch.stack([-top, -left, top + 1, left + 1], -1)[None, None]

        if node.op in MOVES:
            whole = [self._of(each).expand(*_shape(self.graph[each]), 4) for each in node.inputs]
            return _shortened(_moved(node, whole))
        if node.op in ("conv2d", "max_pool", "avg_pool"):
            return self._under_kernel(node)

        if node.op in ("binary", "where"):
            boxes = functools.reduce(_smaller, [self.boxes[each] for each in node.inputs if each in self.boxes])
        elif node.op == "matmul":
            boxes = self._of_product(node)
        elif node.op in ("linear", "attention"):
            boxes = self._of(node.inputs[0]).amax(-2, keepdim=len(self.graph[node.inputs[1]].shape) > 1)
        elif node.op in ("sum", "mean", "max", "norm"):
            boxes = self._of(node.inputs[0]).amax(node.settings["dims"], keepdim=True)
        else:
            return self._of(node.inputs[0])
        return _shortened(boxes[(None,) * (len(node.shape) + 1 - boxes.dim())])

    def _of(self, number: int) -> Tensor:
        if number in self.boxes:
            return self.boxes[number]
        return torch.full([1] * len(self.graph[number].shape) + [4], NOWHERE, dtype=torch.float32)

    def _under_kernel(self, node: Node) -> Tensor:
        boxes = self._of(node.inputs[0]).amax(1, keepdim=True)
        settings = node.settings
        kernel = settings.get("kernel_size") or _shape(self.graph[node.inputs[1]])[2:]

        for axis, side in enumerate(_shape(node)[2:]):
            dim = 2 + axis
            stride = settings["stride"][axis]
            # Twice the place of the kernel's first centre, which may lie between two elements.
            doubled = (kernel[axis] - 1) * settings.get("dilation", [1, 1])[axis] - 2 * settings["padding"][axis]
            if side == 1 or boxes.shape[dim] == 1:
                boxes = boxes.amax(dim, keepdim=True)
            elif stride > 1 or doubled:
                places = [stride * torch.arange(side) + (doubled + up) // 2 for up in (0, 1)]
                before, after = (boxes.index_select(dim, each.clamp(0, boxes.shape[dim] - 1)) for each in places)
                boxes = _smaller(before, after)
                boxes[..., axis::2] += boxes[..., axis::2].sum(-1, keepdim=True).clamp_min(0) * (stride - 1) / 2
        return boxes

    def _of_product(self, node: Node) -> Tensor:
        left, right = (self._of(each) for each in node.inputs)

        # A constant matrix resizes. Its largest weights say where an element comes from.
        for boxes, other, inner in [(left, node.inputs[1], 0), (right, node.inputs[0], 1)]:
            matrix = self.graph[other].constant
            dim = -2 - inner
            if matrix is not None and matrix.dim() == 2 and boxes.shape[dim] > 1 and not self.graph[other].settings:
                return boxes.index_select(dim, matrix.abs().argmax(inner))

        # Between equals the rows count, which are the queries of an attention.
        rows = left.amax(-2, keepdim=True)
        columns = right.amax(-3, keepdim=True)
        return torch.where(_size(rows) <= _size(columns), rows, columns)


def _layouts(shape: Sequence[int]) -> list[Layout]:
    """Returns those that the shape allows."""
    if len(shape) not in (3, 4) or shape[0] != -1:
        return []
    if len(shape) == 3:
        counts = (shape[1] - side**2 for side in range(math.isqrt(shape[1]), 0, -1))
        return [Layout("tokens", shape[2], skipped) for skipped in counts if skipped <= MOST_SKIPPED_TOKENS]

    first = [Layout("channels_first", shape[1])] if shape[2] == shape[3] else []
    last = [Layout("channels_last", shape[3])] if shape[1] == shape[2] else []
    return first + last


def _shape(node: Node) -> list[int]:
    """Returns that for one image."""
    return [abs(side) for side in node.shape]


def _moved(node: Node, inputs: Sequence[Tensor]) -> Tensor:
    if node.op in ("reshape", "expand"):
        return OTHERS[node.op](*inputs, [*_shape(node), 4])
    if node.op == "permute":
        return inputs[0].permute(*node.settings["order"], -1)
    if node.op == "pad":
        widths = [width for pair in reversed(node.settings["widths"]) for width in pair]
        return functional.pad(inputs[0], [0, 0, *widths], value=NOWHERE)
    return OTHERS[node.op](*inputs, **node.settings)


def _shortened(boxes: Tensor) -> Tensor:
    for dim in sorted(range(boxes.dim() - 1), key=boxes.stride):
        if boxes.shape[dim] > 1:
            first = boxes.narrow(dim, 0, 1)
            if boxes.stride(dim) == 0 or torch.equal(first.expand_as(boxes), boxes):
                boxes = first
    # A view would keep the long tensor alive.
    return boxes.clone()


def _smaller(one: Tensor, other: Tensor) -> Tensor:
    """Boxes of one size meet halfway, so the sum of a map and its mirror image is no grid."""
    excess = _size(one) - _size(other)
    return torch.where(excess < 0, one, torch.where(excess > 0, other, (one + other) / 2))


def _size(boxes: Tensor) -> Tensor:
    """Returns height plus width, which is infinite for an element without a position."""
    return boxes.sum(-1, keepdim=True).abs()
