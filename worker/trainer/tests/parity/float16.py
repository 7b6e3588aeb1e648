"""Writes the cases of float16, with PyTorch's autocast and GradScaler on a CPU.

Usage: .python/python worker/trainer/tests/parity/float16.py

A step that GradScaler would skip is computed again, as m2t does. Each case runs twice: the second time, every
convolution adds its input channels in the opposite order. `spread` has the largest relative differences of the runs.
"""

from unittest import mock

import torch
from torch.nn import functional
from warm_start import COMMON, Run, network, write

COLD = {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}
CASES = {
    "autocast_sgd": {"optimizer": "sgd", "lr": 0.002},
    "autocast_infonce_adamw": {"optimizer": "adamw", "lr": 0.00005, "loss": "infonce_student", "temperature": 0.2},
}
convolve = functional.conv2d


class MixedRun(Run):
    def __init__(self, case):
        super().__init__(case)
        self.scaler = torch.amp.GradScaler("cpu")

    def network(self, x, weights, norm, heads):
        with torch.autocast("cpu", torch.float16):
            return network(x, weights, norm, heads)

    def backward(self, loss):
        self.scaler.scale(loss).backward()

    def differentiate(self, step, alpha):
        running = [dict(statistics) for statistics in self.running]
        scale = self.scaler.get_scale()
        result = super().differentiate(step, alpha)

        self.scaler.unscale_(self.optimizer)
        self.scaler.update()
        if self.scaler.get_scale() == scale:
            return result

        self.running = running
        return self.differentiate(step, alpha)

    def steps(self):
        return [self.step(step) | {"loss_scale": self.scaler.get_scale()} for step in range(self.case["steps"])]


def convolve_backwards(x, weight, *options):
    return convolve(x.flip(1), weight.flip(1), *options)


def spread(ones, others):
    return max(abs(other / one - 1) for one, other in zip(ones, others, strict=True))


for title, keys in CASES.items():
    case = COMMON | {"ranks": 1, "batch_per_rank": 16, "warm_start": COLD} | keys
    steps = MixedRun(case).steps()
    with mock.patch.object(functional, "conv2d", convolve_backwards):
        others = MixedRun(case).steps()

    losses = [[step["loss_by_rank"][0] for step in run] for run in (steps, others)]
    norms = [[step["gradient_norm"] for step in run] for run in (steps, others)]
    spreads = {"loss": spread(*losses), "gradient_norm": spread(*norms)}
    write(f"float16/{title}.json", {"case": case, "steps": steps, "state": {}, "spread": spreads})
