"""Runs single checks, and records each result as soon as it is known."""

import json
import re
import sys
import threading
import time
import traceback
from collections.abc import Callable

from fallbacks import fallbacks
from job import Failed, Figures, Job, Session, Skipped


class Results:
    """Appends to two files that are named after the card: a line of JSON for each check, and its logs."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.lines: list[Figures] = []
        self.lock = threading.Lock()

        session.options.results.mkdir(parents=True, exist_ok=True)
        name = re.sub(r"\W+", "-", session.card.name.lower())
        self.jsonl = session.options.results / f"{name}.jsonl"
        self.log = session.options.results / f"{name}.log"

    def take(self, name: str, check: Callable[[Job], Figures], seconds: float, *, shares_gpu: bool) -> None:
        """Runs a check within so many seconds. Whatever goes wrong ends only this check."""
        began = time.monotonic()
        job = Job(self.session, seconds)
        trace = ""
        try:
            if began >= self.session.until:
                raise Skipped("the time for all checks is over")
            figures = check(job)
        except Skipped as skipped:
            figures = job.figures | {"skipped": str(skipped)}
        except Failed as failed:
            figures = job.figures | {"failed": str(failed)}
        except Exception as error:
            figures = job.figures | {"failed": f"{type(error).__name__}: {error}"}
            trace = traceback.format_exc()

        log = job.close()
        if warnings := fallbacks(log, shares_gpu=shares_gpu):
            figures.pop("skipped", None)
            figures["failed"] = " | ".join(filter(None, [figures.get("failed"), *warnings]))

        self.add_log(name, log + trace)
        self.add(name, figures | {"seconds": round(time.monotonic() - began, 1)})

    def add(self, name: str, figures: Figures) -> None:
        line = {"check": name, "gpu": self.session.card.name, "dtype": self.session.card.dtype, **figures}
        with self.lock, self.jsonl.open("a") as file:
            self.lines.append(line)
            for out in (file, sys.stdout):
                print(json.dumps(line), file=out, flush=True)

    def add_log(self, name: str, text: str) -> None:
        with self.lock, self.log.open("a") as file:
            file.write(f"==== {name}\n{text}")
