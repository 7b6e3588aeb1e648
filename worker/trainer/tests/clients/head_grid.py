"""Trains the heads of linear_grid with PyTorch's own layers, and compares their logits with the trainer's."""

import math
import sys

import torch
from safetensors.torch import load_file

RATES = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0]

given = load_file(sys.argv[1])
features, labels = given["features"], given["labels"]
n_steps, n_ranks, n_images, width = features.shape

heads = [torch.nn.Linear(n, 8, dtype=torch.float64) for n in (width // 2, width) for _ in RATES]
for head in heads:
    torch.nn.init.zeros_(head.weight)
    torch.nn.init.zeros_(head.bias)
groups = [
    {"params": head.parameters(), "lr": rate * n_ranks * n_images / 256}
    for head, rate in zip(heads, RATES * 2, strict=True)
]
optimizer = torch.optim.SGD(groups, momentum=0.9)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (1 + math.cos(math.pi * step / n_steps)) / 2)


def logits(x, mean, var):
    standardised = (x - mean) / (var + 0.01 * var.mean() + 1e-12).sqrt()
    return [head(standardised[:, : head.in_features]) for head in heads]


mean, var = torch.zeros(width), torch.ones(width)
for step in range(n_steps):
    optimizer.zero_grad()
    share = 1 / (step + 1)
    means = (1 - share) * mean + share * features[step].mean(1)
    variances = (1 - share) * var + share * features[step].var(1)
    for rank in range(n_ranks):
        for own in logits(features[step, rank], means[rank], variances[rank]):
            (torch.nn.functional.cross_entropy(own, labels[step, rank]) / n_ranks).backward()
    mean, var = means.mean(0), variances.mean(0)
    optimizer.step()
    schedule.step()

for own, theirs in zip(logits(features[0, 0], mean, var), given["logits"], strict=True):
    assert own.abs().max() > 1e-5
    torch.testing.assert_close(theirs, own.detach(), rtol=1e-9, atol=1e-12)
