"""Trains on two machines of two workers under torchrun or torchft, kills a worker and then a machine, and prints a line
of JSON for each fault.

Both peers listen on all interfaces without authentication, so they run in namespaces of their own, with loopback only.
All their processes end with the namespaces.
"""

import argparse
import fcntl
import json
import os
import random
import signal
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

WORKER = Path(__file__).with_name("recovery_worker.py")
UNSHARE = "unshare --map-root-user --net --uts --pid --fork --kill-child --mount-proc"
N_WORKERS = 4
# Steps of all workers before each fault.
SETTLED = 8
# Steps between torchrun's checkpoints. A fault may hit any moment between two checkpoints.
CHECKPOINT_EVERY = 10
PATIENCE_SECONDS = 120

# torchrun takes whole seconds. With one attempt, a heartbeat that is a little late would count as a lost machine.
TORCHRUN = {
    "torchrun": "",
    "torchrun_tuned": "last_call_timeout=1,keep_alive_interval=1,keep_alive_max_attempt=2",
}
# A worker sends a heartbeat every 100 ms. Nobody waits for a worker whose heartbeats have ended, so a shorter join
# timeout gains nothing; at 100 ms, a worker that falls behind never catches up.
TORCHFT = {
    "torchft": {"join_timeout_ms": 10_000, "quorum_tick_ms": 100, "heartbeat_timeout_ms": 5000},
    "torchft_tuned": {"join_timeout_ms": 10_000, "quorum_tick_ms": 10, "heartbeat_timeout_ms": 300},
}
GLOO_SECONDS = {"torchft": 5, "torchft_tuned": 1}


@dataclass
class Step:
    step: int
    at: float
    n_workers: int
    pid: int


class Peer:
    def __init__(self, name: str, folder: Path, n_machines: int = 2) -> None:
        self.name = name
        self.folder = folder
        self.n_machines = n_machines
        self.workers_per_machine = N_WORKERS // n_machines

    def start_machine(self, machine: int) -> None:
        raise NotImplementedError

    def kill_machine(self) -> None:
        for index in range(self.workers_per_machine):
            self.kill_worker(index)

    def kill_worker(self, index: int) -> None:
        """Kills a worker of the last machine."""
        os.kill(int((self.folder / f"{self.n_machines - 1}.{index}.pid").read_text()), signal.SIGKILL)

    def replace_worker(self, index: int) -> None:
        """Does what a job scheduler would, once the others have gone on."""

    def spawn(self, arguments: list[str], **variables: object) -> "subprocess.Popen[bytes]":
        environment = os.environ | {"OMP_NUM_THREADS": "1"} | {key: str(value) for key, value in variables.items()}
        with (self.folder / "log").open("a") as log:
            return subprocess.Popen([sys.executable, *arguments], env=environment, stdout=log, stderr=log)

    def steps(self) -> list[Step]:
        path = self.folder / "steps"
        whole_lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Step(**json.loads(line)) for line in whole_lines]

    def wait_for(self, are_enough: Callable[[list[Step]], bool]) -> list[Step]:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not are_enough(steps := self.steps()):
            if time.monotonic() > deadline:
                log = (self.folder / "log").read_text()
                sys.exit(f"{log[-4000:]}\n{self.name} did not go on within {PATIENCE_SECONDS} s")
            time.sleep(0.05)
        return steps


class Torchrun(Peer):
    def start_machine(self, machine: int) -> None:
        settings = ",".join(filter(None, [f"is_host={int(machine == 0)}", TORCHRUN[self.name]]))
        options = f"--nnodes={self.n_machines - 1}:{self.n_machines} --nproc-per-node={self.workers_per_machine}"
        options += " --max-restarts=10 --rdzv-backend=c10d --rdzv-endpoint=localhost"
        arguments = ["-m", "torch.distributed.run", *options.split(), f"--rdzv-conf={settings}"]
        arguments += [str(WORKER), "torchrun", str(self.folder)]
        # In the agents' store, restarted workers would find the addresses of their predecessors, and fail again.
        self.last_agent = self.spawn(
            arguments, MACHINE=machine, CHECKPOINT_EVERY=CHECKPOINT_EVERY, TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
        )

    def kill_machine(self) -> None:
        self.last_agent.kill()
        super().kill_machine()


class Torchft(Peer):
    def __init__(self, name: str, folder: Path, n_machines: int = 2) -> None:
        from torchft.coordination import LighthouseServer

        super().__init__(name, folder, n_machines)
        # The lighthouse writes several lines a step to standard error. Only Python's own still go there.
        sys.stderr = os.fdopen(os.dup(2), "w")
        with (folder / "log").open("a") as log:
            os.dup2(log.fileno(), 2)
        self.lighthouse = LighthouseServer(bind="[::]:0", min_replicas=1, **TORCHFT[name])

    def start_machine(self, machine: int) -> None:
        for index in range(self.workers_per_machine):
            self.start_worker(machine, index)

    def replace_worker(self, index: int) -> None:
        self.start_worker(self.n_machines - 1, index)

    def start_worker(self, machine: int, index: int) -> None:
        self.spawn(
            [str(WORKER), "torchft", str(self.folder)],
            MACHINE=machine,
            LOCAL_RANK=index,
            TORCHFT_LIGHTHOUSE=self.lighthouse.address(),
            GLOO_SECONDS=GLOO_SECONDS[self.name],
        )


def settle(peer: Peer) -> list[Step]:
    """Waits for new steps of all workers, and returns them."""
    n_before = len(peer.steps())

    def are_settled(steps: list[Step]) -> bool:
        return len(steps) >= n_before + SETTLED and all(step.n_workers == N_WORKERS for step in steps[-SETTLED:])

    return peer.wait_for(are_settled)[-SETTLED:]


def recovery(peer: Peer, fault: Callable[[], None]) -> dict[str, float]:
    settled = settle(peer)
    step_seconds = statistics.median(late.at - early.at for early, late in zip(settled, settled[1:], strict=False))
    time.sleep(random.uniform(0, CHECKPOINT_EVERY * step_seconds))
    fault_at = time.time()
    fault()

    def is_recovered(step: Step) -> bool:
        """A step of the old group may still end after the fault."""
        return step.at > fault_at and (step.pid != settled[-1].pid or step.n_workers < N_WORKERS)

    steps = peer.wait_for(lambda steps: any(map(is_recovered, steps)))
    index = [is_recovered(step) for step in steps].index(True)
    return {
        "median": round(steps[index].at - fault_at, 3),
        "steps_lost": steps[index - 1].step + 1 - steps[index].step,
        "step_median": round(step_seconds, 3),
    }


def race(peer: Peer, cases: list[str]) -> None:
    launched_at = time.time()
    peer.start_machine(0)
    peer.start_machine(1)
    steps = peer.wait_for(lambda steps: any(step.n_workers == N_WORKERS for step in steps))
    launch = next(step.at for step in steps if step.n_workers == N_WORKERS) - launched_at
    report(peer, "launch", {"median": round(launch, 3)})
    if "worker" in cases:
        report(peer, "worker", recovery(peer, lambda: peer.kill_worker(0)))
        peer.replace_worker(0)
    if "machine" in cases:
        report(peer, "machine", recovery(peer, peer.kill_machine))


def report(peer: Peer, case: str, fields: dict[str, float]) -> None:
    print(json.dumps({"bench": "recovery", "case": case, "baseline": peer.name, "unit": "s"} | fields), flush=True)


def enter_namespaces() -> None:
    """Runs this script again as the first process of new namespaces, and sets up their loopback."""
    if os.environ.get("M2T_IN_NAMESPACES") is None:
        command = [*UNSHARE.split(), sys.executable, *sys.argv]
        os.execvpe(command[0], command, os.environ | {"M2T_IN_NAMESPACES": "1"})
    socket.sethostname("localhost")
    set_interface_flags = 0x8914
    is_up = 1
    with socket.socket() as handle:
        fcntl.ioctl(handle, set_interface_flags, struct.pack("16sH22x", b"lo", is_up))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("peer", choices=[*TORCHRUN, *TORCHFT])
    parser.add_argument("--case", choices=["worker", "machine"], action="append", default=[])
    given = parser.parse_args()
    enter_namespaces()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        kind = Torchrun if given.peer in TORCHRUN else Torchft
        race(kind(given.peer, Path(folder)), given.case)


if __name__ == "__main__":
    main()
