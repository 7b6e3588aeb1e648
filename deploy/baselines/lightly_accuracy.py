"""Trains lightly's BYOL for a given time, and prints a line of JSON with its k-NN accuracy after each part of it.

Network, heads, views, loss and optimizer are lightly's, with the settings of its CIFAR-10 benchmark. The rate falls
along a cosine over the given time. The clock stops during evaluations, which see the images as `m2t knn` does.
"""

import argparse
import copy
import itertools
import json
import math
import os
import time
from pathlib import Path

import torch
from lightly.loss import NegativeCosineSimilarity
from lightly.models import ResNetGenerator
from lightly.models.modules import BYOLPredictionHead, BYOLProjectionHead
from lightly.models.utils import update_momentum
from lightly.transforms import BYOLTransform, BYOLView1Transform, BYOLView2Transform
from lightly.transforms.utils import IMAGENET_NORMALIZE
from torch import nn
from torch.utils.data import DataLoader
from torchvision import transforms
from torchvision.datasets import ImageFolder

PIXELS = 32
BATCH = 128
RATE = 0.06
TEACHER_MOMENTUM = 0.99
KNN_K = 200
KNN_TEMPERATURE = 0.1
# Its benchmark has 8. On two cores it is fastest with none.
N_WORKERS = 8 if len(os.sched_getaffinity(0)) > 2 else 0


class Byol:
    def __init__(self, n_channels: int) -> None:
        layers = list(ResNetGenerator("resnet-18", width=n_channels / 64).children())
        self.encoder = nn.Sequential(*layers[:-1], nn.AdaptiveAvgPool2d(1), nn.Flatten())
        self.student = nn.Sequential(self.encoder, BYOLProjectionHead(8 * n_channels, 1024, 256))
        self.predictor = BYOLPredictionHead(256, 1024, 256)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        parameters = [*self.student.parameters(), *self.predictor.parameters()]
        self.optimizer = torch.optim.SGD(parameters, lr=RATE, momentum=0.9, weight_decay=5e-4)
        self.distance = NegativeCosineSimilarity()

    def step(self, views: list[torch.Tensor], progress: float) -> None:
        self.optimizer.param_groups[0]["lr"] = RATE * (1 + math.cos(math.pi * progress)) / 2
        update_momentum(self.student, self.teacher, TEACHER_MOMENTUM)
        pairs = zip(views, reversed(views), strict=True)
        losses = [self.distance(self.predictor(self.student(one)), self.teacher(other)) for one, other in pairs]
        self.optimizer.zero_grad()
        torch.stack(losses).mean().backward()
        self.optimizer.step()


class Knn:
    def __init__(self, train: Path, held_out: Path) -> None:
        self.memory = self.centres(train)
        self.held_out = self.centres(held_out)

    @staticmethod
    def centres(folder: Path) -> list[list[torch.Tensor]]:
        """Returns batches of images and labels."""
        view = [transforms.Resize(round(PIXELS * 256 / 224)), transforms.CenterCrop(PIXELS), transforms.ToTensor()]
        images = ImageFolder(folder, transforms.Compose([*view, transforms.Normalize(**IMAGENET_NORMALIZE)]))
        return list(DataLoader(images, BATCH))

    @torch.no_grad()
    def accuracy(self, encoder: nn.Module) -> dict[str, float]:
        """Returns the top-1 accuracy and its standard error, in %."""
        frozen = copy.deepcopy(encoder).eval().to(memory_format=torch.channels_last)
        bank = torch.cat([nn.functional.normalize(frozen(images)) for images, _ in self.memory]).T
        classes = torch.cat([labels for _, labels in self.memory])
        hits = []
        for images, labels in self.held_out:
            features = nn.functional.normalize(frozen(images))
            cosines, nearest = (features @ bank).topk(min(KNN_K, len(classes)))
            votes = torch.zeros(len(labels), int(classes.max()) + 1)
            votes.scatter_add_(1, classes[nearest], (cosines / KNN_TEMPERATURE).exp())
            hits.append(votes.argmax(1) == labels)
        percents = 100.0 * torch.cat(hits)
        error = percents.std().item() / math.sqrt(len(percents))
        return {"top1": round(percents.mean().item(), 3), "standard_error": round(error, 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("train", type=Path)
    parser.add_argument("held_out", type=Path)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--channels", type=int, default=64)
    parser.add_argument("--points", type=int, default=4, help="number of evaluations")
    parser.add_argument("--workers", type=int, default=N_WORKERS, help="processes that load images")
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()

    knn = Knn(given.train, given.held_out)
    torch.manual_seed(given.seed)
    began = time.monotonic()
    views = [kind(input_size=PIXELS, gaussian_blur=0.0) for kind in (BYOLView1Transform, BYOLView2Transform)]
    images = ImageFolder(given.train, BYOLTransform(*views))
    loader = DataLoader(images, BATCH, shuffle=True, drop_last=True, num_workers=given.workers)
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    byol = Byol(given.channels)
    n_steps = 0
    for point in range(1, given.points + 1):
        while (seconds := time.monotonic() - began) < given.seconds * point / given.points:
            byol.step(next(batches)[0], seconds / given.seconds)
            n_steps += 1
        line = {"seconds": round(seconds, 1), "step": n_steps} | knn.accuracy(byol.encoder)
        print(json.dumps(line), flush=True)
        began = time.monotonic() - seconds


if __name__ == "__main__":
    main()
