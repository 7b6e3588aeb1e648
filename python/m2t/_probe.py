"""The accuracy of a frozen encoder: `m2t knn`, and the linear probe of `m2t probe`, on classes or on masks."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from typing import Any

from . import _programs
from ._programs import AnyPath
from ._weights import Side, exported_file


def knn(
    run: AnyPath,
    data: AnyPath | Sequence[AnyPath],
    *,
    val: AnyPath | None = None,
    against: AnyPath | None = None,
    k: int | None = None,
    temperature: float | None = None,
    folds: int | None = None,
    best: bool = False,
    side: Side | None = None,
    pixels: int | None = None,
    gpu: int | str | None = None,
) -> dict[str, Any]:
    """Classifies held-out images by their `k` nearest neighbours, and returns the fields that `m2t knn` prints.

    They include `top1` and its `standard_error`. A neighbour's vote has the weight exp(cosine / `temperature`). The
    other arguments are those of `probe`.
    """
    options = _programs.options(val=val, against=against, k=k, temperature=temperature, folds=folds)
    return _measure(["knn", *options], run, data, best=best, side=side, pixels=pixels, gpu=gpu)


def probe(
    run: AnyPath,
    data: AnyPath | Sequence[AnyPath],
    *,
    val: AnyPath | None = None,
    against: AnyPath | None = None,
    masks: bool = False,
    annotations: AnyPath | Sequence[AnyPath] | None = None,
    ignore_classes: Sequence[int | str] = (),
    instance_masks: bool = False,
    skip_empty: bool = False,
    folds: int | None = None,
    best: bool = False,
    side: Side | None = None,
    pixels: int | None = None,
    gpu: int | str | None = None,
) -> dict[str, Any]:
    """Fits a linear probe to a frozen encoder, and returns the fields that `m2t probe` prints.

    Images with classes give `top1`. Images with masks or boxes give `miou`; if they have classes too, only with
    `masks`. Both come with a `standard_error`. `annotations`, `ignore_classes`, `instance_masks` and `skip_empty` say
    what the masks are, as for `train`.

    `against` is another encoder. The field of that name then has a paired comparison on the same images, whose
    `change` is "better", "worse", "not_measurable" or "unknown". `val` names the held-out images, and `folds` asks
    for a cross-validation. The other arguments are those of `embed`.
    """
    options = _programs.of_masks(annotations, ignore_classes, instance_masks=instance_masks, skip_empty=skip_empty)
    options += _programs.options(val=val, against=against, masks=masks, folds=folds)
    return _measure(["probe", *options], run, data, best=best, side=side, pixels=pixels, gpu=gpu)


def _measure(command: list[str], run: AnyPath, data: AnyPath | Sequence[AnyPath], **encoder: Any) -> dict[str, Any]:
    exported_file(run, best=encoder["best"], side=encoder["side"])  # refuses the choices that only a run has
    options = [f"--data={path}" for path in _programs.paths(data)]
    options += _programs.options(**encoder, threads="all")

    result: dict[str, Any] = json.loads(_programs.call([*command, *options, "--", os.fspath(run)]))
    return result
