"""`save_loss`: writes a PyTorch function as a file that a recipe can name."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .._programs import AnyPath


def save_loss(
    loss: Callable[..., Any],
    path: AnyPath,
    *,
    low_dim: int = 256,
    feature_dim: int = 2048,
    batch_size: int | None = None,
    views: int = 2,
    large_views: int = 2,
) -> Path:
    """Saves a loss for the recipe key `loss_function`, and returns the file's path.

    `loss` is a function, a module, or the class of a module, whose constructor may take `low_dim` and `feature_dim`.
    Its parameters name what it needs: `features`, `projection`, `prediction` and `target` of a pair of views, or
    `projections`, `predictions` and `targets` of all views, `progress` and `teacher_momentum`. Numbers with a default
    become keys of the recipe. It returns a dict of scalar terms, whose sum is minimised. A term without a gradient is
    only logged. Its parameters and buffers become a part of the run, and `loss` itself stays as it is.

    The file works for any sizes. The keywords matter only for a loss that fixes a size, as `len(x)`, `math.sqrt(width)`
    and a loop over the views do.

    Raises InputError, with the line of your code, if the loss keeps state outside tensors, has shapes or branches that
    depend on values, or uses an operator that m2t lacks. Raises FileExistsError if `path` is another file than an
    unedited loss.
    """
    from m2t_backbone import _outputs

    from .file import content

    sizes = {"low_dim": low_dim, "feature_dim": feature_dim, "views": views, "large_views": large_views}
    recorded = content(loss, name_of(loss), sizes | ({"images": batch_size} if batch_size else {}))
    to = Path(path)
    with tempfile.TemporaryDirectory(prefix=".m2t-", dir=to.parent) as scratch:
        draft = Path(scratch, to.name)
        draft.write_bytes(recorded)
        _outputs.replace(draft, to, "a loss")
    return to


def name_of(loss: Callable[..., Any]) -> str:
    """Returns a name that suits a file and a metric."""
    function = getattr(loss, "func", loss)
    name = getattr(function, "__name__", type(function).__name__)
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name) if isinstance(function, type) else name
    return re.sub(r"[^a-z0-9_]+", "_", name.lower()).strip("_")[:40] or "loss"


def stand_in(loss: Callable[..., Any]) -> str:
    """Returns the text of a loss that runs at any size, and for which m2t chooses the same recipe."""
    from .call import OF_ALL_VIEWS, parameters_of
    from .file import numbers_of

    keys = [f"key {name} {float(default)!r}" for name, default in numbers_of(loss).items()]
    taken = [name for name in parameters_of(loss) if name in OF_ALL_VIEWS]
    nodes = ["features", *(["views", *taken] if taken else [])]
    return ";".join(["m2t-loss 2 stand_in", *keys, *nodes, "term own %0", "end"])
