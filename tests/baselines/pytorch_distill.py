"""m2t's step of distillation in tuned PyTorch. As a program, it takes a step for each line of its input, after a
first one, and prints the seconds of each as a line of JSON.

The student is timm's, with batch statistics and channels last. Its targets are given, as if they were cached. LARS
and the average of the weights use PyTorch's operations on lists of tensors.
"""

import argparse
import copy
import json
import sys
import time

import timm
import torch
from torch import nn

TRUST, MOMENTUM = 0.05, 0.9


class Distillation:
    def __init__(self, encoder: nn.Module, width: int, dtype: str, is_compiled: bool) -> None:
        self.encoder = encoder.to(memory_format=torch.channels_last)
        self.average = copy.deepcopy(self.encoder).eval()
        hidden = [nn.Linear(encoder.head_hidden_size, 1024), nn.BatchNorm1d(1024), nn.ReLU(inplace=True)]
        network = nn.Sequential(self.encoder, *hidden, nn.Linear(1024, width))
        self.parameters = list(network.parameters())
        self.buffers = [torch.zeros_like(parameter) for parameter in self.parameters]
        self.pairs = list(self.average.parameters()), list(self.encoder.parameters())
        self.network = torch.compile(network, fullgraph=True) if is_compiled else network
        self.is_mixed = dtype == "bfloat16"

    def step(self, images: torch.Tensor, targets: torch.Tensor, rate: float) -> None:
        with torch.autocast("cpu", torch.bfloat16, enabled=self.is_mixed):
            projections = self.network(images.contiguous(memory_format=torch.channels_last))
        loss = (2 - 2 * (nn.functional.normalize(projections.float()) * targets).sum(1)).mean()
        gradients = list(torch.autograd.grad(loss, self.parameters))
        with torch.no_grad():
            self.lars(gradients, rate)
            torch._foreach_lerp_(*self.pairs, 0.1)

    def lars(self, gradients: list[torch.Tensor], rate: float) -> None:
        norms = zip(torch._foreach_norm(self.parameters), torch._foreach_norm(gradients), strict=True)
        trusts = [TRUST * float(own) / (float(other) + 1e-12) for own, other in norms]
        rates = [rate * trust if of.dim() > 1 else rate for of, trust in zip(self.parameters, trusts, strict=True)]
        torch._foreach_mul_(gradients, rates)
        torch._foreach_mul_(self.buffers, MOMENTUM)
        torch._foreach_add_(self.buffers, gradients)
        torch._foreach_sub_(self.parameters, self.buffers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("student")
    for name in ["batch", "pixels", "width", "threads"]:
        parser.add_argument(name, type=int)
    parser.add_argument("dtype", choices=["float32", "bfloat16"])
    parser.add_argument("mode", choices=["eager", "compiled"])
    given = parser.parse_args()
    torch.manual_seed(0)
    torch.set_num_threads(given.threads)
    encoder = timm.create_model(given.student, num_classes=0)
    for layer in encoder.modules():
        # timm begins with zeros in some, and no gradient would reach the layers before them.
        if isinstance(layer, nn.BatchNorm2d):
            nn.init.ones_(layer.weight)
    distillation = Distillation(encoder, given.width, given.dtype, given.mode == "compiled")
    images = torch.randn(given.batch, 3, given.pixels, given.pixels).contiguous(memory_format=torch.channels_last)
    targets = nn.functional.normalize(torch.randn(given.batch, given.width))
    while True:
        began = time.perf_counter()
        distillation.step(images, targets, 0.02)
        print(json.dumps({"seconds": time.perf_counter() - began}), flush=True)
        if not sys.stdin.readline():
            return


if __name__ == "__main__":
    main()
