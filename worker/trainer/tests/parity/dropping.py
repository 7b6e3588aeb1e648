"""Writes the parity case of a ViT whose student drops tokens and branches, in plain PyTorch and float64.

Usage: .python/python worker/trainer/tests/parity/dropping.py

It embeds all patches and computes all branches, and masks them afterwards. `case.rs` has the format of a case.
"""

import math

import torch
from torch.nn import functional
from warm_start import COMMON, Run, blended, formula, moments, write

CASE = {"arch": "vit_tiny", "channels": 64, "pixels": 48, "ranks": 2, "batch_per_rank": 3, "steps": 3, "total_steps": 4}
CASE |= {"optimizer": "sgd", "lr": 0.02, "drop_tokens": [0.7, 0.1], "drop_path": 0.6}
CASE |= {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}}
WIDTH, DEPTH, GRID = 192, 12, 3
PATCHES = "module.embeddings.patch_embeddings.projection"


def initial(case):
    shapes = {"module.embeddings.cls_token": ([1, 1, WIDTH], 0.4, 1.0)}
    shapes["module.embeddings.position_embeddings"] = ([1, 197, WIDTH], 0.4, 1.0)
    shapes[f"{PATCHES}.weight"] = ([WIDTH, 3, 16, 16], math.sqrt(24 / (WIDTH * 256)), 0.0)
    shapes[f"{PATCHES}.bias"] = ([WIDTH], 0.2, 0.0)

    def add_linear(name, to, into):
        shapes[f"{name}.weight"] = ([to, into], 2 / math.sqrt(into), 0.0)
        shapes[f"{name}.bias"] = ([to], 0.2, 0.0)

    def add_norm(name, width, bias):
        shapes[f"{name}.weight"] = ([width], 0.4, 1.0)
        shapes[f"{name}.bias"] = ([width], *bias)

    for block in (f"module.encoder.layer.{number}" for number in range(DEPTH)):
        for layer in ("attention.query", "attention.key", "attention.value", "output.dense"):
            add_linear(f"{block}.attention.{layer}", WIDTH, WIDTH)
        add_linear(f"{block}.mlp.fc1", 4 * WIDTH, WIDTH)
        add_linear(f"{block}.mlp.fc2", WIDTH, 4 * WIDTH)
        for norm in ("norm1", "norm2"):
            add_norm(f"{block}.{norm}", WIDTH, (0.4, 1.0))
    add_norm("module.layernorm", WIDTH, (0.4, 1.0))
    for first, into in [(0, WIDTH), (4, case["low_dim"])]:
        add_linear(f"fc.{first}", case["hidden_dim"], into)
        add_norm(f"fc.{first + 1}", case["hidden_dim"], (0.2, 0.0))
        add_linear(f"fc.{first + 3}", case["low_dim"], case["hidden_dim"])
    return {name: formula(f"init/{name}", case["seed"], *own).requires_grad_() for name, own in shapes.items()}


def linear(x, weights, name):
    return functional.linear(x, weights[f"{name}.weight"], weights[f"{name}.bias"])


def encode(images, weights, is_seen, factors):
    """`is_seen` says for each image and patch whether attention sees it."""

    def norm(x, name):
        return functional.layer_norm(x, [WIDTH], weights[f"{name}.weight"], weights[f"{name}.bias"], 1e-6)

    positions = weights["module.embeddings.position_embeddings"]
    grid = positions[:, 1:].reshape(1, 14, 14, WIDTH).permute(0, 3, 1, 2)
    grid = functional.interpolate(grid, images.shape[-1] // 16, mode="bicubic", antialias=True)
    patches = functional.conv2d(images, weights[f"{PATCHES}.weight"], weights[f"{PATCHES}.bias"], 16) + grid
    first = (weights["module.embeddings.cls_token"] + positions[:, :1]).expand(len(images), 1, WIDTH)
    x = torch.cat([first, patches.flatten(2).mT], 1)
    mask = functional.pad(is_seen, (1, 0), value=True)[:, None, None]

    for number in range(DEPTH):
        block = f"module.encoder.layer.{number}"
        y = norm(x, f"{block}.norm1")
        roles = [linear(y, weights, f"{block}.attention.attention.{role}") for role in ("query", "key", "value")]
        y = functional.scaled_dot_product_attention(*[y.unflatten(2, (3, 64)).transpose(1, 2) for y in roles], mask)
        y = linear(y.transpose(1, 2).flatten(2), weights, f"{block}.attention.output.dense")
        x = x + y * factors[:, 2 * number, None, None]
        y = functional.gelu(linear(norm(x, f"{block}.norm2"), weights, f"{block}.mlp.fc1"))
        x = x + linear(y, weights, f"{block}.mlp.fc2") * factors[:, 2 * number + 1, None, None]
    return norm(x[:, 0], "module.layernorm")


class DroppingRun(Run):
    def __init__(self, case):
        super().__init__(case | {"channels": 1})
        self.case = case
        self.student = initial(case)
        of_teacher = [name for name in self.student if not name.startswith(("fc.4", "fc.5", "fc.7"))]
        self.teacher = {name: self.student[name].detach().clone() for name in of_teacher}
        self.encoder = [p for name, p in self.student.items() if name.startswith("module.")]
        self.optimizer = torch.optim.SGD(self.student.values(), momentum=0.9, weight_decay=case["weight_decay"])
        for layers in (self.running, self.history):
            layers[:] = [{name: own for name, own in of.items() if name.startswith("fc.")} for of in layers]

    def image_losses(self, step, rank, alpha, seen):
        case, n = self.case, self.slices[rank]
        first, last = case["drop_tokens"]
        n_kept = round(GRID**2 * (1 - first - (last - first) * step / case["total_steps"]))
        rates = case["drop_path"] * torch.arange(DEPTH).repeat_interleave(2) / (DEPTH - 1)
        is_kept = formula(f"branches/{step}/{rank}", case["seed"], [2, n, 2 * DEPTH], 1.0, 0.0) < 0.125

        targets, predictions = [], []
        for view in range(2):
            images = formula(f"image/{step}/{rank}/{view + 1}", case["seed"], [n, 3, 48, 48], 4.0, 0.0)
            x = encode(images, self.teacher, torch.ones(n, GRID**2, dtype=torch.bool), torch.ones(n, 2 * DEPTH))
            x = linear(x, self.teacher, "fc.0")
            seen.setdefault("fc.1", ([], []))[view].append(x)
            statistics = blended(self.history[rank]["fc.1"], moments(x), alpha)
            x = functional.batch_norm(x, *statistics, self.teacher["fc.1.weight"], self.teacher["fc.1.bias"])
            targets.append(functional.normalize(linear(x.relu(), self.teacher, "fc.3")))

            keys = formula(f"patches/{step}/{rank}/{view}", case["seed"], [n, GRID**2], 1.0, 0.0)
            x = encode(images, self.student, keys.argsort(1).argsort(1) < n_kept, is_kept[view] / (1 - rates))
            for head in (0, 4):
                name = f"fc.{head + 1}"
                statistics = self.running[rank][name] = tuple(s.clone() for s in self.running[rank][name])
                affine = self.student[f"{name}.weight"], self.student[f"{name}.bias"]
                x = functional.batch_norm(linear(x, self.student, f"fc.{head}"), *statistics, *affine, training=True)
                x = linear(x.relu(), self.student, f"fc.{head + 3}")
            predictions.append(functional.normalize(x))
        return 4 - 2 * (predictions[0] * targets[1]).sum(1) - 2 * (predictions[1] * targets[0]).sum(1)


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    run = DroppingRun(COMMON | CASE)
    steps = [run.step(step) for step in range(CASE["steps"])]
    # The blocks in between would only lengthen the file.
    skipped = [f"layer.{number}." for number in range(DEPTH) if number not in (0, 6, 11)]
    state = {name: own for name, own in run.state().items() if not any(block in name for block in skipped)}
    write("parity/dropping_vit_2ranks_global.json", {"case": run.case, "steps": steps, "state": state})
