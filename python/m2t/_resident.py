"""Keeps programs running between calls. `common/program/src/requests.rs` is their side, and has the format.

A program ends when its pipes close, so it never outlives this process. A forked process closes its copies of them,
and starts programs of its own.
"""

import atexit
import contextlib
import fcntl
import json
import os
import struct
import subprocess
import tempfile
import threading
import weakref
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import IO, Any, TypeAlias

from . import _errors, _programs

Payload: TypeAlias = Callable[[], Iterable[bytes]]
_LENGTHS = struct.Struct("<QQ")

# A fork waits for this lock, so that it inherits no pipe that it does not know.
_starting = threading.RLock()
_by_key: "weakref.WeakValueDictionary[Hashable, Resident]" = weakref.WeakValueDictionary()
# The one that was used last is at the end.
_running: dict["Resident", None] = {}


class _Process:
    def __init__(self, arguments: Sequence[str]) -> None:
        self.log = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        self.n_logged = 0
        self.buffer = bytearray()
        # In a session of its own, Ctrl-C does not end it while it waits.
        self.child = subprocess.Popen(
            [_programs.program(), *arguments],
            env=_programs.environment() | {"M2T_LOG": "json"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.log,
            bufsize=0,
            start_new_session=True,
        )
        assert self.child.stdin and self.child.stdout
        self.requests: IO[bytes] = self.child.stdin
        self.answers: IO[bytes] = self.child.stdout
        # A user's pipes have a limit of memory, beyond which they stay small.
        with contextlib.suppress(PermissionError):
            for pipe in (self.requests, self.answers):
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, 1 << 18)

    def send(self, part: bytes) -> None:
        rest = memoryview(part)
        while rest:
            rest = rest[os.write(self.requests.fileno(), rest) :]

    def receive(self) -> tuple[Any, memoryview]:
        of_json, of_payload = _LENGTHS.unpack(self._read(_LENGTHS.size))
        message = self._read(of_json + of_payload)
        return json.loads(bytes(message[:of_json])), message[of_json:]

    def _read(self, n_bytes: int) -> memoryview:
        if len(self.buffer) < n_bytes:
            self.buffer = bytearray(n_bytes)
        whole = rest = memoryview(self.buffer)[:n_bytes]
        while rest:
            n_read = os.readv(self.answers.fileno(), [rest])
            if n_read == 0:
                raise BrokenPipeError
            rest = rest[n_read:]
        return whole

    def new_lines(self) -> list[_programs.Line]:
        text = os.pread(self.log.fileno(), os.fstat(self.log.fileno()).st_size - self.n_logged, self.n_logged)
        self.n_logged += len(text)
        return [_programs.Line.parse(line) for line in text.decode(errors="replace").split("\n") if line]

    def close(self) -> None:
        for file in (self.requests, self.answers, self.log):
            file.close()


class Resident:
    """A program that starts with its first request. Use it in a `with` block, which gives a thread its turn."""

    def __init__(self, arguments: Sequence[str], n_kept: int) -> None:
        self._arguments, self._n_kept = arguments, n_kept
        self._turn = threading.RLock()
        self._process: _Process | None = None
        self.about: dict[str, Any] = {}
        """Its first message."""
        self.opening_lines: list[_programs.Line] = []
        """What it logged before that."""

    @classmethod
    def of(cls, arguments: Sequence[str], context: Hashable, n_kept: int) -> "Resident":
        """Returns the one for these arguments in this context. Of one command, the `n_kept` last used keep running."""
        with _starting:
            return _by_key.setdefault((*arguments, context), cls(arguments, n_kept))

    def __enter__(self) -> "Resident":
        self._turn.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self._turn.release()

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def start(self) -> None:
        with _starting:
            alike = [other for other in _running if other._arguments[0] == self._arguments[0]]
            _end_idle(alike[: max(0, len(alike) + 1 - self._n_kept)])
            process = self._process = _Process(self._arguments)
            _running[self] = None
        self.about, _ = self._exchange(process, ())
        self.opening_lines = process.new_lines()

    def ask(self, request: Any, n_bytes: int = 0, payload: Payload = tuple) -> tuple[Any, memoryview]:
        """Returns the answer, and its payload until the next request.

        If the program was killed, a new one gets the request, once.
        """
        text = json.dumps(request).encode()
        try:
            return self._ask(text, n_bytes, payload)
        except _KilledError:
            return self._ask(text, n_bytes, payload)

    def end(self) -> None:
        with _starting:
            process, self._process = self._process, None
            _running.pop(self, None)
            if process is not None:
                process.close()
                process.child.kill()
                process.child.wait()

    def _ask(self, text: bytes, n_bytes: int, payload: Payload) -> tuple[Any, memoryview]:
        if self._process is None:
            self.start()
        process = self._process
        assert process is not None
        with _starting:
            _running[self] = _running.pop(self)

        answer = self._exchange(process, ([_LENGTHS.pack(len(text), n_bytes) + text], payload()))
        _programs.warn_of(process.new_lines())
        return answer

    def _exchange(self, process: _Process, message: Iterable[Iterable[bytes]]) -> tuple[Any, memoryview]:
        try:
            for parts in message:
                for part in parts:
                    process.send(part)
            return process.receive()
        except BrokenPipeError:
            code, lines = process.child.wait(), process.new_lines()
            self.end()
        except BaseException:
            # After half a message, neither side knows where the next begins.
            self.end()
            raise

        _programs.warn_of(lines, may_raise=False)
        error = _programs.error(code, lines)
        raise _KilledError(str(error)) if code < 0 else error


class _KilledError(_errors.Error):
    pass


def end_idle() -> None:
    """Frees the memory and the GPUs of all programs that no thread is using."""
    with _starting:
        _end_idle(list(_running))


def _end_idle(residents: Iterable[Resident]) -> None:
    for resident in residents:
        if resident._turn.acquire(blocking=False):
            try:
                resident.end()
            finally:
                resident._turn.release()


def _forget() -> None:
    for resident in _running:
        if process := resident._process:
            process.close()
            # It is no child of this process, which must not wait for it.
            process.child.returncode = 0
            resident._process = None
    _running.clear()
    _by_key.clear()
    _starting.release()


os.register_at_fork(before=_starting.acquire, after_in_parent=_starting.release, after_in_child=_forget)
atexit.register(end_idle)
