"""Functions and operators that PyTorch would take apart for one number of images, or without regard to gradients."""

from __future__ import annotations

import functools
import itertools
import math
import operator
from collections.abc import Callable
from typing import Any

import torch
from torch.nn import functional

from .graph import SHAPE, Unsupported

aten = torch.ops.aten


def _cdist(x1: Any, x2: Any, p: float = 2.0, compute_mode: str = "use_mm_for_euclid_dist_if_necessary") -> Any:
    modes = ["use_mm_for_euclid_dist_if_necessary", "use_mm_for_euclid_dist", "donot_use_mm_for_euclid_dist"]
    return aten._cdist_forward(x1, x2, float(p), modes.index(compute_mode))


def _pdist(input: Any, p: float = 2.0) -> Any:
    rows = torch.arange(input.shape[0])
    return _cdist(input, input, p, "donot_use_mm_for_euclid_dist")[rows[:, None] < rows]


def _fill_diagonal(x: Any, fill_value: float) -> Any:
    x.diagonal().fill_(fill_value)
    return x


def _cov(input: Any, *, correction: int = 1) -> Any:
    centred = input - input.mean(-1, keepdim=True)
    return centred @ centred.t() / (input.shape[-1] - correction)


def _corrcoef(input: Any) -> Any:
    covariance = _cov(input)
    deviations = covariance.diagonal().sqrt()
    return (covariance / deviations[:, None] / deviations).clamp(-1, 1)


def _one_hot(tensor: Any, num_classes: Any = -1) -> Any:
    if isinstance(num_classes, int) and num_classes < 0:
        raise Unsupported("lets one_hot count the classes, so its shape depends on values; give num_classes")
    return (tensor[..., None] == torch.arange(num_classes)).long()


def _cross_entropy(input: Any, target: Any, **options: Any) -> Any:
    if not target.is_floating_point() or any(options[key] is not None for key in ("weight", "size_average", "reduce")):
        return functional.cross_entropy(input, target, **options)

    if smoothing := options["label_smoothing"]:
        target = target * (1 - smoothing) + smoothing / input.shape[1]
    losses = -(input.log_softmax(1) * target).sum(1)
    return losses if options["reduction"] == "none" else getattr(losses, options["reduction"])()


def _batch_norm(input: Any, running_mean: Any, running_var: Any, **options: Any) -> Any:
    if running_mean is not None and not options["training"]:
        x = (input.movedim(1, -1) - running_mean) / (running_var + options["eps"]).sqrt()
        x = x if options["weight"] is None else x * options["weight"]
        return (x if options["bias"] is None else x + options["bias"]).movedim(-1, 1)
    if running_mean is not None:
        others = [0, *range(2, input.dim())]
        with torch.no_grad():
            running_mean.lerp_(input.mean(others), options["momentum"])
            running_var.lerp_(input.var(others), options["momentum"])
        running_mean = running_var = None
    return functional.batch_norm(input, running_mean, running_var, **options)


def _linspace(start: Any, end: Any, steps: Any, **options: Any) -> Any:
    if isinstance(steps, int):
        return torch.linspace(start, end, steps, **options)
    return (start + torch.arange(steps) / (steps - 1) * (end - start)).to(options.get("dtype") or torch.float32)


def _pad(input: Any, pad: Any, mode: str = "constant", value: Any = None) -> Any:
    if mode != "constant":
        raise Unsupported(f"pads in the mode {mode}, which m2t lacks")
    for place, n in enumerate(pad):
        dim, is_end = -1 - place // 2, place % 2
        if n < 0:
            input = input.narrow(dim, 0 if is_end else -n, input.shape[dim] + n)
        elif n > 0:
            border = input.new_full([*input.shape[:dim], n, *input.shape[input.dim() + dim + 1 :]], value or 0)
            input = torch.cat([input, border] if is_end else [border, input], dim)
    return input


def _dropout(input: Any, p: Any = 0.5, training: bool = True, inplace: bool = False) -> Any:
    if not training:
        return input
    kept = (torch.rand(input.shape) >= p) / (1 - p)
    return input.mul_(kept) if inplace else input * kept


def _normal(shape: Any, dtype: Any = None, **placement: Any) -> Any:
    quantiles = (2 * torch.rand(shape, dtype=torch.float64) - 1).erfinv() * math.sqrt(2)
    return quantiles.to(dtype or torch.float32)


def _randint(*arguments: Any, dtype: Any = None, **placement: Any) -> Any:
    low, high, shape = (0, *arguments)[-3:]
    return (torch.rand(shape, dtype=torch.float64) * (high - low) + low).floor().to(dtype or torch.int64)


def _tensor(data: Any, **options: Any) -> Any:
    if isinstance(data, torch.SymInt):
        return torch.full((), data, **{"dtype": torch.int64} | options)
    return torch.full((), data, **options) if isinstance(data, torch.SymFloat) else torch.tensor(data, **options)


def _triangle_indices(is_inside: Callable[[Any, int], Any], row: Any, col: Any, offset: int = 0, **options: Any) -> Any:
    rows, columns = torch.broadcast_tensors(torch.arange(row)[:, None], torch.arange(col))
    return torch.stack([rows, columns])[:, is_inside(columns - rows, offset)]


def _diagonal(input: Any, offset: Any = 0, dim1: int = 0, dim2: int = 1) -> Any:
    if isinstance(offset, int):
        return input.diagonal(offset, dim1, dim2)
    rest = aten.slice(input, dim2, offset) if offset >= 0 else aten.slice(input, dim1, -offset)
    return rest.diagonal(0, dim1, dim2)


def _diag(input: Any, diagonal: Any = 0) -> Any:
    return _diagonal(input, diagonal).clone() if input.dim() == 2 else input.diag(diagonal)


def _repeat_interleave(input: Any, repeats: Any, dim: int | None = None) -> Any:
    if isinstance(repeats, torch.Tensor):
        raise Unsupported(SHAPE)
    x = input.flatten() if dim is None else input
    return x.index_select(dim or 0, torch.arange(x.shape[dim or 0] * repeats) // repeats)


def _split_with_sizes(x: Any, sizes: Any, dim: int = 0) -> Any:
    ends = itertools.accumulate(sizes, initial=0)
    return [aten.slice(x, dim, start, end) for start, end in itertools.pairwise(ends)]


def _split(x: Any, size: Any, dim: int = 0) -> Any:
    n_parts = int((x.shape[dim] + size - 1) // size)
    return _split_with_sizes(x, [size] * (n_parts - 1) + [x.shape[dim] - size * (n_parts - 1)], dim)


def _kthvalue(x: Any, k: Any, dim: int = -1, keepdim: bool = False) -> Any:
    parts = (part.select(dim, k - 1) for part in x.sort(dim))
    return tuple(part.unsqueeze(dim) if keepdim else part for part in parts)


def _median(x: Any, dim: int | None = None, keepdim: bool = False) -> Any:
    if dim is None:
        return _median(x.flatten(), 0)[0]
    return _kthvalue(x, (x.shape[dim] + 1) // 2, dim, keepdim)


def _roll(x: Any, shifts: Any, dims: Any = ()) -> Any:
    if not dims:
        return _roll(x.flatten(), shifts, [0]).view(x.shape)
    for shift, dim in zip(shifts, dims, strict=True):
        x = x.index_select(dim, (torch.arange(x.shape[dim]) - shift) % x.shape[dim])
    return x


def _masked_select(x: Any, mask: Any) -> Any:
    x, mask = torch.broadcast_tensors(x, mask)
    return x[mask]


# PyTorch's own decompositions of the next three have a gradient of 0 times infinity in a branch that is not taken.
def _softplus(x: Any, beta: float = 1, threshold: float = 20) -> Any:
    return torch.where(x * beta > threshold, x, (x * beta).clamp(max=threshold).exp().log1p() / beta)


def _elu(x: Any, alpha: float = 1, scale: float = 1, input_scale: float = 1) -> Any:
    return scale * torch.where(x > 0, x, alpha * (x.clamp(max=0) * input_scale).expm1())


def _binary_cross_entropy(x: Any, target: Any, weight: Any = None, reduction: int = 1) -> Any:
    p = x.detach()
    losses = (target - 1) * (-p).log1p().clamp(min=-100) - target * p.log().clamp(min=-100)
    slope = (p - target.detach()) / ((1 - p) * p).clamp(min=1e-12)
    losses = (losses + (x - p) * slope) * (1 if weight is None else weight)
    return losses if reduction == 0 else losses.mean() if reduction == 1 else losses.sum()


FUNCTIONS: dict[Any, Callable[..., Any]] = {
    # torch.distributions checks the values of its arguments with this.
    torch._is_all_true: lambda valid: True,
    torch.cdist: _cdist,
    torch.pdist: _pdist,
    torch.Tensor.fill_diagonal_: _fill_diagonal,
    torch.tensor: _tensor,
    torch.triu_indices: functools.partial(_triangle_indices, operator.ge),
    torch.tril_indices: functools.partial(_triangle_indices, operator.le),
    torch.diagonal: _diagonal,
    torch.Tensor.diagonal: _diagonal,
    torch.diag: _diag,
    torch.Tensor.diag: _diag,
    torch.repeat_interleave: _repeat_interleave,
    torch.Tensor.repeat_interleave: _repeat_interleave,
    torch.cov: _cov,
    torch.Tensor.cov: _cov,
    torch.corrcoef: _corrcoef,
    torch.linspace: _linspace,
    functional.pad: _pad,
    functional.dropout: _dropout,
    functional.batch_norm: _batch_norm,
    functional.one_hot: _one_hot,
    functional.cross_entropy: _cross_entropy,
}
# All other random operators in terms of `rand`.
DRAWS: dict[str, Callable[..., Any]] = {
    "randn": _normal,
    "randint": _randint,
    "rand_like": lambda x, dtype=None, **placement: torch.rand(x.shape, dtype=dtype or x.dtype),
    "randn_like": lambda x, dtype=None, **placement: _normal(x.shape, dtype or x.dtype),
    "randperm": lambda n, **placement: torch.rand(n, dtype=torch.float64).argsort(),
    "bernoulli": lambda x, p=None: (torch.rand(x.shape) < (x if p is None else p)).to(x.dtype),
    "uniform": lambda x, low=0, high=1: torch.rand(x.shape, dtype=x.dtype) * (high - low) + low,
    "normal_functional": lambda x, mean=0, std=1: _normal(x.shape, x.dtype) * std + mean,
}
OPERATORS: dict[str, Callable[..., Any]] = {
    **DRAWS,
    "split": _split,
    "split_with_sizes": _split_with_sizes,
    "unbind": lambda x, dim=0: [x.select(dim, index) for index in range(x.shape[dim])],
    "roll": _roll,
    "kthvalue": _kthvalue,
    "median": _median,
    "masked_select": _masked_select,
    "softplus": _softplus,
    "elu": _elu,
    "celu": lambda x, alpha=1: _elu(x, alpha, 1, 1 / alpha),
    "binary_cross_entropy": _binary_cross_entropy,
}
