"""The table of results of `m2t report`, as rows."""

from __future__ import annotations

import csv
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ._programs import AnyPath
from ._run import report

_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?(e[-+]?\d+)?")


def table(runs: Sequence[AnyPath]) -> list[dict[str, Any]]:
    """Returns the table of results of `m2t report`, with one dict for each row. `pandas.DataFrame` takes the list.

    The columns are those of the table's CSV file, so accuracies are in %. A column whose cells are all numbers has
    numbers, and an empty cell is None.
    """
    with tempfile.TemporaryDirectory(prefix="m2t-") as scratch:
        file = report(runs, Path(scratch, "table.csv"))
        with file.open(newline="", encoding="utf-8") as text:
            # An apostrophe keeps a spreadsheet from running a cell as a formula.
            titles, *rows = ([cell.removeprefix("'") for cell in row] for row in csv.reader(text))

    columns = [_values(title, cells) for title, cells in zip(titles, zip(*rows, strict=True), strict=True)]
    return [dict(zip(titles, values, strict=True)) for values in zip(*columns, strict=True)]


def _values(title: str, cells: Sequence[str]) -> list[Any]:
    filled = [cell for cell in cells if cell]
    kind: type = str
    if title != "name" and all(_NUMBER.fullmatch(cell) for cell in filled):
        kind = int if all(cell.lstrip("-").isdigit() for cell in filled) else float
    return [kind(cell) if cell else None for cell in cells]
