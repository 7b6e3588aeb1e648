"""Writes the parity cases with large, small and cutout views, in plain PyTorch and float64.

Usage: .python/python worker/trainer/tests/parity/more_views.py

`case.rs` has the format of a case. A view with a hole is like any other here, because the loader cuts the hole.
"""

import math

import torch
from torch.nn import functional
from warm_start import COMMON, Lars, Run, blended, formula, moments, write

COLD = {"encoder_statistics": "batch", "frozen_steps": 0, "encoder_lr_share": 1.0}
SHARED = {"ranks": 2, "steps": 3, "weight_decay_on": "matrices", "warm_start": COLD}
FIVE = {"large": 2, "small": 2, "small_pixels": 32, "cutout": 1, "cutout_pixels": 64}
CASES = {
    "five_views_lars_2ranks_global": {"views": FIVE, "optimizer": "lars", "lr": 0.5, "weight_decay": 0.05},
    "three_large_views_adamw_2ranks_global": {"views": FIVE | {"large": 3}, "slices": [10, 6], "projector_layers": 3}
    | {"optimizer": "adamw", "adam_beta2": 0.98, "lr": 0.002, "weight_decay": 0.5, "clip_grad_norm": 0.5},
    "five_views_infonce_2ranks_global": {"views": FIVE | {"cutout_pixels": 48, "small_weight": 1.5}}
    | {"loss": "infonce_student", "temperature": 0.2, "optimizer": "adamw", "lr": 0.002, "weight_decay": 0.05},
}
PREDICTORS = {"large": "fc.", "small": "fc.predictors.small.", "cutout": "fc.predictors.cutout."}


def encode(x, weights, norm):
    def convolve(x, name, norm_name, stride):
        weight = weights[f"{name}.weight"]
        return norm(norm_name, functional.conv2d(x, weight, None, stride, weight.shape[-1] // 2))

    x = functional.max_pool2d(convolve(x, "conv1", "bn1", 2).relu(), 3, 2, 1)
    for stage in range(4):
        for block in range(2):
            at = f"layer{stage + 1}.{block}"
            stride = 2 if stage > 0 and block == 0 else 1
            y = convolve(x, f"{at}.conv1", f"{at}.bn1", stride).relu()
            y = convolve(y, f"{at}.conv2", f"{at}.bn2", 1)
            if stride == 2:
                x = convolve(x, f"{at}.downsample.0", f"{at}.downsample.1", 2)
            x = (x + y).relu()
    return x.mean((2, 3))


def linear(x, weights, name):
    return functional.linear(x, weights[f"{name}.weight"], weights[f"{name}.bias"])


def project(x, weights, norm):
    x = norm("fc.1", linear(encode(x, weights, norm), weights, "fc.0")).relu()
    if "fc.middle.0.weight" in weights:
        x = norm("fc.middle.1", linear(x, weights, "fc.middle.0")).relu()
    return linear(x, weights, "fc.3")


def contrast(z, positives, others, temperature):
    """Each row of `z` must find its row of `positives` among all of them, and among the other rows of `others`."""
    negatives = (z @ others.T / temperature).fill_diagonal_(-math.inf)
    logits = torch.cat([z @ positives.T / temperature, negatives], 1)
    return functional.cross_entropy(logits, torch.arange(len(z)), reduction="none")


class RunWithViews(Run):
    def __init__(self, case):
        super().__init__(case)
        self.is_contrastive = case.get("loss") == "infonce_student"
        self.kinds = [kind for kind in PREDICTORS for _ in range(case["views"][kind])]

        hidden = case["hidden_dim"]
        if case.get("projector_layers") == 3:
            self.add_linear("fc.middle.0", hidden, hidden)
            self.add_norm("fc.middle.1", [*self.running, *self.history])
            self.teacher |= {name: p.detach().clone() for name, p in self.student.items() if ".middle." in name}
        for prefix in [] if self.is_contrastive else [PREDICTORS["small"], PREDICTORS["cutout"]]:
            self.add_linear(f"{prefix}4", hidden, case["low_dim"])
            self.add_norm(f"{prefix}5", self.running)
            self.add_linear(f"{prefix}7", case["low_dim"], hidden)

        groups = [
            {"params": [p for p in self.student.values() if p.dim() > 1], "weight_decay": case["weight_decay"]},
            {"params": [p for p in self.student.values() if p.dim() == 1], "weight_decay": 0},
        ]
        betas = (0.9, case.get("adam_beta2", 0.999))
        self.optimizer = Lars(groups, {}) if case["optimizer"] == "lars" else torch.optim.AdamW(groups, betas=betas)

    def add(self, name, shape, scale, shift=0.0):
        self.student[name] = formula(f"init/{name}", self.case["seed"], shape, scale, shift).requires_grad_()

    def add_linear(self, name, n_outputs, n_inputs):
        self.add(f"{name}.weight", [n_outputs, n_inputs], 2 / math.sqrt(n_inputs))
        self.add(f"{name}.bias", [n_outputs], 0.2)

    def add_norm(self, name, statistics):
        hidden = self.case["hidden_dim"]
        self.add(f"{name}.weight", [hidden], 0.4, 1.0)
        self.add(f"{name}.bias", [hidden], 0.2)
        for layers in statistics:
            layers[name] = (torch.zeros(hidden), torch.ones(hidden))

    def views(self, step, rank):
        views = []
        for number, kind in enumerate(self.kinds, 1):
            side = self.case["views"].get(f"{kind}_pixels", self.case["pixels"])
            shape = [self.slices[rank], 3, side, side]
            views.append(formula(f"image/{step}/{rank}/{number}", self.case["seed"], shape, 4.0, 0.0))
        return views

    def student_norm(self, rank, kind):
        def norm(name, x):
            statistics = (None, None)
            if kind == "large":
                statistics = self.running[rank][name] = tuple(s.clone() for s in self.running[rank][name])
            affine = self.student[f"{name}.weight"], self.student[f"{name}.bias"]
            return functional.batch_norm(x, *statistics, *affine, training=True)

        return norm

    def target(self, x, view, rank, alpha, seen):
        def norm(name, x):
            seen.setdefault(name, [[] for _ in range(self.case["views"]["large"])])[view].append(x)
            statistics = blended(self.history[rank][name], moments(x), alpha)
            return functional.batch_norm(x, *statistics, self.teacher[f"{name}.weight"], self.teacher[f"{name}.bias"])

        return functional.normalize(project(x, self.teacher, norm))

    def prediction(self, x, kind, rank):
        norm = self.student_norm(rank, kind)
        hidden = linear(project(x, self.student, norm), self.student, f"{PREDICTORS[kind]}4")
        hidden = norm(f"{PREDICTORS[kind]}5", hidden).relu()
        return functional.normalize(linear(hidden, self.student, f"{PREDICTORS[kind]}7"))

    def image_losses(self, step, rank, alpha, seen):
        views = self.views(step, rank)
        large = range(self.case["views"]["large"])
        by_kind = {kind: [] for kind in PREDICTORS}

        if self.is_contrastive:
            z = []
            for kind in PREDICTORS:
                own = [x for x, its_kind in zip(views, self.kinds, strict=True) if its_kind == kind]
                projections = project(torch.cat(own), self.student, self.student_norm(rank, kind))
                z += functional.normalize(projections).chunk(len(own))
            for view, kind in enumerate(self.kinds):
                others = [j for j in large if j != view]
                by_kind[kind] += [contrast(z[view], z[j], z[1 - j], self.case["temperature"]) for j in others]
        else:
            targets = [self.target(views[view], view, rank, alpha, seen) for view in large]
            for view, kind in enumerate(self.kinds):
                q = self.prediction(views[view], kind, rank)
                by_kind[kind] += [(q - targets[j]).square().sum(1) for j in large if j != view]

        weights = {kind: self.case["views"].get(f"{kind}_weight", 1.0) for kind in PREDICTORS}
        return sum(weights[kind] * torch.stack(losses).mean(0) for kind, losses in by_kind.items())

    def state(self):
        # The gradient of a bias before a BatchNorm is zero, but for rounding errors.
        before_norms = ("fc.middle.0.bias", "small.4.bias", "cutout.4.bias")
        sums = super().state()
        noise = {name for name in sums if name.startswith("momentum") and name.endswith(before_norms)}
        return {name: own for name, own in sums.items() if name not in noise}


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    for title, case in CASES.items():
        run = RunWithViews(COMMON | SHARED | case)
        steps = [run.step(step) for step in range(run.case["steps"])]
        write(f"parity/{title}.json", {"case": run.case, "steps": steps, "state": run.state()})
