"""Classes of images, as `m2t predict` finds them."""

from __future__ import annotations

import csv
import json
import os
import tempfile
from dataclasses import dataclass
from pathlib import Path

from . import _programs
from ._programs import AnyPath
from ._weights import Side


@dataclass(frozen=True)
class Predictions:
    """A path, a class and a confidence for each image. One that cannot be decoded has None for the last two."""

    files: list[str]
    classes: list[str | None]
    confidences: list[float | None]
    accuracy: float
    """The share of right answers to expect, by cross-validation on the labelled images."""


def predict(
    encoder: AnyPath,
    images: AnyPath,
    *,
    labels: AnyPath,
    best: bool = False,
    side: Side | None = None,
    pixels: int | None = None,
    gpu: int | str | None = None,
) -> Predictions:
    """Labels the folder `images` with a classifier that is fitted to `labels`, which has one folder per class.

    `encoder` and the other arguments are those of `embed`.
    """
    with tempfile.TemporaryDirectory(prefix="m2t-") as folder:
        table = Path(folder, "predictions.csv")
        options = _programs.options(labels=labels, to=table, best=best, side=side, pixels=pixels, gpu=gpu, json=True)
        options += _programs.options(threads="all")
        summary = json.loads(_programs.call(["predict", *options, "--", os.fspath(encoder), os.fspath(images)]))
        with table.open(encoding="utf-8", errors="surrogateescape", newline="") as file:
            rows = list(csv.DictReader(file))
    # The apostrophe keeps spreadsheets from taking a name for a formula.
    return Predictions(
        files=[row["file"].removeprefix("'") for row in rows],
        classes=[row["class"].removeprefix("'") or None for row in rows],
        confidences=[float(row["confidence"]) if row["confidence"] else None for row in rows],
        accuracy=summary["accuracy"],
    )
