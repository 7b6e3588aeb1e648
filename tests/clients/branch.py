"""Repeats the steps of a branch in plain PyTorch and float64, from its parent's checkpoint.

Usage: branch.py images | branch.py compare PARENT_CHECKPOINT BRANCH_CHECKPOINT

The images are the eight corners of the colour cube and fill one batch, so neither crops nor their order change a step.
"""

import itertools
import json
import sys
from pathlib import Path

import torch
from PIL import Image
from safetensors.torch import load_file

sys.path.insert(0, str(Path(__file__).parents[2] / "worker/trainer/tests/parity"))
import warm_start

COLOURS = list(itertools.product([0, 1], repeat=3))
COLD = {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}
# Half of the parent's 0.04, which is its lr256 of 1.28 for eight images.
CASE = {"ranks": 1, "optimizer": "sgd", "lr": 0.02, "pixels": 64, "total_steps": 6, "warmup_steps": 1}


def write_images():
    Path("colours").mkdir()
    for number, colour in enumerate(COLOURS):
        Image.new("RGB", (64, 64), tuple(255 * value for value in colour)).save(f"colours/{number}.png")


def read(checkpoint):
    state = {name.removeprefix("rank0."): x for name, x in load_file(f"{checkpoint}/state.safetensors").items()}
    return json.loads(Path(checkpoint, "manifest.json").read_text())["step"], state


def tensors(run):
    named = {f"teacher.{name}": p for name, p in run.teacher.items()}
    for name, p in run.student.items():
        buffer = run.optimizer.state[p].setdefault("momentum_buffer", torch.zeros_like(p))
        named |= {f"student.{name}": p, f"momentum.{name}": buffer}
    for side, [layers] in [("student", run.running), ("teacher", run.history)]:
        for name, pair in layers.items():
            layers[name] = mean, variance = [x.clone() for x in pair]
            named |= {f"{side}.{name}.running_mean": mean, f"{side}.{name}.running_var": variance}
    return named


def compare(parent, branch):
    torch.set_default_dtype(torch.float64)
    run = warm_start.Run(warm_start.COMMON | CASE | {"warm_start": COLD})
    images = torch.tensor(COLOURS, dtype=torch.float64).view(8, 3, 1, 1).repeat(1, 1, 64, 64)
    warm_start.formula = lambda *_: images

    (first, start), (last, end) = read(parent), read(branch)
    assert (first, last) == (3, 6)
    with torch.no_grad():
        for name, tensor in tensors(run).items():
            tensor.copy_(start[name])
    for step in range(first, last):
        run.step(step)

    for name, tensor in tensors(run).items():
        assert torch.allclose(end[name], tensor, rtol=1e-7, atol=1e-9), (name, (end[name] - tensor).abs().max())


if __name__ == "__main__":
    {"images": write_images, "compare": compare}[sys.argv[1]](*sys.argv[2:])
