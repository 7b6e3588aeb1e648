"""Writes the parity case of Muon, in plain PyTorch and float64.

Usage: .python/python worker/trainer/tests/parity/muon.py

The matrices follow Keller Jordan's iteration on the whole matrix, with the scale of arXiv 2502.16982. `case.rs` has the
format of a case.
"""

import math

import torch
from warm_start import COMMON, Run, write

CASE = {"ranks": 2, "steps": 4, "optimizer": "muon", "lr": 0.004, "weight_decay": 0.5, "clip_grad_norm": 0.5}
CASE |= {"loss": "infonce_student", "temperature": 0.1}
CASE |= {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 1, "encoder_lr_share": 0.5}}
MOMENTUM = 0.9


def orthogonalised(matrix):
    if matrix.shape[0] > matrix.shape[1]:
        return orthogonalised(matrix.T).T
    x = matrix / matrix.norm().clamp(min=1e-7)
    for _ in range(5):
        gram = x @ x.T
        x = 3.4445 * x + (-4.775 * gram + 2.0315 * gram @ gram) @ x
    return x


class MuonWithAdamW:
    """The first group is the encoder, which begins with its stem."""

    def __init__(self, groups, weight_decay):
        self.matrices = [p for p in groups[0][1:] if p.dim() > 1]
        others = [{"params": [p for p in group if all(p is not m for m in self.matrices)]} for group in groups]
        self.adamw = torch.optim.AdamW(others, betas=(MOMENTUM, 0.999), weight_decay=weight_decay)
        self.param_groups = self.adamw.param_groups
        self.state = self.adamw.state

    def zero_grad(self):
        self.adamw.zero_grad()
        for p in self.matrices:
            p.grad = None

    @torch.no_grad()
    def step(self):
        self.adamw.step()
        rate, decay = self.param_groups[0]["lr"], self.param_groups[0]["weight_decay"]
        for p in (p for p in self.matrices if p.grad is not None):
            average = self.state[p].setdefault("momentum_buffer", torch.zeros_like(p))
            average.lerp_(p.grad, 1 - MOMENTUM)
            step = orthogonalised(p.grad.lerp(average, MOMENTUM).flatten(1))
            p.mul_(1 - rate * decay).sub_(step.reshape_as(p), alpha=rate * 0.2 * math.sqrt(max(step.shape)))


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    run = Run(COMMON | CASE)
    run.optimizer = MuonWithAdamW([group["params"] for group in run.optimizer.param_groups], CASE["weight_decay"])
    steps = [run.step(step) for step in range(CASE["steps"])]
    write("parity/infonce_muon_2ranks_global.json", {"case": run.case, "steps": steps, "state": run.state()})
