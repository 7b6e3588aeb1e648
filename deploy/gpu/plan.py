"""All checks, and their order.

    correctness, side by side ──► recovery ──┬──► m2t's and PyTorch's speed, one at a time
    PyTorch compiles ────────────────────────┘
"""

import functools
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass

import arithmetic
import first_runs
import speed
from job import Figures, Job, Session
from peers import Peers
from recovery import recovery, synchronised
from results import Results


@dataclass(frozen=True)
class Check:
    function: Callable[[Job], Figures]
    # How many it runs at once.
    n_trainers: int = 1


# The most valuable first, for a machine that runs few at once.
SIDE_BY_SIDE = {
    "nccl": Check(arithmetic.nccl),
    "step": Check(arithmetic.step),
    "parity": Check(arithmetic.parity),
    "features": Check(first_runs.features),
    "automatic": Check(first_runs.automatic),
    "attention": Check(arithmetic.attention),
    "distill": Check(first_runs.distill),
    "warm_start": Check(first_runs.warm_start),
    "kill": Check(arithmetic.kill, 2),
    "difference": Check(arithmetic.difference, 2),
    "two_processes": Check(arithmetic.two_processes, 2),
    "contrastive": Check(first_runs.contrastive),
    "vit": Check(first_runs.vit),
}
GROUPS = {
    "correctness": [*SIDE_BY_SIDE, "recovery", "synchronised"],
    "m2t": [*speed.STEPS, "run", "resident_run"],
    "pytorch": [f"{name}_pytorch" for name in [*speed.STEPS, "run"]],
}
OPTIONAL = ["settings"]

# A check may take this share of --seconds, so that one that hangs leaves time for the others.
SHARE_OF_ONE = 1 / 3
# After this share, the timed checks begin even if PyTorch has not finished compiling.
SHARE_OF_COMPILING = 0.5


def carry_out(session: Session, results: Results) -> None:
    chosen = session.options.only
    peers = Peers(session)
    # PyTorch's whole run uses the process of its step.
    needed = chosen | ({"resnet50_pytorch"} if "run_pytorch" in chosen else set())

    def take(name: str, check: Callable[[Job], Figures]) -> None:
        if name in chosen:
            results.take(name, check, SHARE_OF_ONE * session.options.seconds, shares_gpu=name in GROUPS["correctness"])

    try:
        until = time.monotonic() + SHARE_OF_COMPILING * session.options.seconds
        peers.compile([name for name in speed.STEPS if f"{name}_pytorch" in needed])
        n_trainers = session.card.n_processes - len(peers.processes)
        side_by_side(take, chosen, n_trainers)
        take("recovery", functools.partial(recovery, n_trainers))
        take("synchronised", functools.partial(synchronised, n_trainers))
        peers.await_compilers(until)

        for name, step in speed.STEPS.items():
            take(name, functools.partial(speed.step, step))
            take(f"{name}_pytorch", functools.partial(peers.step, name))
            if name == "resnet50":
                take("run_pytorch", peers.run)
            peers.end(name)
            if name == "resnet50":
                take("run", speed.run)
                take("resident_run", speed.resident_run)
        take("settings", speed.settings)
    finally:
        results.add_log("pytorch", peers.starter.close())


def side_by_side(take: Callable[[str, Callable[[Job], Figures]], None], chosen: set[str], n_trainers: int) -> None:
    """Starts each check as soon as there is room for its trainers. One that needs more than there is runs alone."""
    running: dict[Future[None], int] = {}
    with ThreadPoolExecutor(len(SIDE_BY_SIDE)) as threads:
        for name, check in SIDE_BY_SIDE.items():
            if name not in chosen:
                continue
            while running and sum(running.values()) + check.n_trainers > n_trainers:
                for ended in wait(running, return_when=FIRST_COMPLETED).done:
                    del running[ended]
                    ended.result()
            running[threads.submit(take, name, check.function)] = check.n_trainers

    for ended in running:
        ended.result()
