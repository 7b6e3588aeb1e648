"""Writes the parity cases of users' losses: m2t gets those of docs/experiments.md, and PyTorch trains with lightly's.

Usage: .python/python worker/trainer/tests/parity/own_losses.py

`case.rs` has the format of a case.
"""

import re
import sys
import tempfile
from pathlib import Path

import torch
from lightly.loss import BarlowTwinsLoss, VICRegLoss
from more_views import SHARED, RunWithViews, project
from warm_start import COMMON, write

ROOT = Path(__file__).parents[4]
TWO = {"views": {"large": 2, "small": 0, "cutout": 0}, "optimizer": "lars", "lr": 0.2, "weight_decay": 0.05}


class RunWithLightly(RunWithViews):
    def image_losses(self, step, rank, alpha, seen):
        z = project(torch.cat(self.views(step, rank)), self.student, self.student_norm(rank, "large"))
        return self.loss(*z.chunk(2)).expand(self.slices[rank])


def saved(name):
    sys.path.insert(0, str(ROOT / "python"))
    code = re.search(r"(?s)import m2t, torch\n.*?(?=for loss in)", (ROOT / "docs/experiments.md").read_text())[0]
    names = {}
    exec(code, names)
    with tempfile.NamedTemporaryFile() as file:
        return names["m2t"].save_loss(names[name], file.name).read_text()


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    for name, loss in {"vicreg": VICRegLoss(), "barlow_twins": BarlowTwinsLoss()}.items():
        run = RunWithLightly(COMMON | SHARED | TWO | {"loss": "infonce_student"})
        run.loss = loss
        steps = [run.step(step) for step in range(run.case["steps"])]
        case = run.case | {"loss": "function_student", "loss_function": saved(name)}
        write(f"parity/{name}_lars_2ranks_global.json", {"case": case, "steps": steps, "state": run.state()})
