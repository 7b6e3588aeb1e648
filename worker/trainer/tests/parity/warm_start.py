"""Writes the parity cases of warm starts, BYOL, InfoNCE and AdamW, in plain PyTorch and float64, slice by slice.

Usage: .python/python worker/trainer/tests/parity/warm_start.py [CASE…]

`case.rs` has the format of a case, and the formula of its parameters, statistics and images.
"""

import json
import math
import sys
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional

COMMON = {
    "seed": 0,
    "arch": "resnet18",
    "channels": 8,
    "low_dim": 16,
    "hidden_dim": 32,
    "pixels": 64,
    "batch_per_rank": 8,
    "steps": 5,
    "total_steps": 10,
    "warmup_steps": 1,
    "weight_decay": 1e-3,
    "parameter_momentum": 0.9,
    "teacher_statistics": "global",
}
BUFFERS = {"momentum_buffer": "momentum", "exp_avg": "momentum", "exp_avg_sq": "momentum.square"}
FIXED = {"encoder_statistics": "fixed", "frozen_steps": 2, "encoder_lr_share": 0.3}
CASES = {
    "warm_sgd_3ranks_global": {"ranks": 3, "optimizer": "sgd", "lr": 0.02, "warm_start": FIXED},
    "warm_lars_2ranks_local": {"ranks": 2, "optimizer": "lars", "lr": 0.1, "warm_start": FIXED}
    | {"teacher_statistics": "local"},
    "warm_lars_1rank_batch": {"ranks": 1, "optimizer": "lars", "lr": 0.1}
    | {"warm_start": FIXED | {"encoder_statistics": "batch"}},
    "byol_sgd_3ranks_global": {"ranks": 3, "optimizer": "sgd", "lr": 0.02, "teacher_norm": "batch"}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}},
    "byol_lars_2ranks_local": {"ranks": 2, "optimizer": "lars", "lr": 0.1, "warm_start": FIXED}
    | {"teacher_statistics": "local", "teacher_norm": "batch"},
    "shares_sgd_2ranks_global": {"ranks": 2, "optimizer": "sgd", "lr": 0.1, "projector_lr_share": 0.0}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 0.1}},
    "shares_lars_2ranks_global": {"ranks": 2, "optimizer": "lars", "lr": 0.1, "projector_lr_share": 0.4}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}},
    "history_sgd_3ranks_global": {"ranks": 3, "optimizer": "sgd", "lr": 0.02, "statistics_momentum": 0.3}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}},
    "ending_sgd_2ranks_global": {"ranks": 2, "optimizer": "sgd", "lr": 0.02, "final_parameter_momentum": 0.92}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}},
    "infonce_adamw_2ranks_global": {"ranks": 2, "optimizer": "adamw", "lr": 0.002, "weight_decay": 0.05}
    | {"loss": "infonce", "temperature": 0.3, "warm_start": FIXED | {"encoder_lr_share": 1.0}},
    "infonce_student_adamw_2ranks_global": {"ranks": 2, "optimizer": "adamw", "lr": 0.002, "weight_decay": 0.05}
    | {"loss": "infonce_student", "temperature": 0.1}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 0.5}},
    "clipped_adamw_2ranks_global": {"ranks": 2, "optimizer": "adamw", "lr": 0.002, "weight_decay": 0.5, "steps": 4}
    | {"loss": "infonce_student", "temperature": 0.1, "weight_decay_on": "weights", "clip_grad_norm": 0.5}
    | {"warm_start": FIXED | {"frozen_steps": 1, "frozen_share": 0.5}},
    "elastic_sgd_2ranks_global": {"ranks": 2, "slices": [5, 7, 4], "optimizer": "sgd", "lr": 0.02, "steps": 3}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}},
    "elastic_infonce_2ranks_global": {"ranks": 2, "slices": [10, 6], "optimizer": "sgd", "lr": 0.02, "steps": 3}
    | {"loss": "infonce_student", "temperature": 0.5}
    | {"warm_start": {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}},
}


def formula(name, seed, shape, scale, shift):
    start = 0xCBF29CE484222325
    for byte in name.encode():
        start = (start ^ byte) * 0x100000001B3 % 2**64
    z = np.arange(math.prod(shape), dtype=np.uint64) + np.uint64((start + seed + 0x9E3779B97F4A7C15) % 2**64)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    uniform = ((z ^ (z >> np.uint64(31))) >> np.uint64(40)).astype(np.float32) / np.float32(2**24) - np.float32(0.5)
    return torch.from_numpy(np.float32(shift) + np.float32(scale) * uniform).to(torch.get_default_dtype()).view(shape)


def initial(case):
    """Returns the parameters, and mean and variance of each BatchNorm layer."""
    parameters, widths = {}, {}

    def add(name, shape, scale, shift=0.0):
        parameters[name] = formula(f"init/{name}", case["seed"], shape, scale, shift).requires_grad_()

    def norm(name, width):
        add(f"{name}.weight", [width], 0.4, 1.0)
        add(f"{name}.bias", [width], 0.2)
        widths[name] = width

    def convolution(name, norm_name, to, into, side):
        add(f"{name}.weight", [to, into, side, side], math.sqrt(24 / (to * side * side)))
        norm(norm_name, to)

    width = case["channels"]
    convolution("conv1", "bn1", width, 3, 7)
    for stage in range(4):
        for block in range(2):
            at, to = f"layer{stage + 1}.{block}", case["channels"] << stage
            convolution(f"{at}.conv1", f"{at}.bn1", to, width, 3)
            convolution(f"{at}.conv2", f"{at}.bn2", to, to, 3)
            if to != width:
                convolution(f"{at}.downsample.0", f"{at}.downsample.1", to, width, 1)
            width = to
    means = formula("statistics/mean", case["seed"], [sum(widths.values())], 0.4, 0.0).split(list(widths.values()))
    variances = formula("statistics/var", case["seed"], [sum(widths.values())], 1.0, 1.5).split(list(widths.values()))
    statistics = dict(zip(widths, zip(means, variances, strict=True), strict=True))
    hidden, low = case["hidden_dim"], case["low_dim"]
    for first, into in [(0, width)] if case.get("loss") == "infonce_student" else [(0, width), (4, low)]:
        for place, shape in [(first, [hidden, into]), (first + 3, [low, hidden])]:
            add(f"fc.{place}.weight", shape, 2 / math.sqrt(shape[1]))
            add(f"fc.{place}.bias", shape[:1], 0.2)
        norm(f"fc.{first + 1}", hidden)
        statistics[f"fc.{first + 1}"] = (torch.zeros(hidden), torch.ones(hidden))
    return parameters, statistics


def network(x, weights, norm, heads):
    def convolve(x, name, norm_name, stride):
        weight = weights[f"{name}.weight"]
        return norm(norm_name, functional.conv2d(x, weight, None, stride, weight.shape[-1] // 2))

    def linear(x, place):
        return functional.linear(x, weights[f"fc.{place}.weight"], weights[f"fc.{place}.bias"])

    x = functional.max_pool2d(convolve(x, "conv1", "bn1", 2).relu(), 3, 2, 1)
    for stage in range(4):
        for block in range(2):
            at, stride = f"layer{stage + 1}.{block}", 2 if stage > 0 and block == 0 else 1
            y = convolve(convolve(x, f"{at}.conv1", f"{at}.bn1", stride).relu(), f"{at}.conv2", f"{at}.bn2", 1)
            x = (y + (convolve(x, f"{at}.downsample.0", f"{at}.downsample.1", 2) if stride == 2 else x)).relu()
    x = x.mean((2, 3))
    for first in heads:
        x = linear(norm(f"fc.{first + 1}", linear(x, first)).relu(), first + 3)
    return functional.normalize(x.to(torch.get_default_dtype()))


def moments(x):
    """Returns the mean, and the unbiased variance times n / (n - 1), as published."""
    rows = x.to(torch.get_default_dtype()).transpose(0, 1).flatten(1)
    return rows.mean(1), rows.var(1) * rows.shape[1] / (rows.shape[1] - 1)


def blended(history, new, alpha):
    return tuple(alpha * one + (1 - alpha) * old for old, one in zip(history, new, strict=True))


def mean_of(pairs):
    return tuple(sum(values) / len(values) for values in zip(*pairs, strict=True))


def info_nce(predictions, targets, temperature):
    """Takes both views of all images, the first views first. Returns the loss of each image."""
    n = len(predictions)
    logits = (predictions @ targets.T / temperature).fill_diagonal_(-math.inf)
    return functional.cross_entropy(logits, torch.arange(n).roll(n // 2), reduction="none").view(2, -1).mean(0)


class Lars(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                rate, decay = group["lr"], group["weight_decay"]
                if p.dim() > 1 and p.norm() * p.grad.norm() > 1e-8:
                    rate = rate * 0.001 * p.norm() / (p.grad.norm() + decay * p.norm())
                buffer = self.state[p].setdefault("momentum_buffer", torch.zeros_like(p))
                p -= buffer.mul_(0.9).add_(rate * (p.grad + decay * p))


class Run:
    def __init__(self, case):
        self.case = case
        self.slices = case.get("slices", [case["batch_per_rank"]] * case["ranks"])
        self.student, statistics = initial(case)
        of_teacher = {name: p for name, p in self.student.items() if not name.startswith(("fc.4", "fc.5", "fc.7"))}
        self.teacher = {name: p.detach().clone() for name, p in of_teacher.items()}
        self.running = [dict(statistics) for _ in self.slices]
        self.history = [{name: s for name, s in statistics.items() if name != "fc.5"} for _ in self.slices]
        self.encoder = [p for name, p in self.student.items() if not name.startswith("fc.")]
        projector = [p for name, p in self.student.items() if name.startswith("fc.") and name in of_teacher]
        predictor = [p for name, p in self.student.items() if name not in of_teacher]
        groups = [{"params": part} for part in (self.encoder, projector, predictor)]
        options = {"weight_decay": case["weight_decay"]}
        if case.get("weight_decay_on") == "weights":
            weights = [{"params": [p for p in group["params"] if p.dim() > 1]} for group in groups]
            others = [{"params": [p for p in group["params"] if p.dim() == 1], "weight_decay": 0} for group in groups]
            groups = weights + others
        if case["optimizer"] == "sgd":
            self.optimizer = torch.optim.SGD(groups, momentum=0.9, **options)
        elif case["optimizer"] == "adamw":
            self.optimizer = torch.optim.AdamW(groups, **options)
        else:
            self.optimizer = Lars(groups, options)

    def is_fixed(self, name):
        return self.case["warm_start"]["encoder_statistics"] == "fixed" and not name.startswith("fc.")

    def network(self, x, weights, norm, heads):
        return network(x, weights, norm, heads)

    def differentiate(self, step, alpha):
        """Sets the gradients. Returns the losses of the ranks, and what the teacher's layers got."""
        self.optimizer.zero_grad()
        seen = {}
        losses = torch.cat([self.image_losses(step, i, alpha, seen) for i in range(len(self.slices))])
        self.backward(losses.mean())
        return losses.view(self.case["ranks"], -1).mean(1), seen

    def mean_over_images(self, by_slice: list[dict]) -> dict:
        by_image = [own for own, n in zip(by_slice, self.slices, strict=True) for _ in range(n)]
        return {name: mean_of([own[name] for own in by_image]) for name in by_slice[0]}

    def backward(self, loss):
        loss.backward()

    def image_losses(self, step, rank, alpha, seen):
        """Adds what the teacher's layers got to `seen`, by layer, view and `rank`, the number of the slice."""

        def of_student(name, x):
            statistics = self.running[rank][name] = tuple(s.clone() for s in self.running[rank][name])
            affine = self.student[f"{name}.weight"], self.student[f"{name}.bias"]
            return functional.batch_norm(x, *statistics, *affine, training=not self.is_fixed(name))

        def of_teacher(view):
            def norm(name, x):
                statistics = self.history[rank][name]
                affine = self.teacher[f"{name}.weight"], self.teacher[f"{name}.bias"]
                if self.case.get("teacher_norm") == "batch":
                    statistics = self.history[rank][name] = tuple(s.clone() for s in statistics)
                    return functional.batch_norm(x, *statistics, *affine, training=not self.is_fixed(name))
                if not self.is_fixed(name):
                    seen.setdefault(name, ([], []))[view].append(x)
                    statistics = blended(statistics, moments(x), alpha)
                return functional.batch_norm(x, *statistics, *affine)

            return norm

        shape = [self.slices[rank], 3, self.case["pixels"], self.case["pixels"]]
        views = [formula(f"image/{step}/{rank}/{view}", self.case["seed"], shape, 4.0, 0.0) for view in (1, 2)]
        if self.case.get("loss") == "infonce_student":
            z = self.network(torch.cat(views), self.student, of_student, [0])
            return info_nce(z, z, self.case["temperature"])

        k = [self.network(x, self.teacher, of_teacher(view), [0]) for view, x in enumerate(views)]
        q = [self.network(x, self.student, of_student, [0, 4]) for x in views]
        if self.case.get("loss") == "infonce":
            return info_nce(torch.cat(q), torch.cat(k), self.case["temperature"])
        return 4 - 2 * (q[0] * k[1]).sum(1) - 2 * (q[1] * k[0]).sum(1)

    def step(self, step):
        case, ranks = self.case, range(len(self.slices))
        total, warmup = case["total_steps"], case["warmup_steps"]
        rate = case["lr"] * (1 + math.cos(math.pi * (step - warmup) / (total - warmup))) / 2
        rate = (case["lr"] - 1e-6) * step / warmup + 1e-6 if step <= warmup else rate
        now, later = ((1 + math.cos(math.pi * i / total)) / 2 for i in (step, step + 1))
        alpha = now * max(case.get("statistics_momentum", 1.0), 1 / (step + 1))
        ends = np.cumsum([p.numel() for p in self.encoder])
        for p, share in zip(self.encoder, (ends / ends[-1]).tolist(), strict=True):
            is_frozen = share <= case["warm_start"].get("frozen_share", 0)
            p.requires_grad_(step >= case["warm_start"]["frozen_steps"] and not is_frozen)
        losses, seen = self.differentiate(step, alpha)
        gradient = torch.cat([p.grad.flatten() for p in self.student.values() if p.grad is not None])
        shares = case["warm_start"]["encoder_lr_share"], case.get("projector_lr_share", 1.0), 1.0
        for number, group in enumerate(self.optimizer.param_groups):
            group["lr"] = rate * shares[number % 3]
        if "clip_grad_norm" in case:
            torch.nn.utils.clip_grad_norm_(self.student.values(), case["clip_grad_norm"])
        self.optimizer.step()
        is_global = case["teacher_statistics"] == "global"
        for rank in ranks:
            for name, views in seen.items():
                new = mean_of([moments(torch.cat(xs) if is_global else xs[rank]) for xs in views])
                self.history[rank][name] = blended(self.history[rank][name], new, alpha)
        if is_global:
            shared = self.mean_over_images(self.running)
            self.running = [dict(shared) for _ in ranks]
        if is_global and case.get("teacher_norm") == "batch":
            shared = self.mean_over_images(self.history)
            self.history = [dict(shared) for _ in ranks]
        if case.get("loss") == "infonce_student":
            self.history = self.running
        last = case.get("final_parameter_momentum", 1)
        rise = last - case["parameter_momentum"]
        for name, p in self.teacher.items():
            p.lerp_(self.student[name].detach(), 1 - last + rise * later)
        return {
            "loss_by_rank": [loss.item() for loss in losses],
            "gradient_norm": gradient.norm().item(),
            "learning_rate": rate,
            "parameter_momentum": last - rise * now,
            "statistics_momentum": alpha,
        }

    def state(self):
        tensors = {f"teacher.{name}": p for name, p in self.teacher.items()}
        for name, p in self.student.items():
            tensors[f"student.{name}"] = p
            # The gradient of a bias before a BatchNorm is zero, but for rounding errors.
            if name not in ("fc.0.bias", "fc.3.bias", "fc.4.bias"):
                own = self.optimizer.state[p]
                tensors |= {f"{ours}.{name}": own[theirs] for theirs, ours in BUFFERS.items() if theirs in own}
        for side, by_rank in [("student", self.running), ("teacher", self.history)]:
            for rank, layers in enumerate(by_rank):
                for name, (mean, variance) in layers.items():
                    tensors[f"rank{rank}.{side}.{name}.running_mean"] = mean
                    tensors[f"rank{rank}.{side}.{name}.running_var"] = variance
        flat = {name: tensor.detach().flatten() for name, tensor in tensors.items()}
        sums = {name: [x.sum(), x.abs().sum(), x.norm(), *x[:3]] for name, x in flat.items()}
        return {name: [float(f"{value:.11e}") for value in values] for name, values in sums.items()}


def write(path, fixture):
    text = json.dumps(fixture, separators=(",", ":"))
    (Path(__file__).parents[1] / "fixtures" / path).write_text(text + "\n")


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    for title in sys.argv[1:] or CASES:
        run = Run(COMMON | CASES[title])
        steps = [run.step(step) for step in range(run.case["steps"])]
        write(f"parity/{title}.json", {"case": run.case, "steps": steps, "state": run.state()})
