"""Drives the processes of pytorch_peer.py. They compile beside the correctness checks, and then wait to be timed."""

import contextlib
import importlib.util
import math
import os
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from card import N_CORES
from gpu_load import GpuLoad
from job import Failed, Figures, Job, Process, Session, Skipped
from photographs import photographs
from speed import STEPS

PEER = Path(__file__).resolve().with_name("pytorch_peer.py")


class Peers:
    """One process for each step, by its name in STEPS."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.starter = Job(session, math.inf)
        self.processes: dict[str, Process] = {}
        # Why a step is not compiled.
        self.caveats: dict[str, str] = {}

    def compile(self, names: list[str]) -> None:
        """Starts to compile as many of these steps as the machine has room for."""
        n_compilers = min(len(names), max(1, self.session.card.n_processes // 2))
        for number, name in enumerate(names):
            if lack := self.lack_for(name) or self.lack_of_compiler():
                self.caveats[name] = lack
            elif number >= n_compilers:
                self.caveats[name] = f"the machine is too small to compile more; select {name}_pytorch with --only"
            else:
                self.start(name, "--compile", TORCHINDUCTOR_COMPILE_THREADS=str(max(1, N_CORES // n_compilers)))

    def await_compilers(self, until: float) -> None:
        """Waits until all compilers are idle. Ends those that fail, or that still compile at `until`."""
        self.starter.until = until
        for name, process in list(self.processes.items()):
            try:
                self.await_line(self.starter, process, "ready_after")
            except (Failed, Skipped) as error:
                self.caveats[name] = f"torch.compile did not finish: {error}"
                self.end(name)

    def step(self, name: str, job: Job) -> Figures:
        """Times each way to take a step, and reports the fastest."""
        job.figures |= STEPS[name].size(job)
        with self.asking(name, job) as process, contextlib.closing(GpuLoad(job.card.uuid)) as load:
            process.tell("step")
            try:
                self.await_line(job, process, "timed")
                job.figures |= process.line_with("caveat") or {}
            except Failed as error:
                # The ways that were timed before still count.
                job.figures["caveat"] = str(error)
                self.end(name)

        ways = [line for line in process.lines() if "way" in line]
        if not ways:
            raise Skipped(f"PyTorch failed: {job.figures.pop('caveat', 'it timed no step')}")
        best = max(ways, key=lambda way: way["images_per_second"])
        return job.figures | figures_of(best, load) | {"ways": {way["way"]: way["images_per_second"] for way in ways}}

    def run(self, job: Job) -> Figures:
        """Times ResNet-50 with torchvision's loader."""
        job.figures |= STEPS["resnet50"].size(job)
        with self.asking("resnet50", job) as process, contextlib.closing(GpuLoad(job.card.uuid)) as load:
            process.tell(f"run {job.options.run_seconds} {photographs(job)}")
            line = self.await_line(job, process, "n_workers")
        return job.figures | figures_of(line, load) | {"n_workers": line["n_workers"]}

    def end(self, name: str) -> None:
        if process := self.processes.pop(name, None):
            process.kill()

    @contextlib.contextmanager
    def asking(self, name: str, job: Job) -> Iterator[Process]:
        """Yields the process of a step. PyTorch's failures say nothing about m2t, so they only skip a check."""
        if lack := self.lack_for(name):
            raise Skipped(lack)
        if name not in self.processes:
            self.caveats.setdefault(name, "the process that had compiled it has failed")
        if name in self.caveats:
            job.figures["not_compiled"] = self.caveats[name]

        try:
            yield self.processes.get(name) or self.start(name)
        except (Failed, BrokenPipeError) as error:
            self.end(name)
            raise Skipped(f"PyTorch failed: {error}") from error

    def start(self, name: str, *more: str, **env: str) -> Process:
        options = self.session.options
        size = STEPS[name].size(self.starter)
        device = options.pytorch_device or f"cuda:{options.gpu}"
        step = (STEPS[name].network, size["batch"], size["pixels"], "--dtype", self.session.card.dtype)
        self.processes[name] = self.starter.start(sys.executable, PEER, *step, "--device", device, *more, **env)
        return self.processes[name]

    def await_line(self, job: Job, process: Process, key: str) -> Figures:
        return job.wait(process, lambda: process.line_with(key))

    def lack_for(self, name: str) -> str | None:
        if "M2T_TORCH_CUDA" in os.environ and not self.session.options.pytorch_device:
            return "PyTorch needs a real GPU"
        needed = ["torch", "torchvision", *(["timm"] if name == "vit_base" else [])]
        missing = [package for package in needed if not importlib.util.find_spec(package)]
        return f"the comparison needs pip install {' '.join(missing)}" if missing else None

    def lack_of_compiler(self) -> str | None:
        if self.session.card.capability < 70:
            return "torch.compile needs compute capability 7.0"
        # Triton compiles its launchers as modules of Python.
        if not (os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")):
            return "torch.compile needs a C compiler; install gcc"
        if not Path(sysconfig.get_config_var("INCLUDEPY"), "Python.h").exists():
            return "torch.compile needs Python's headers; install python3-dev"
        return None


def figures_of(line: Figures, load: GpuLoad) -> Figures:
    # All processes of a machine share time.monotonic().
    busy = load.percent(line["began"], line["ended"])
    return {"images_per_second": line["images_per_second"], "gpu_busy_percent": busy, "way": line["way"]}
