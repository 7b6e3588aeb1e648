"""Trains on four machines with one sleeping worker each under torchrun or torchft, kills one machine and starts it
again, and prints a line of JSON for each step that is not a repetition.
"""

import argparse
import json
import os
import tempfile
import time
from pathlib import Path

from peers_recovery import N_WORKERS, TORCHFT, TORCHRUN, Peer, Torchft, Torchrun, enter_namespaces, settle


def follow(peer: Peer, phase_seconds: float) -> None:
    for machine in range(peer.n_machines):
        peer.start_machine(machine)
    start = settle(peer)[-1]

    time.sleep(phase_seconds)
    peer.kill_machine()
    time.sleep(phase_seconds)
    peer.start_machine(peer.n_machines - 1)
    time.sleep(phase_seconds)

    highest = start.step
    for step in peer.wait_for(lambda steps: steps[-1].at > start.at + 3 * phase_seconds):
        if step.at > start.at and step.step > highest:
            highest = step.step
            print(json.dumps({"seconds": step.at - start.at, "n_workers": step.n_workers}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("peer", choices=[*TORCHRUN, *TORCHFT])
    parser.add_argument("--phase-seconds", type=float, required=True)
    parser.add_argument("--step-seconds", type=float, required=True)
    given = parser.parse_args()

    enter_namespaces()
    os.environ["STEP_SECONDS"] = str(given.step_seconds)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        kind = Torchrun if given.peer in TORCHRUN else Torchft
        follow(kind(given.peer, Path(folder), n_machines=N_WORKERS), given.phase_seconds)


if __name__ == "__main__":
    main()
