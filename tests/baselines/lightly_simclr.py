"""Trains lightly's SimCLR on one core, and prints a line of JSON with the k-NN accuracy after some of the epochs.

Head, views, loss and optimizer are lightly's, with the settings of its Imagenette benchmark. Network, image size and
batch are those of m2t's run. The evaluation is that of `m2t knn`, and does not count as time.
"""

import argparse
import json
import time
from pathlib import Path

import torch
from lightly.loss import NTXentLoss
from lightly.models.modules import SimCLRProjectionHead
from lightly.transforms import SimCLRTransform
from lightly_accuracy import Knn
from torch import nn
from torch.utils.data import DataLoader
from torchvision.datasets import ImageFolder
from torchvision.models.resnet import BasicBlock


def resnet18(n_channels: int) -> nn.Module:
    """Returns torchvision's network without its classifier, at any width."""
    stem = nn.Conv2d(3, n_channels, 7, 2, 3, bias=False)
    layers: list[nn.Module] = [stem, nn.BatchNorm2d(n_channels), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)]
    layers += [BasicBlock(n_channels, n_channels), BasicBlock(n_channels, n_channels)]

    for width in (2 * n_channels, 4 * n_channels, 8 * n_channels):
        shortcut = nn.Sequential(nn.Conv2d(width // 2, width, 1, 2, bias=False), nn.BatchNorm2d(width))
        layers += [BasicBlock(width // 2, width, 2, shortcut), BasicBlock(width, width)]

    network = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten())
    for layer in network.modules():
        if isinstance(layer, nn.Conv2d):
            nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
    return network


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("train", type=Path)
    parser.add_argument("held_out", type=Path)
    for name in ("epochs", "channels", "pixels", "batch", "seed"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--measure", type=int, action="append", required=True, help="number of epochs; may be repeated")
    return parser.parse_args()


def main() -> None:
    given = arguments()
    torch.set_num_threads(1)
    torch.manual_seed(given.seed)
    knn = Knn(given.train, given.held_out, pixels=given.pixels, k=20, temperature=0.07)

    images = ImageFolder(given.train, SimCLRTransform(input_size=given.pixels, cj_strength=0.5))
    loader = DataLoader(images, given.batch, shuffle=True, drop_last=True)
    encoder = resnet18(given.channels)
    width = 8 * given.channels
    network = nn.Sequential(encoder, SimCLRProjectionHead(width, width, 128)).to(memory_format=torch.channels_last)

    criterion = NTXentLoss()
    optimizer = torch.optim.SGD(network.parameters(), lr=0.06 * given.batch / 128, momentum=0.9, weight_decay=5e-4)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, given.epochs * len(loader))

    seconds = 0.0
    for epoch in range(1, given.epochs + 1):
        began = time.process_time()
        for views, _ in loader:
            optimizer.zero_grad()
            criterion(*(network(view.to(memory_format=torch.channels_last)) for view in views)).backward()
            optimizer.step()
            schedule.step()
        seconds += time.process_time() - began

        if epoch in given.measure:
            print(json.dumps({"cpu_seconds": round(seconds, 1)} | knn.accuracy(encoder)), flush=True)


if __name__ == "__main__":
    main()
