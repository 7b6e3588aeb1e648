"""`save_loss`: writes a PyTorch function as a file that a recipe can name."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ._programs import AnyPath


def save_loss(loss: Callable[..., Any], path: AnyPath, *, low_dim: int = 256, feature_dim: int = 2048) -> Path:
    """Saves a loss for the recipe key `loss_function`, and returns the file's path.

    The parameters of `loss` name what it needs of a view: `features`, `projection`, `prediction` and `target`. Each
    has a row per image, and none is normalised. It returns a dict of scalar terms, whose sum is minimised.

    The file works for any number of images and any widths. Only a function that fixes a width, by a constant or by
    `math.sqrt(width)`, needs the run's `low_dim`, or the width of its features as `feature_dim`.

    Raises InputError, with the line of your code, if the function draws random numbers, keeps state, has shapes or
    branches that depend on values, or uses an operator that m2t lacks. Raises FileExistsError if `path` is another
    file than an unedited loss.
    """
    from m2t_backbone import _outputs

    from ._loss_tracer import record

    text = record(loss, name_of(loss), low_dim, feature_dim)
    to = Path(path)
    with tempfile.TemporaryDirectory(prefix=".m2t-", dir=to.parent) as scratch:
        draft = Path(scratch, to.name)
        draft.write_text(text, encoding="ascii")
        _outputs.replace(draft, to, "a loss")
    return to


def name_of(loss: Callable[..., Any]) -> str:
    """Returns a name that suits a file and a metric."""
    function = getattr(loss, "func", loss)
    name = getattr(function, "__name__", type(function).__name__)
    return re.sub(r"[^a-z0-9_]+", "_", name.lower()).strip("_")[:40] or "loss"
