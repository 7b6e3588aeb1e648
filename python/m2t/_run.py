"""A run's output folder: its metrics, evaluations, status and encoder."""

from __future__ import annotations

import datetime
import json
import math
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from . import _programs
from ._errors import Error, InputError
from ._predictions import Labels, label_options
from ._programs import AnyPath
from ._weights import Module, Side, load_encoder, load_weights

if TYPE_CHECKING:
    from ._network import AnyEncoder

Format = Literal["safetensors", "pth", "onnx", "timm", "transformers"]

# Step, encoder, size and method.
_EvaluationKey = tuple[int, str, "int | None", str]

_PHASE_AFTER = {"run_finished": "finished", "run_stopped": "stopped", "run_failed": "failed"}


class Run:
    """The run in an output folder, whoever trains it. It serves as a path wherever one is taken."""

    def __init__(self, path: AnyPath) -> None:
        self.path = Path(path).absolute()
        if not self.path.is_dir():
            raise InputError(f"{os.fspath(path)} is not a folder; give the output folder of a run")

    def __fspath__(self) -> str:
        return str(self.path)

    def __repr__(self) -> str:
        return f"m2t.Run({str(self.path)!r})"

    @property
    def recipe(self) -> dict[str, Any]:
        """The run's recipe, with its keys as `set` takes them, such as `lr256` and `augment.hue`."""
        self._require_run()
        if not (self.path / "recipe.json").exists():
            raise Error(f"the run in {self.path} has not chosen its recipe yet")
        keys = json.loads(_programs.call(["recipe", "--json", "--", str(self.path)]))["keys"]
        return {key: entry["value"] for key, entry in keys.items()}

    def metrics(self) -> dict[str, list[Any]]:
        """Returns the metrics by name, each with one value per step; see `read_metrics`."""
        self._require_run()
        return read_metrics(self) if (self.path / "metrics.jsonl").exists() else {}

    def evaluations(self) -> list[dict[str, Any]]:
        """Returns the newest result of each step, encoder, size and method, by step, as an EvaluationLine.

        Rows whose `encoder` is "untouched", "calibrated" or "frozen" are what the run is compared with, and no
        states of it.
        """
        self._require_run()
        return list(_evaluations(self.path).values())

    def results(self) -> list[dict[str, Any]]:
        """Returns every result of the run's encoders, by step, as a ResultRecord.

        They include those of `m2t eval`, `m2t knn` and `m2t probe`. Each has its `data`, its `protocol` and, in
        `evaluation`, the encoder's `step` and the figures. `pandas.json_normalize` makes a table of them.
        """
        lines = _programs.call(["metrics", "--results", "--", str(self.path)]).splitlines()
        return [json.loads(line) for line in lines]

    def status(self) -> dict[str, Any]:
        """Returns the fields of `m2t status --json`. Of a run that has ended, `phase` and `reason` remain, and of a
        finished one `comparison`, `miou_comparison`, `closeness` and `verdicts`.

        Raises Error if the run has not ended and its coordinator does not answer.
        """
        try:
            status: dict[str, Any] = json.loads(_programs.call(["status", "--json", "--", str(self.path)]))
            return status
        except Error:
            self._require_run()
            events = _lines(self.path / "events.jsonl")
            turns = [event for event in events if event["kind"] in (*_PHASE_AFTER, "generation_training")]
            if not turns or turns[-1]["kind"] not in _PHASE_AFTER:
                raise
            return {"phase": _PHASE_AFTER[turns[-1]["kind"]], "reason": turns[-1]["text"]}

    def pause(self) -> None:
        """Pauses the run after its current step, with a checkpoint."""
        _programs.call(["pause", "--", str(self.path)])

    def resume(self) -> None:
        """Ends a pause."""
        _programs.call(["resume", "--", str(self.path)])

    def deadline(
        self,
        time: str | datetime.timedelta | None = None,
        *,
        until: str | datetime.datetime | datetime.time | None = None,
        remove: bool = False,
    ) -> None:
        """Gives the run a new deadline, or removes it, as `m2t deadline` does."""
        options = deadline_options(time, until) + _programs.options(remove=remove)
        _programs.call(["deadline", *options, "--", str(self.path)])

    def report(self, to: AnyPath = "report.html", *, pictures: bool = False) -> Path:
        """Writes the page of `m2t report`, and returns `to`."""
        return report([self], to, pictures=pictures)

    def encoder(self, *, best: bool = False, side: Side | None = None) -> AnyEncoder:
        """Returns the encoder with its preprocessing; see `load_encoder`."""
        return load_encoder(self, best=best, side=side)

    def load_into(self, module: Module, *, best: bool = False, side: Side | None = None) -> Module:
        """Puts the trained weights into your module, and returns it; see `load_weights`."""
        return load_weights(module, self, best=best, side=side)

    def export(
        self,
        to: AnyPath,
        *,
        format: Format | None = None,
        best: bool = False,
        side: Side | None = None,
        projector: bool = False,
        labels: Labels | None = None,
        spread: bool = False,
        pool: AnyPath | None = None,
        class_column: str | None = None,
        skip_multilabel: bool = False,
        preprocess: bool = False,
        pixels: int | None = None,
        like_source: bool = False,
    ) -> Path:
        """Writes the encoder and its card as `m2t export` does, and returns `to`.

        The extension sets the format of a file. The formats `timm` and `transformers` are folders. With `labels`,
        it writes the classifier of `m2t.predict`; `pool` is the folder of their images, over which they may `spread`.
        `preprocess` puts resizing and normalisation into a graph of ONNX. `pixels` sets the image size, and
        `like_source` writes all tensors of the weights that the run began with, under their names.
        """
        options = _programs.options(to=to, format=format, best=best, side=side, projector=projector)
        options += _programs.options(spread=spread, pool=pool, preprocess=preprocess)
        options += _programs.options(pixels=pixels, like_source=like_source)
        options += _programs.options(class_column=class_column, skip_multilabel=skip_multilabel)
        with tempfile.TemporaryDirectory(prefix="m2t-") as scratch:
            _programs.call(["export", *options, *label_options(labels, Path(scratch)), "--", str(self.path)])
        return Path(to)

    def follow(
        self, *, start: int = 1, wait: float | datetime.timedelta = 0, evaluations: bool = False
    ) -> Iterator[dict[str, Any]]:
        """Yields the metrics of every step once, from step `start` on and as they are written, until the run ends.

        With `evaluations`, it also yields each row of `evaluations()` as it comes, never before the metrics of its
        step. Only these rows have the key `method`. Those of step 0 come if `start` is at most 1.

        `wait` is how many seconds the run may be away, such as a job that waits in its queue; `math.inf` has no bound.
        With it, a run that was stopped is expected to continue within that time.

        Raises Error if the run fails, or if its coordinator stays away for longer.
        """
        patience = wait.total_seconds() if isinstance(wait, datetime.timedelta) else wait
        reader, has_ended = _NewSteps(self.path / "metrics.jsonl", start), False
        absence = _Absence(patience)
        seen: set[_EvaluationKey] = set()
        while True:
            rows = _evaluations(self.path) if evaluations else {}
            first = start if start > 1 else 0
            waiting = [(key, row) for key, row in rows.items() if key not in seen and row["step"] >= first]
            for line in reader.read():
                yield from _take(waiting, line["step"] - 1, seen)
                yield line
            yield from _take(waiting, math.inf if has_ended else reader.step, seen)
            if has_ended:
                return self._raise_if_failed()
            has_ended = self._ends_soon(absence)

    def _ends_soon(self, absence: _Absence) -> bool:
        """Returns whether the run has ended, after a pause if it has not."""
        try:
            phase = self.status()["phase"]
        except Error:
            if absence.is_too_long():
                raise
        else:
            if phase not in _PHASE_AFTER.values():
                absence.end()
            elif phase != "stopped" or absence.is_too_long():
                return True
        time.sleep(1)
        return False

    def _raise_if_failed(self) -> None:
        status = self.status()
        if status["phase"] == "failed":
            raise Error(status["reason"])

    def _require_run(self) -> None:
        if not any((self.path / name).exists() for name in ("recipe.json", "metrics.jsonl", "checkpoints")):
            raise InputError(f"{self.path} is not the output folder of a run")


def report(runs: Sequence[AnyPath], to: AnyPath = "report.html", *, pictures: bool = False) -> Path:
    """Compares runs as `m2t report` does, and returns `to`. A name that ends in .md, .csv or .tex gets their table."""
    folders = [os.fspath(run) for run in _programs.paths(runs)]
    _programs.call(["report", *_programs.options(to=to, pictures=pictures), "--", *folders])
    return Path(to)


def deadline_options(
    time: str | datetime.timedelta | None, until: str | datetime.datetime | datetime.time | None
) -> list[str]:
    return _programs.options(
        time=f"{time.total_seconds():.0f}s" if isinstance(time, datetime.timedelta) else time,
        until=until.isoformat(timespec="seconds") if isinstance(until, datetime.datetime | datetime.time) else until,
    )


def read_metrics(run: AnyPath) -> dict[str, list[Any]]:
    """Returns the metrics of a run's output folder by name, each with one value per step.

    `pandas.DataFrame(read_metrics(run))` makes a table of them. A value that a step lacks is None. The reference
    page on JSON output (MetricsLine) has their meanings and units.
    """
    lines = (Path(run) / "metrics.jsonl").read_text().splitlines(keepends=True)
    steps = [json.loads(line) for line in lines if line.endswith("\n")]  # the last line may be incomplete
    names = dict.fromkeys(name for step in steps for name in step)
    return {name: [step.get(name) for step in steps] for name in names}


def _evaluations(run: Path) -> dict[_EvaluationKey, dict[str, Any]]:
    lines = [line for line in _lines(run / "evaluations.jsonl") if not _is_further(line.get("test", {}))]
    lines.sort(key=lambda line: line["step"])
    return {(line["step"], line["encoder"], line.get("pixels"), line["method"]): line for line in lines}


def _take(
    waiting: list[tuple[_EvaluationKey, dict[str, Any]]], upto: float, seen: set[_EvaluationKey]
) -> Iterator[dict[str, Any]]:
    """Removes and yields the first rows, up to a step."""
    while waiting and waiting[0][1]["step"] <= upto:
        key, row = waiting.pop(0)
        seen.add(key)
        yield row


def _is_further(test: dict[str, Any]) -> bool:
    return bool(test.get("set")) or "n_classes" in test


def _lines(file: Path) -> list[dict[str, Any]]:
    return list(_parsed(file.read_bytes().splitlines())) if file.exists() else []


def _parsed(lines: list[bytes]) -> Iterator[dict[str, Any]]:
    """Skips lines that are still being written, or that a power failure has cut, as the programs do."""
    for line in lines:
        try:
            yield json.loads(line)
        except ValueError:
            continue


class _Absence:
    """Times how long a run has been away."""

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._since: float | None = None

    def is_too_long(self) -> bool:
        if self._since is None:
            self._since = time.monotonic()
        return time.monotonic() - self._since >= self._patience

    def end(self) -> None:
        self._since = None


class _NewSteps:
    """Reads a growing file of metrics. A run that returns to a checkpoint writes it anew, and repeats steps."""

    def __init__(self, file: Path, start: int) -> None:
        self._file = file
        self.step = start - 1
        # The last line that was read, and where it begins.
        self._line, self._offset = b"", 0

    def read(self) -> Iterator[dict[str, Any]]:
        try:
            with self._file.open("rb") as file:
                file.seek(self._offset)
                if file.read(len(self._line)) != self._line:
                    self._line, self._offset = b"", file.seek(0)
                lines = [line for line in file.read().splitlines(keepends=True) if line.endswith(b"\n")]
        except FileNotFoundError:
            return
        for line in lines:
            self._line, self._offset = line, self._offset + len(self._line)
        for step in _parsed(lines):
            if step["step"] > self.step:
                self.step = step["step"]
                yield step
