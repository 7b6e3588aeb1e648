"""Writes ATen operators as the fewer ones that workers run.

`worker/training/src/training/objective/function/operators.rs` lists those.
A rule gets the graph, the operator's result, and its arguments. It returns a node for each tensor of the result, or
None for one that cannot be used. Its parameters are those of ATen's schema, so a call with further ones is refused.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import torch

from .graph import Graph, Unsupported

Rule = Callable[..., Any]
RULES: dict[str, Rule] = {}

_UNARY = (
    "abs neg exp expm1 log log1p sqrt rsqrt reciprocal sin cos tan acos asin atan sinh cosh tanh erf erfinv "
    "sinc lgamma digamma sign floor ceil round trunc relu sigmoid"
)
_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
_END = 2**40


def rule(names: str) -> Callable[[Rule], Rule]:
    def register(function: Rule) -> Rule:
        RULES.update(dict.fromkeys(names.split(), function))
        return function

    return register


def named_rule(names: str) -> Callable[[Rule], Rule]:
    """Registers a rule that first takes the operator's name."""

    def register(function: Rule) -> Rule:
        RULES.update({name: functools.partial(function, name) for name in names.split()})
        return function

    return register


# --- elementwise ---


@named_rule(_UNARY + " maximum minimum xlogy logaddexp atan2")
def _elementwise(name: str, g: Graph, y: Any, *operands: Any) -> Any:
    return g(name, *(g.tensor(x, y.dtype) for x in operands))


@named_rule("add sub rsub mul div true_divide")
def _arithmetic(name: str, g: Graph, y: Any, a: Any, b: Any, alpha: Any = 1, rounding_mode: Any = None) -> Any:
    if rounding_mode is not None:
        return g.cast(g(rounding_mode, g("div", g("double", a), g("double", b))), y.dtype)

    a, b = (g.tensor(x, y.dtype) if isinstance(x, torch.Tensor) else x for x in (a, b))
    if name == "rsub":
        a, b = b, a
    if not isinstance(alpha, int) or alpha != 1:
        b = g("mul", b, alpha)
    result = g({"rsub": "sub", "true_divide": "div"}.get(name, name), a, b)
    return g.cast(result, y.dtype) if y.dtype == torch.bool else result


@named_rule(" ".join(_COMPARISONS))
def _comparison(name: str, g: Graph, y: Any, a: Any, b: Any) -> Any:
    return g(name, a, b)


@named_rule("logical_and logical_or logical_xor logical_not bitwise_and bitwise_or bitwise_xor bitwise_not")
def _logic(name: str, g: Graph, y: Any, *operands: Any) -> Any:
    if y.dtype != torch.bool:
        raise Unsupported(f"applies {name} to integers, which m2t does only for masks")
    masks = [g.tensor(x, torch.bool) for x in operands]
    operator = name.partition("_")[2]
    return g("eq", *masks, 0) if operator == "not" else g("ne" if operator == "xor" else operator, *masks)


@rule("pow")
def _pow(g: Graph, y: Any, x: Any, exponent: Any) -> Any:
    if isinstance(exponent, torch.Tensor):
        return g("pow", g.tensor(x, y.dtype), g.tensor(exponent, y.dtype))
    return g("pow_by", g.tensor(x, y.dtype), exponent)


@rule("clamp clamp_min")
def _clamp(g: Graph, y: Any, x: Any, low: Any = None, high: Any = None) -> Any:
    x = g.tensor(x, y.dtype)
    for bound, by_number, by_tensor in ((low, "clamp_min", "maximum"), (high, "clamp_max", "minimum")):
        if bound is not None:
            x = g(by_tensor if isinstance(bound, torch.Tensor) else by_number, x, bound)
    return x


RULES["clamp_max"] = lambda g, y, x, high: _clamp(g, y, x, None, high)
RULES["where"] = lambda g, y, mask, a, b: g("where", mask, g.tensor(a, y.dtype), g.tensor(b, y.dtype))
RULES["masked_fill"] = lambda g, y, x, mask, value: g("where", mask, g.tensor(value, y.dtype), x)
RULES["floor_divide"] = lambda g, y, a, b: g.cast(g.floor_divide(a, b), y.dtype)
RULES["remainder"] = lambda g, y, a, b: g.cast(g.remainder(a, b), y.dtype)
RULES["isnan"] = lambda g, y, x: g("ne", x, x)
RULES["isinf"] = lambda g, y, x: g("eq", g("abs", x), math.inf)
RULES["exp2"] = lambda g, y, x: _pow(g, y, 2, x)
RULES["log2"] = lambda g, y, x: g("div", g("log", g.tensor(x, y.dtype)), math.log(2))
RULES["log10"] = lambda g, y, x: g("div", g("log", g.tensor(x, y.dtype)), math.log(10))
RULES["log_sigmoid_forward"] = lambda g, y, x: (g("log_sigmoid", x), None)

# --- copies and new tensors; the tracer has removed the arguments for device and memory format ---

RULES["detach"] = lambda g, y, x: g("detach", x)
RULES["alias"] = lambda g, y, x: g.tensors[id(x)][1]
RULES["clone"] = lambda g, y, x: g("clone", x)
RULES["contiguous"] = lambda g, y, x: g("contiguous", x)
RULES["_to_copy"] = RULES["convert_element_type"] = lambda g, y, x, dtype=None: g("clone", g.cast(x, y.dtype))
RULES["copy"] = lambda g, y, x, source, non_blocking=False: g("expand", g.cast(source, y.dtype), *y.shape)


def _filled(g: Graph, y: Any, value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return g("clone", g("expand", g.cast(value, y.dtype), *y.shape))
    return g("full", g.cast(value, y.dtype), *y.shape)


for _name, _value in (("zeros", 0), ("ones", 1), ("empty", 0)):
    rule(f"{_name} {_name}_like new_{_name}")(lambda g, y, *_, dtype=None, value=_value: _filled(g, y, value))
RULES["zero"] = RULES["zeros"]
rule("full full_like new_full fill scalar_tensor")(lambda g, y, *given, dtype=None: _filled(g, y, given[-1]))


@rule("arange")
def _arange(g: Graph, y: Any, *bounds: Any, dtype: Any = None) -> Any:
    numbers = g.cast(g("arange", y.shape[0]), y.dtype)
    if len(bounds) == 3:
        numbers = g("mul", numbers, bounds[2])
    return numbers if len(bounds) == 1 else g("add", numbers, bounds[0])


RULES["rand"] = lambda g, y, size, dtype=None: g.cast(g("uniform", *y.shape), y.dtype)
RULES["eye"] = lambda g, y, *sizes, dtype=None: g.cast(g("eye", *y.shape), y.dtype)

# --- reductions ---


def _dims(x: Any, dim: Any) -> list[int]:
    return [dim] if isinstance(dim, int) else list(dim or range(x.dim()))


def _reduced(g: Graph, y: Any, node: Any) -> Any:
    """Workers keep the reduced dimensions."""
    return g("reshape", node, *y.shape)


@named_rule("sum mean amax amin logsumexp any all")
def _reduction(name: str, g: Graph, y: Any, x: Any, dim: Any = None, keepdim: bool = False, dtype: Any = None) -> Any:
    operator = {"any": "amax", "all": "amin"}.get(name, name)
    return _reduced(g, y, g(operator, g.tensor(x, y.dtype), *_dims(x, dim)))


@named_rule("var std")
def _spread(name: str, g: Graph, y: Any, x: Any, dim: Any = None, correction: Any = None, keepdim: bool = False) -> Any:
    return _reduced(g, y, g(name, x, 1 if correction is None else correction, *_dims(x, dim)))


@named_rule("var_mean std_mean")
def _moments(name: str, g: Graph, y: Any, x: Any, dim: Any = None, **options: Any) -> Any:
    return _spread(name[:3], g, y[0], x, dim, **options), _reduction("mean", g, y[1], x, dim)


@rule("linalg_vector_norm norm")
def _norm(g: Graph, y: Any, x: Any, p: Any = 2, dim: Any = None, keepdim: bool = False, dtype: Any = None) -> Any:
    return _reduced(g, y, g("norm", g.tensor(x, y.dtype), 2 if p is None else p, *_dims(x, dim)))


@named_rule("argmax argmin")
def _position(name: str, g: Graph, y: Any, x: Any, dim: Any = None, keepdim: bool = False) -> Any:
    return _reduced(g, y, g(name, g("reshape", x, -1), 0) if dim is None else g(name, x, dim))


@named_rule("max min")
def _extreme(name: str, g: Graph, y: Any, x: Any, dim: Any = None, keepdim: bool = False) -> Any:
    if dim is None:
        return _reduction(f"a{name}", g, y, x)
    positions = g(f"arg{name}", x, dim)
    return _reduced(g, y[0], g("gather", x, dim, positions)), _reduced(g, y[1], positions)


@rule("sort")
def _sort(g: Graph, y: Any, x: Any, dim: int = -1, descending: bool = False, stable: Any = None) -> Any:
    positions = g("argsort", x, dim, descending)
    return g("gather", x, dim, positions), positions


@rule("topk")
def _topk(g: Graph, y: Any, x: Any, k: Any, dim: int = -1, largest: bool = True, is_sorted: bool = True) -> Any:
    positions = g("slice", g("argsort", x, dim, largest), dim, 0, k, 1)
    return g("gather", x, dim, positions), positions


RULES["_softmax"] = lambda g, y, x, dim, half_to_float: g("softmax", x, dim)
RULES["_log_softmax"] = lambda g, y, x, dim, half_to_float: g("log_softmax", x, dim)
RULES["cumsum"] = lambda g, y, x, dim, dtype=None: g("cumsum", g.tensor(x, y.dtype), dim)

# --- shapes ---

rule("view _unsafe_view _reshape_alias squeeze unsqueeze")(lambda g, y, x, *_: g("reshape", x, *y.shape))
RULES["expand"] = lambda g, y, x, size, implicit=False: g("expand", x, *y.shape)
RULES["permute"] = lambda g, y, x, dims: g("permute", x, *dims)
RULES["t"] = lambda g, y, x: g("permute", x, *reversed(range(x.dim())))
RULES["select"] = lambda g, y, x, dim, index: g("select", x, dim, index)
RULES["diagonal"] = lambda g, y, x, offset=0, dim1=0, dim2=1: g("diagonal", x, offset, dim1, dim2)
RULES["flip"] = lambda g, y, x, dims: g("flip", x, *dims)
RULES["tril"] = lambda g, y, x, diagonal=0: g("tril", x, diagonal)
RULES["triu"] = lambda g, y, x, diagonal=0: g("triu", x, diagonal)
RULES["cat"] = lambda g, y, parts, dim=0: g("cat", dim, *(g.tensor(x, y.dtype) for x in parts))


@rule("transpose")
def _transpose(g: Graph, y: Any, x: Any, one: int, other: int) -> Any:
    dims = list(range(x.dim()))
    dims[one], dims[other] = dims[other], dims[one]
    return g("permute", x, *dims)


@rule("slice")
def _slice(g: Graph, y: Any, x: Any, dim: int = 0, start: Any = None, end: Any = None, step: Any = 1) -> Any:
    is_open = end is None or (isinstance(end, int) and end > _END)
    return g("slice", x, dim, 0 if start is None else start, _END if is_open else end, step)


@rule("broadcast_in_dim")
def _broadcast(g: Graph, y: Any, x: Any, shape: Any, dims: list[int]) -> Any:
    sizes = [x.shape[dims.index(dim)] if dim in dims else 1 for dim in range(y.dim())]
    return g("expand", g("reshape", x, *sizes), *y.shape)


# --- indices; gradients of `index_select` and `scatter` are deterministic on CPUs, unlike those of `index` ---

RULES["index_select"] = lambda g, y, x, dim, index: g("index_select", x, dim, g("reshape", index, -1))
RULES["gather"] = lambda g, y, x, dim, index, sparse_grad=False: g("gather", x, dim, index)


@named_rule("scatter scatter_add")
def _scatter(name: str, g: Graph, y: Any, x: Any, dim: int, index: Any, source: Any) -> Any:
    if not isinstance(source, torch.Tensor):
        source = g("full", g.cast(source, y.dtype), *index.shape)
    return g(name, x, dim, index, source)


def _flattened(g: Graph, x: Any, indices: list[Any]) -> tuple[Any, int, Any]:
    """Returns `x` with its indexed dimensions as one, that dimension, and the index into it."""
    dims = [dim for dim, index in enumerate(indices) if index is not None]
    if dims[-1] - dims[0] >= len(dims):
        raise Unsupported("indexes dimensions that are not adjacent, which m2t lacks; transpose the tensor first")

    position: Any = 0
    for dim in dims:
        index = indices[dim]
        from_start = g("add", index, g("mul", g("long", g("lt", index, 0)), x.shape[dim]))
        position = g("add", g("mul", position, x.shape[dim]), from_start)
    return g("reshape", x, *x.shape[: dims[0]], -1, *x.shape[dims[-1] + 1 :]), dims[0], position


@rule("index _unsafe_index")
def _index(g: Graph, y: Any, x: Any, indices: list[Any]) -> Any:
    flat, dim, position = _flattened(g, x, indices)
    return g("reshape", g("index_select", flat, dim, g("reshape", position, -1)), *y.shape)


@rule("index_put")
def _index_put(g: Graph, y: Any, x: Any, indices: list[Any], values: Any, accumulate: bool = False) -> Any:
    *skipped, mask = indices
    if mask.dtype == torch.bool and all(index is None for index in skipped) and values.dim() == 0 and not accumulate:
        mask = g("reshape", mask, *mask.shape, *[1] * (x.dim() - len(skipped) - mask.dim()))
        return g("where", mask, g.tensor(values, y.dtype), x)

    numbers = torch.arange(x.numel()).view(x.shape)
    places = torch.ops.aten.index(numbers, indices)
    source = g("reshape", g("expand", g.tensor(values, y.dtype), *places.shape), -1)
    flat = g("scatter_add" if accumulate else "scatter", g("reshape", x, -1), 0, g("reshape", places, -1), source)
    return g("reshape", flat, *y.shape)


# --- matrices ---

RULES["mm"] = RULES["bmm"] = lambda g, y, a, b: g("matmul", a, b)
RULES["_cdist_forward"] = lambda g, y, a, b, p, mode: g("cdist", a, b, p, mode or 0)
RULES["_linalg_slogdet"] = lambda g, y, x: (g("det_sign", x), g("log_abs_det", x), None, None)
RULES["_linalg_det"] = lambda g, y, x: (g("det", x), None, None)
RULES["_linalg_svd"] = lambda g, y, x, *_, driver=None: (None, g("svdvals", x), None)
RULES["_linalg_eigh"] = lambda g, y, x, part="L", compute_v=True: (g("eigvalsh", x, part == "U"), None)
RULES["linalg_inv_ex"] = lambda g, y, x, check_errors=False: (g("inverse", x), None)
RULES["linalg_cholesky_ex"] = lambda g, y, x, upper=False, check_errors=False: (g("cholesky", x, upper), None)


@rule("_linalg_solve_ex")
def _solve(g: Graph, y: Any, a: Any, b: Any, check_errors: bool = False) -> Any:
    if b.dim() == a.dim() - 1 > 1 and y[0].dim() == b.dim():
        # A vector for each matrix.
        x = g("reshape", g("matmul", g("inverse", a), g("reshape", b, *b.shape, 1)), *y[0].shape)
        return x, None, None, None
    return g("matmul", g("inverse", a), b), None, None, None


@rule("linalg_solve_triangular")
def _solve_triangular(g: Graph, y: Any, a: Any, b: Any, *, upper: bool) -> Any:
    return g("matmul", g("inverse", g("triu" if upper else "tril", a, 0)), b)
