"""Trains lightly's BYOL on one core, and prints a line of JSON with the k-NN accuracy of its student.

Network, heads, views, loss and optimizer are lightly's, with the settings of its CIFAR-10 benchmark. The rate falls
along a cosine over the given steps. The evaluation sees the images as `m2t knn` does, and does not count as time.
"""

import argparse
import copy
import itertools
import json
import math
import statistics
import time
from pathlib import Path

import numpy
import torch
from lightly.loss import NegativeCosineSimilarity
from lightly.models import ResNetGenerator
from lightly.models.modules import BYOLPredictionHead, BYOLProjectionHead
from lightly.models.utils import update_momentum
from lightly.transforms import BYOLTransform, BYOLView1Transform, BYOLView2Transform
from lightly.transforms.utils import IMAGENET_NORMALIZE
from safetensors.torch import save_file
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
# The last steps, whose mean loss is reported.
N_LAST = 50


class Byol:
    def __init__(self, n_channels: int) -> None:
        self.resnet = ResNetGenerator("resnet-18", width=n_channels / 64)
        convolution, norm, *stages, _ = self.resnet.children()
        # The benchmark chains the children alone, and so drops the ReLU of the ResNet's stem. m2t's network has it.
        self.encoder = nn.Sequential(convolution, norm, nn.ReLU(), *stages, nn.AdaptiveAvgPool2d(1), nn.Flatten())
        self.projector = BYOLProjectionHead(8 * n_channels, 1024, 256)
        self.student = nn.Sequential(self.encoder, self.projector)
        self.predictor = BYOLPredictionHead(256, 1024, 256)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        parameters = [*self.student.parameters(), *self.predictor.parameters()]
        self.optimizer = torch.optim.SGD(parameters, lr=RATE, momentum=0.9, weight_decay=5e-4)
        self.distance = NegativeCosineSimilarity()

    def step(self, views: list[torch.Tensor], progress: float) -> float:
        """Returns the loss on m2t's scale: the squared distances of both pairs of views."""
        self.optimizer.param_groups[0]["lr"] = RATE * (1 + math.cos(math.pi * progress)) / 2
        update_momentum(self.student, self.teacher, TEACHER_MOMENTUM)
        pairs = zip(views, reversed(views), strict=True)
        losses = [self.distance(self.predictor(self.student(one)), self.teacher(other)) for one, other in pairs]
        self.optimizer.zero_grad()
        loss = torch.stack(losses).mean()
        loss.backward()
        self.optimizer.step()
        return 4 + 4 * loss.item()

    def save(self, file: Path) -> None:
        """Writes the student as both networks, with the names of the published Momentum² Teacher."""
        encoder = self.resnet.state_dict().items()
        teacher = {name.replace("shortcut", "downsample"): x for name, x in encoder if not name.startswith("linear.")}
        teacher |= head_tensors(self.projector.layers, 0)
        student = teacher | head_tensors(self.predictor.layers, 4)
        sides = {"student_encoder": student, "teacher_encoder": teacher}
        save_file({f"{side}.{name}": x.clone() for side, own in sides.items() for name, x in own.items()}, file)


def head_tensors(layers: nn.Sequential, first: int) -> dict[str, torch.Tensor]:
    """Numbers the layers from `first` on. lightly has no bias before a BatchNorm, where it has no effect."""
    tensors = {f"fc.{first}.bias": torch.zeros(layers[0].out_features)}
    for place, layer in enumerate(layers, first):
        tensors |= layer.state_dict(prefix=f"fc.{place}.")
    return tensors


class Knn:
    def __init__(self, train: Path, held_out: Path, *, pixels: int, k: int, temperature: float) -> None:
        self.memory = self.centres(train, pixels)
        self.held_out = self.centres(held_out, pixels)
        self.k = k
        self.temperature = temperature

    @staticmethod
    def centres(folder: Path, pixels: int) -> list[list[torch.Tensor]]:
        """Returns batches of images and labels."""
        view = [transforms.Resize(round(pixels * 256 / 224)), transforms.CenterCrop(pixels), transforms.ToTensor()]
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
            cosines, nearest = (features @ bank).topk(min(self.k, len(classes)))
            votes = torch.zeros(len(labels), int(classes.max()) + 1)
            votes.scatter_add_(1, classes[nearest], (cosines / self.temperature).exp())
            hits.append(votes.argmax(1) == labels)
        percents = 100.0 * torch.cat(hits)
        error = percents.std().item() / math.sqrt(len(percents))
        return {"top1": round(percents.mean().item(), 3), "standard_error": round(error, 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("train", type=Path)
    parser.add_argument("held_out", type=Path)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--channels", type=int, default=64)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--initial-weights", type=Path, help="only write them to this file, for m2t import")
    given = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(given.seed)
    # lightly draws its solarisation from there.
    numpy.random.seed(given.seed)
    byol = Byol(given.channels)
    if given.initial_weights:
        byol.save(given.initial_weights)
        return
    began = time.process_time()
    views = [kind(input_size=PIXELS, gaussian_blur=0.0) for kind in (BYOLView1Transform, BYOLView2Transform)]
    loader = DataLoader(ImageFolder(given.train, BYOLTransform(*views)), BATCH, shuffle=True, drop_last=True)
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    losses = [byol.step(next(batches)[0], step / given.steps) for step in range(given.steps)]
    line = {"cpu_seconds": round(time.process_time() - began, 1), "loss": round(statistics.mean(losses[-N_LAST:]), 3)}
    knn = Knn(given.train, given.held_out, pixels=PIXELS, k=KNN_K, temperature=KNN_TEMPERATURE)
    print(json.dumps(line | knn.accuracy(byol.encoder)))


if __name__ == "__main__":
    main()
