"""Trains on a terminal that keeps everything that is drawn, as that of a notebook does."""

import os
import pty
import time

TRAIN = "m2t train set -f tiny.toml -d cpu:1 --world 1 --listen 127.0.0.1:0 --set run.heartbeat_timeout=30s"

drawn = bytearray()


def keep(terminal: int) -> bytes:
    data = os.read(terminal, 4096)
    drawn.extend(data)
    return data


os.environ["TERM"] = "xterm"
began = time.monotonic()
assert pty.spawn([*TRAIN.split(), "--set=steps=24"], keep) == 0
n_bars = drawn.count(b"\x1b[2K")
assert n_bars <= (time.monotonic() - began) / 2, n_bars
assert b"\x1b[1A" not in drawn
