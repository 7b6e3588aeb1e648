"""Classes of images, as `m2t predict` finds them, and the images to label, as `m2t choose` picks them."""

from __future__ import annotations

import csv
import json
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from . import _programs
from ._errors import InputError
from ._images import is_image
from ._programs import AnyPath
from ._weights import Side

if TYPE_CHECKING:
    from ._features import Images

Labels: TypeAlias = AnyPath | Sequence[AnyPath] | Mapping[Any, str | int]


@dataclass(frozen=True)
class Predictions:
    """A path, a class and a confidence for each image. One that cannot be decoded has None for the last two.

    Iterating gives a dict for each image, so `pandas.DataFrame(predictions)` is a table.
    """

    files: list[str]
    classes: list[str | None]
    confidences: list[float | None]
    accuracy: float | None
    """The share of right answers to expect, by cross-validation; None if m2t picked the labelled images."""
    second_classes: list[str | None] = field(default_factory=list)
    """The second guess for each image."""
    by_class: list[dict[str, Any]] = field(default_factory=list)
    """The figures of each class, as in `m2t predict --json`."""
    disputed: list[dict[str, Any]] = field(default_factory=list)
    """The labels that the other labels dispute, as in `m2t predict --json`."""

    def __len__(self) -> int:
        return len(self.files)

    def __iter__(self) -> Iterator[dict[str, Any]]:
        seconds = self.second_classes or [None] * len(self)
        for file, name, confidence, second in zip(self.files, self.classes, self.confidences, seconds, strict=True):
            yield {"file": file, "class": name, "confidence": confidence, "second_class": second}


def predict(
    encoder: AnyPath,
    images: Images,
    *,
    labels: Labels | None = None,
    spread: bool = False,
    pool: AnyPath | None = None,
    class_column: str | None = None,
    skip_multilabel: bool = False,
    annotations: AnyPath | Sequence[AnyPath] | None = None,
    best: bool = False,
    side: Side | None = None,
    pixels: int | None = None,
    gpu: int | str | None = None,
) -> Predictions:
    """Labels `images` with a classifier that is fitted to `labels`, or with that of an export if there are none.

    `images` is a folder, an archive, an image or a list of images: paths, images of Pillow, arrays or tensors. The
    results for a list have its order.

    `labels` is a folder with one folder per class, a table, a labelling tool's export, a list of these, or a dict
    from an image to its class. A key of that is a path, a name within `images`, or a position in their list.
    `class_column` names the column of a table, and `skip_multilabel` skips images that have several classes.

    `spread` also learns from the images without a label: those of the folder `pool`, or else `images`. `encoder` and
    the other arguments are those of `embed`.
    """
    with tempfile.TemporaryDirectory(prefix="m2t-") as name:
        scratch = Path(name)
        table = scratch / "predictions.csv"
        source, listed = _source(images, scratch)

        options = _programs.options(to=table, spread=spread, pool=pool, details=True, json=True, threads="all")
        options += _programs.options(best=best, side=side, pixels=pixels, gpu=gpu) + _programs.of_masks(annotations)
        options += _programs.options(class_column=class_column, skip_multilabel=skip_multilabel)
        options += label_options(labels, scratch, [file for file, _ in listed], None if pool else source)
        summary = json.loads(_programs.call(["predict", *options, "--", os.fspath(encoder), source]))
        rows = _read(table)

    if listed:
        by_file = {row["file"]: row for row in rows}
        rows = [by_file[file] | {"file": shown} for file, shown in listed]
    return Predictions(
        files=[row["file"] for row in rows],
        classes=[row["class"] or None for row in rows],
        confidences=[float(row["confidence"]) if row["confidence"] else None for row in rows],
        accuracy=summary["accuracy"],
        second_classes=[row["second_class"] or None for row in rows],
        by_class=summary["by_class"],
        disputed=summary["disputed"],
    )


def choose(
    encoder: AnyPath,
    images: AnyPath,
    to: AnyPath,
    *,
    count: int | None = None,
    random: int | None = None,
    labels: Labels | None = None,
    pool: AnyPath | None = None,
    class_column: str | None = None,
    skip_multilabel: bool = False,
    page: AnyPath | None = None,
    annotations: AnyPath | Sequence[AnyPath] | None = None,
    best: bool = False,
    side: Side | None = None,
    pixels: int | None = None,
    gpu: int | str | None = None,
) -> list[str]:
    """Picks the images of a folder whose labels teach most, and returns their paths.

    It writes the table `to`, to fill in and give to `predict`, and on request a web `page` for that. `count` images are
    picked to learn from, in view of the `labels` so far, and `random` ones to show the accuracy.
    """
    with tempfile.TemporaryDirectory(prefix="m2t-") as scratch:
        options = _programs.options(to=to, count=count, random=random, page=page, threads="all")
        options += _programs.options(best=best, side=side, pixels=pixels, gpu=gpu) + _programs.of_masks(annotations)
        options += _programs.options(pool=pool, class_column=class_column, skip_multilabel=skip_multilabel)
        options += label_options(labels, Path(scratch), folder=None if pool else images)
        _programs.call(["choose", *options, "--", os.fspath(encoder), os.fspath(images)])
    return [row["file"] for row in _read(Path(to))]


def label_options(
    labels: Labels | None, scratch: Path, listed: Sequence[str] = (), folder: AnyPath | None = None
) -> list[str]:
    """Returns the options for `labels`. A dict becomes a file in `scratch`; its numbers are positions in `listed`."""
    if labels is None:
        return []
    if not isinstance(labels, Mapping):
        return [f"--labels={path}" for path in _programs.paths(labels)]

    classes = {}
    for image, name in labels.items():
        if isinstance(image, str | os.PathLike):
            classes[_within(folder, image)] = str(name)
        elif image in range(len(listed)):
            classes[listed[image]] = str(name)
        else:
            raise InputError(f"the key {image!r} of labels is no path, and no position in a list of images")

    file = scratch / "labels.json"
    file.write_text(json.dumps(classes))
    return [f"--labels={file}"]


def _within(folder: AnyPath | None, image: AnyPath) -> str:
    """Turns a name within `folder` into a path, which no image of another folder can share."""
    if folder is not None and not os.path.exists(image) and Path(folder, image).is_file():
        return str(Path(folder, image).absolute())
    return os.fspath(image)


def _source(images: Images, scratch: Path) -> tuple[str, list[tuple[str, str]]]:
    """Returns the path for m2t. For single images, also each one's file and its name for the caller."""
    if isinstance(images, str | os.PathLike) and (os.path.isdir(images) or not is_image(images)):
        return os.fspath(images), []

    from ._gather import gather

    folder = scratch.resolve() / "images"
    listed = []
    for name, shown in gather(images, folder).items():
        # Labels name a file by its own name, and not by that of its link.
        file = Path(os.readlink(folder / name)) if (folder / name).is_symlink() else folder / name
        listed.append((str(file.parent.resolve() / file.name), shown))

    source = scratch / "images.txt"
    source.write_text("".join(f"{file}\n" for file, _ in listed), encoding="utf-8", errors="surrogateescape")
    return str(source), listed


def _read(table: Path) -> list[dict[str, str]]:
    with table.open(encoding="utf-8", errors="surrogateescape", newline="") as file:
        # The apostrophe keeps spreadsheets from taking a name for a formula.
        return [{column: cell.removeprefix("'") for column, cell in row.items()} for row in csv.DictReader(file)]
