"""Times m2t's step of distillation in tuned eager PyTorch, and prints the seconds of each step as a line of JSON.

The student is a ResNet-18 with batch statistics and channels last. Its targets are given, as if they were cached. LARS
and the average of the weights use PyTorch's operations on lists of tensors.
"""

import argparse
import json
import time

import torch
import torchvision
from torch import nn

RATE, TRUST, MOMENTUM = 0.02, 0.05, 0.9


def student(width: int) -> nn.Module:
    network: nn.Module = torchvision.models.resnet18()
    hidden = [nn.Linear(512, 1024), nn.BatchNorm1d(1024), nn.ReLU(inplace=True)]
    network.fc = nn.Sequential(*hidden, nn.Linear(1024, width))
    for parameter in network.parameters():
        if parameter.dim() == 4:
            parameter.data = parameter.data.contiguous(memory_format=torch.channels_last)
    return network


def lars(parameters: list[torch.Tensor], gradients: list[torch.Tensor], buffers: list[torch.Tensor]) -> None:
    norms = zip(parameters, torch._foreach_norm(parameters), torch._foreach_norm(gradients), strict=True)
    rates = [RATE * TRUST * float(own / other) if parameter.dim() > 1 else RATE for parameter, own, other in norms]
    torch._foreach_mul_(gradients, rates)
    torch._foreach_mul_(buffers, MOMENTUM)
    torch._foreach_add_(buffers, gradients)
    torch._foreach_sub_(parameters, buffers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ["batch", "pixels", "width", "threads", "steps"]:
        parser.add_argument(name, type=int)
    parser.add_argument("dtype", choices=["float32", "bfloat16"])
    given = parser.parse_args()
    torch.manual_seed(0)
    torch.set_num_threads(given.threads)
    network = student(given.width)
    parameters: list[torch.Tensor] = list(network.parameters())
    buffers = [torch.zeros_like(parameter) for parameter in parameters]
    average = [parameter.detach().clone() for parameter in parameters]
    images = torch.randn(given.batch, 3, given.pixels, given.pixels).contiguous(memory_format=torch.channels_last)
    targets = nn.functional.normalize(torch.randn(given.batch, given.width))
    seconds = []
    for _ in range(1 + given.steps):
        began = time.perf_counter()
        with torch.autocast("cpu", torch.bfloat16, enabled=given.dtype == "bfloat16"):
            projections = network(images)
        loss = (2 - 2 * (nn.functional.normalize(projections.float()) * targets).sum(1)).mean()
        gradients = list(torch.autograd.grad(loss, parameters))
        with torch.no_grad():
            lars(parameters, gradients, buffers)
            torch._foreach_lerp_(average, parameters, 0.5)
        seconds.append(time.perf_counter() - began)
    print(json.dumps({"seconds": seconds[1:]}))


main()
