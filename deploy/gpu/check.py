"""Checks m2t on one GPU, and compares its speed with PyTorch's. It needs no network.

The checks of correctness run side by side, while PyTorch compiles. Then steps and whole runs are timed one at a time.
Each result is printed as a line of JSON as soon as it is known, and appended to a file in results/, beside the logs.
At the end, standard error gets a summary in Markdown. Precision and batch follow the card. Run it in the folder that
pack.sh makes, or beside an installed m2t, or set M2T_BINARIES to the folder of the programs.

A check also fails if a trainer does without one of m2t's own kernels.

Exit codes: 0 no check failed; 1 a check failed, the time ran out, a signal came, or there is no GPU; 2 wrong arguments.
"""

import argparse
import importlib.util
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

import plan
from card import find_card
from job import Failed, Job, Session, Skipped
from results import Results
from summary import summary

HERE = Path(__file__).resolve().parent
# The programs are in the first of these that has them.
PLACES = [HERE / "bin", HERE / "../../target/release", HERE / "../../target/dist", *map(Path, os.get_exec_path())]
# Loading CUDA from a cold disk takes most of it.
SECONDS_TO_FIND_CARD = 180


def main() -> int:
    began = time.monotonic()
    options = arguments()
    prepare_environment()

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        session = Session(options, options.programs, Path(folder), began + SECONDS_TO_FIND_CARD)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: setattr(session, "until", 0))
        job = Job(session, SECONDS_TO_FIND_CARD)
        try:
            session.card, facts = find_card(job)
        except (Failed, Skipped) as error:
            sys.exit(str(error))
        finally:
            job.close()

        # The checks share the GPU.
        os.environ["M2T_GPU_MAX_USED_MIB"] = str(session.card.memory >> 20)
        session.until = session.until and began + options.seconds
        results = Results(session)
        results.add("card", facts)
        plan.carry_out(session, results)
        is_cut_short = time.monotonic() > session.until

    print(f"{summary(results.lines)}\nIt took {time.monotonic() - began:.0f} s. Logs: {results.log}", file=sys.stderr)
    return int(is_cut_short or any("failed" in line for line in results.lines))


def arguments() -> argparse.Namespace:
    groups = "\n".join(f"  {group}: {', '.join(names)}" for group, names in plan.GROUPS.items())
    epilog = f"Groups and their checks:\n{groups}\n  only if named: {', '.join(plan.OPTIONAL)}"
    parser = argparse.ArgumentParser("check.sh", None, __doc__, epilog, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("gpu", nargs="?", default="0", help="number of the GPU [default: 0]")
    add("--only", default=",".join(plan.GROUPS), metavar="NAME,…", help="checks or groups to run [default: all groups]")
    add("--seconds", type=float, default=570, help="time limit of all checks [default: 570]")
    add("--run-seconds", type=float, default=8, help="time for which a whole run is measured [default: 8]")
    add("--batch", type=int, help="images per step of ResNet-50 [default: 128, or fewer to fit the GPU's memory]")
    add("--steps", type=int, help="steps per measurement, and per resident epoch [default: by network and card]")
    add("--parity", default="", metavar="CASE", help="compare only the cases whose names end so [default: all]")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="change a key of m2t's recipes")
    add("--init", metavar="WEIGHTS", help="weights of the warm starts [default: generated]")
    add("--distill", metavar="MODEL", help="teacher of the distillation [default: generated]")
    add("--image-pixels", type=int, default=224, help="largest side of a view [default: 224]")
    add("--pytorch-device", metavar="DEVICE", help="where PyTorch computes, such as cpu [default: the GPU]")
    add("--results", type=Path, default=HERE / "results", help="folder of results and logs [default: results/]")
    options = parser.parse_args()

    # The checks run in folders of their own.
    for key in ("init", "distill"):
        if os.path.exists(getattr(options, key) or ""):
            setattr(options, key, os.path.abspath(getattr(options, key)))
    options.only = {name for word in options.only.split(",") for name in plan.GROUPS.get(word, [word])}
    found = next((place for place in PLACES if (place / "m2t-trainer").exists()), PLACES[0])
    options.programs = Path(os.environ.get("M2T_BINARIES") or found).absolute()

    if not options.gpu.isdigit():
        parser.exit(2, f"check.sh: {options.gpu} is not the number of a GPU; nvidia-smi -L lists them\n")
    if unknown := options.only.difference(plan.OPTIONAL, *plan.GROUPS.values()):
        parser.exit(2, f"check.sh: there is no check {unknown.pop()}; --help lists them\n")
    if not (options.programs / "m2t-trainer").exists():
        parser.exit(2, f"check.sh: there is no m2t-trainer in {options.programs}; run pack.sh, or set M2T_BINARIES\n")
    return options


def prepare_environment() -> None:
    # m2t-worker sets these for its trainers.
    os.environ["NCCL_NVLS_ENABLE"] = "0"
    os.environ.setdefault("NCCL_GIN_TYPE", "0")

    if (torch := importlib.util.find_spec("torch")) and torch.origin:
        folders = (os.environ.get("LD_LIBRARY_PATH"), str(Path(torch.origin).with_name("lib")))
        os.environ["LD_LIBRARY_PATH"] = ":".join(filter(None, folders))


if __name__ == "__main__":
    sys.exit(main())
