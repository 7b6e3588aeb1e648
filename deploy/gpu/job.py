"""What a check works with: the card, the user's options, a folder, processes with their logs, and a time limit."""

import argparse
import json
import os
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

Figures = dict[str, Any]
T = TypeVar("T")

# NCCL lets two processes share a GPU if it takes them for two hosts, which then talk through sockets.
SOCKETS = {"NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
# A few steps on generated images need not give a useful encoder.
ANY_FEATURES = "--set=run.on_collapse=warn"
PRESET = "8x_v100_100e"


class Skipped(Exception):
    """The check cannot run here; the message says why."""


class Failed(Exception):
    """The check ran and failed."""


@dataclass(frozen=True)
class Card:
    name: str
    uuid: str
    capability: int
    # In bytes.
    memory: int
    dtype: str
    # Images per step of ResNet-50.
    batch: int
    # How many trainers and compilers the machine runs at once.
    n_processes: int


@dataclass
class Session:
    """What all checks share."""

    options: argparse.Namespace
    programs: Path
    folder: Path
    # By time.monotonic(). A signal moves it into the past.
    until: float
    card: Card = field(init=False)


class Process:
    """A program whose output goes to a file."""

    def __init__(self, command: list[str], log: Path, env: Mapping[str, str]) -> None:
        self.command = command
        self.log = log
        self.began = time.monotonic()
        with log.open("ab") as file:
            self.child = subprocess.Popen(
                command, env=env, cwd=log.parent, stdin=subprocess.PIPE, stdout=file, stderr=file
            )

    def said(self) -> str:
        return self.log.read_text(errors="replace")

    def lines(self) -> list[Any]:
        """Returns the complete lines of JSON so far."""
        return [json.loads(line) for line in re.findall(r'^\[?{".*}\]?(?=\n)', self.said(), re.MULTILINE)]

    def line_with(self, key: str) -> Figures | None:
        return next((line for line in self.lines() if key in line), None)

    def tell(self, line: str) -> None:
        assert self.child.stdin
        self.child.stdin.write(f"{line}\n".encode())
        self.child.stdin.flush()

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


class Job:
    """The processes and files of one check."""

    def __init__(self, session: Session, seconds: float) -> None:
        self.session = session
        self.options = session.options
        self.until = time.monotonic() + seconds
        self.folder = Path(tempfile.mkdtemp(dir=session.folder))
        self.processes: list[Process] = []
        # What is known so far. It is reported even if the check then fails.
        self.figures: Figures = {}

    @property
    def card(self) -> Card:
        return self.session.card

    def own_keys(self) -> list[str]:
        return [f"--set={key}" for key in self.options.set]

    def keys(self) -> list[str]:
        return [f"--set=dtype={self.card.dtype}", *self.own_keys()]

    def start(self, program: str, *arguments: object, **env: str) -> Process:
        private = {"M2T_TOKENS": str(self.folder / "tokens"), "M2T_CACHE": str(self.folder / "cache")}
        command = [str(self.session.programs / program), *map(str, arguments)]
        process = Process(command, self.folder / f"{len(self.processes)}.log", {**os.environ, **private, **env})
        self.processes.append(process)
        return process

    def run(self, program: str, *arguments: object, **env: str) -> str:
        return self.output(self.start(program, *arguments, **env))

    def measure(self, batch: int, n_steps: int, *more: str, **env: str) -> Process:
        options = ("--gpu", self.options.gpu, "--batch", batch, "--steps", n_steps)
        return self.start("m2t-trainer", "measure", *options, *self.keys(), *more, **env)

    def train(self, output: str, *options: object, **env: str) -> Process:
        place = ("-d", f"gpu:{self.card.uuid}", "--output", output, "--listen", "127.0.0.1:0")
        return self.start("m2t", "train", *place, ANY_FEATURES, *options, **env)

    def synthesize(self, n_per_class: int, pixels: int) -> None:
        """Writes four classes of images to the folder `data`."""
        size = ("--train-per-class", n_per_class, "--val-per-class", max(1, n_per_class // 4), "--pixels", pixels)
        self.run("m2t", "data", "synth", "data", "--classes", 4, *size)

    def records(self, path: str) -> list[Figures]:
        """Returns the complete lines of a run's metrics or events."""
        file = self.folder / path
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def wait(self, process: Process, condition: Callable[[], T | None]) -> T:
        """Returns the first true value of `condition`. Fails if the process ends before that."""
        while True:
            code = process.child.poll()
            if result := condition():
                return result

            now = time.monotonic()
            if code is not None or now > self.until:
                last_words = " ".join(process.said().strip().splitlines()[-3:])
                raise Failed(f"{last_words} ({'out of time' if code is None else f'exit code {code}'})")
            if now > self.session.until:
                raise Skipped("the time for all checks is over")
            time.sleep(0.05)

    def output(self, process: Process, code: int = 0) -> str:
        self.wait(process, lambda: process.child.poll() == code)
        return process.said()

    def answer(self, process: Process) -> Any:
        self.output(process)
        return process.lines()[-1]

    def close(self) -> str:
        """Ends all processes, and returns their logs."""
        logs = ""
        for process in self.processes:
            process.kill()
            logs += f"$ {shlex.join(process.command)}\n{process.said()}\n"
        return logs
