"""`m2t train --json` as a child process, with its output above a progress bar."""

import collections
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import IO, Any

from . import _programs, _resident
from ._programs import Line

_POLL_SECONDS = 0.2
_KEPT_LINES = 1000


class TrainProcess:
    """Threads read what the program prints. Only `poll` shows it, so that it lands in the right cell of a notebook."""

    def __init__(self, arguments: Sequence[str], *, is_shown: bool) -> None:
        self.output: str | None = None
        self.status: dict[str, Any] | None = None
        self.log: collections.deque[Line] = collections.deque(maxlen=_KEPT_LINES)
        self._unshown: collections.deque[Line] = collections.deque(maxlen=_KEPT_LINES)
        self._unwarned: collections.deque[str] = collections.deque(maxlen=_KEPT_LINES)
        self._warned: collections.deque[str] = collections.deque(maxlen=_KEPT_LINES)
        self._is_shown = is_shown
        self._bar: Any = None
        self._command = [_programs.program(), "train", "--json", *arguments]
        self._environment = _programs.environment() | {"M2T_LOG": "json", "M2T_FOLLOW_PARENT": str(os.getpid())}
        self._child: subprocess.Popen[str] | None = None
        self._start_error: OSError | None = None
        self._started, self._ended = threading.Event(), threading.Event()

    def start(self) -> None:
        _programs.set_up()
        # A trainer needs its GPU for itself.
        _resident.end_idle()

        # The program stops with a checkpoint when the thread that started it ends, so that is not the caller's.
        threading.Thread(target=self._run, name="m2t train", daemon=True).start()
        self._started.wait()
        if self._start_error is not None:
            raise self._start_error

    def poll(self) -> int | None:
        """Waits a moment and shows what is new. Returns the exit code once the program has ended."""
        has_ended = self._ended.wait(_POLL_SECONDS)
        self._show()
        if not has_ended or self._child is None:
            return None
        if self._bar is not None:
            self._bar.close()
        return self._child.returncode

    def stop(self, cause: BaseException | None) -> None:
        """Stops the run with a checkpoint. Only the second KeyboardInterrupt stops it at once."""
        self._started.wait()
        if self._child is not None:
            self._child.send_signal(signal.SIGINT if isinstance(cause, KeyboardInterrupt) else signal.SIGTERM)

    def _run(self) -> None:
        try:
            self._child = child = subprocess.Popen(
                self._command,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                encoding="utf-8",
                errors="replace",
                # Otherwise Ctrl-C would reach it twice, and the second one stops it without a checkpoint.
                start_new_session=True,
            )
        except OSError as error:
            self._start_error = error
            return
        finally:
            self._started.set()
        with child:
            reader = threading.Thread(target=self._read_results, args=[child.stdout], daemon=True)
            reader.start()
            for text in child.stderr or []:
                line = Line.parse(text)
                self.log.append(line)
                if line.warning:
                    self._unwarned.append(line.warning)
                if not line.level:
                    self._unshown.append(line)
            reader.join()
        self._ended.set()

    def _read_results(self, lines: IO[str]) -> None:
        for line in lines:
            try:
                result = json.loads(line)
            except ValueError:  # such as the text of --help
                continue
            self.output = result.get("output", self.output)
            self.status = result.get("status", self.status)

    def _show(self) -> None:
        while self._unshown:
            line = self._unshown.popleft()
            # Python shows a warning itself, but the tables of plan and ending stay whole.
            if self._is_shown and not line.text.startswith("warning: "):
                self._tqdm().write(line.text, file=sys.stderr)
        while self._unwarned:
            sentence = self._unwarned.popleft()
            # The ending repeats the warnings of the log, without the folder before them or the hint after them.
            if not any(sentence in earlier for earlier in self._warned):
                self._warned.append(sentence)
                # An exception here would stop the run.
                _programs.warn(sentence, may_raise=False)
        progress = self.status and self.status["progress"]
        if not (self._is_shown and self.status and progress):
            return
        if self._bar is None:
            # A log file gets a line a minute.
            is_watched = sys.stderr.isatty() or "ipykernel" in sys.modules
            self._bar = self._tqdm()(
                desc=self.status["name"],
                total=progress["total_steps"],
                initial=progress["step"],
                unit="step",
                miniters=0,
                mininterval=0.5 if is_watched else 60,
                maxinterval=60,
            )
        is_training = self.status["phase"] == "training" and progress["loss"] is not None
        note = f"loss {progress['loss']:.3f}" if is_training else self.status["phase"]
        if teacher := self.status.get("teacher_pass"):
            note = f"the teacher has seen {teacher['done']} of {teacher['of']} images"
        elif self.status.get("is_evaluating"):
            note = "evaluating"
        self._bar.set_postfix_str(note, refresh=False)
        # A deadline changes the length.
        self._bar.total = progress["total_steps"]
        self._bar.update(progress["step"] - self._bar.n)

    @staticmethod
    def _tqdm() -> Any:
        from tqdm.auto import tqdm  # type: ignore[import-untyped, unused-ignore]

        return tqdm
