"""Trains lightly's DINO or SwAV on one core, and prints lines of JSON with the k-NN accuracy before and afterwards.

Heads, views, losses and schedules are lightly's. Sizes and optimizer are those of m2t's run in docs/benchmarks.md.
The evaluation is that of `m2t knn`, and does not count as time.
"""

import argparse
import copy
import json
import time
from pathlib import Path

import torch
from lightly.loss import DINOLoss, SwaVLoss
from lightly.models.modules import DINOProjectionHead, SwaVProjectionHead, SwaVPrototypes
from lightly.models.utils import update_momentum
from lightly.transforms import DINOTransform
from lightly.utils.scheduler import CosineWarmupScheduler, cosine_schedule
from lightly_accuracy import Knn
from lightly_simclr import resnet18
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader
from torchvision.datasets import ImageFolder
from torchvision.models.resnet import BasicBlock

CHANNELS, PIXELS, HIDDEN, LOW, BATCH = 16, 32, 256, 64, 64
# The share of the run in which the prototypes do not train.
FROZEN = 0.01


def passes(network: nn.Module, views: list[Tensor]) -> list[Tensor]:
    """Views of one size are one batch."""
    sizes = filter(None, (views[:2], views[2:]))
    batches = (torch.cat(own).to(memory_format=torch.channels_last) for own in sizes)
    return [rows for batch in batches for rows in network(batch).split(BATCH)]


class Dino(nn.Module):
    def __init__(self, encoder: nn.Module, n_prototypes: int) -> None:
        super().__init__()
        self.head = DINOProjectionHead(8 * CHANNELS, HIDDEN, LOW, n_prototypes)
        self.head.last_layer.weight = self.head.last_layer.weight.detach()
        self.student = nn.Sequential(encoder, self.head)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.result = self.teacher[0]
        self.criterion = DINOLoss(n_prototypes, teacher_temp=0.01, center_momentum=0.5)

    def forward(self, views: list[Tensor], step: int, n_steps: int) -> Tensor:
        update_momentum(self.student, self.teacher, cosine_schedule(step, n_steps, 0.98, 1.0))
        self.head.last_layer.weight_v.requires_grad_(step >= FROZEN * n_steps)
        loss: Tensor = self.criterion(passes(self.teacher, views[:2]), passes(self.student, views))
        return loss


class Swav(nn.Module):
    def __init__(self, encoder: nn.Module, n_prototypes: int) -> None:
        super().__init__()
        self.student = nn.Sequential(encoder, SwaVProjectionHead(8 * CHANNELS, HIDDEN, LOW))
        self.prototypes = SwaVPrototypes(LOW, n_prototypes)
        self.result = encoder

    def forward(self, views: list[Tensor], step: int, n_steps: int) -> Tensor:
        self.prototypes.normalize()
        self.prototypes.requires_grad_(step >= FROZEN * n_steps)
        scores = [self.prototypes(F.normalize(view)) for view in passes(self.student, views)]
        loss: Tensor = SwaVLoss(sinkhorn_epsilon=0.02)(scores[:2], scores[2:])
        return loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=["dino", "swav"])
    parser.add_argument("train", type=Path)
    parser.add_argument("held_out", type=Path)
    for name in ("epochs", "prototypes", "seed"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--lr", type=float, required=True, help="the peak")
    given = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(given.seed)
    knn = Knn(given.train, given.held_out, pixels=PIXELS, k=20, temperature=0.07)
    plain = {"gaussian_blur": (0, 0, 0), "solarization_prob": 0}
    transform = DINOTransform(PIXELS, (0.2, 1.0), PIXELS // 2, (0.05, 0.14), n_local_views=2, **plain)
    loader = DataLoader(ImageFolder(given.train, transform), BATCH, shuffle=True, drop_last=True)

    encoder = resnet18(CHANNELS)
    # As with m2t's `initial_blocks = "identity"`.
    for block in encoder.children():
        if isinstance(block, BasicBlock) and block.downsample is None:
            nn.init.zeros_(block.bn2.weight)

    method = {"dino": Dino, "swav": Swav}[given.method](encoder, given.prototypes)
    method.to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(method.parameters(), lr=given.lr, weight_decay=0.05)
    n_steps = given.epochs * len(loader)
    schedule = CosineWarmupScheduler(optimizer, len(loader), n_steps)
    print(json.dumps({"cpu_seconds": 0} | knn.accuracy(method.result)), flush=True)

    began = time.process_time()
    for step, (views, _) in enumerate(batch for _ in range(given.epochs) for batch in loader):
        optimizer.zero_grad()
        method(views, step, n_steps).backward()
        optimizer.step()
        schedule.step()
    seconds = time.process_time() - began
    print(json.dumps({"cpu_seconds": round(seconds, 1)} | knn.accuracy(method.result)))


if __name__ == "__main__":
    main()
