"""How busy the GPU is, as nvidia-smi reports it: the share of time in which a kernel runs."""

import contextlib
import statistics
import subprocess
import threading
import time


class GpuLoad:
    """Takes samples until it is closed. Without nvidia-smi, there are none."""

    def __init__(self, uuid: str) -> None:
        # Pairs of time.monotonic() and percent.
        self.samples: list[tuple[float, int]] = []
        self.process: subprocess.Popen[str] | None = None
        query = ["nvidia-smi", "-i", uuid, "--query-gpu=utilization.gpu", "--format=csv,noheader,nounits"]
        query += ["-lms", "100"]
        with contextlib.suppress(OSError):
            self.process = subprocess.Popen(query, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
            threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        assert self.process and self.process.stdout
        for line in self.process.stdout:
            # A MIG instance reports [N/A].
            if line.strip().isdigit():
                self.samples.append((time.monotonic(), int(line)))

    def percent(self, began: float, ended: float) -> int | None:
        """Returns the median over the second half of a period, because each sample looks back for up to a second."""
        within = [percent for at, percent in self.samples if (began + ended) / 2 <= at <= ended]
        return round(statistics.median(within)) if within else None

    def close(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


def driver() -> str:
    query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        return subprocess.run(query, capture_output=True, text=True, timeout=10, check=True).stdout.split()[0]
    except (OSError, subprocess.SubprocessError, IndexError):
        return "unknown"
