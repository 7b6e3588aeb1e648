"""BYOL's two views from torchvision's loader, as a tuned script makes them: on all cores, and as bytes."""

import os
import random
from collections.abc import Iterator

import torch
from PIL import Image, ImageFilter
from torch.utils.data import DataLoader
from torchvision import datasets, transforms

# As many as m2t's loader has threads at most.
MOST_WORKERS = 32
MEAN = (123.7, 116.3, 103.5)
STD = (58.4, 57.1, 57.4)


class TwoViews:
    def __init__(self, pixels: int) -> None:
        self.views = [view(pixels, blur_p=1, solarize_p=0), view(pixels, blur_p=0.1, solarize_p=0.2)]

    def __call__(self, image: Image.Image) -> list[torch.Tensor]:
        return [make(image) for make in self.views]


def loader(folder: str, like: torch.Tensor) -> DataLoader:
    """Returns batches with the size of `like`."""
    images = datasets.ImageFolder(folder, TwoViews(like.shape[-1]))
    n_workers = min(MOST_WORKERS, len(os.sched_getaffinity(0)))
    return DataLoader(images, len(like), shuffle=True, num_workers=n_workers, pin_memory=like.is_cuda, drop_last=True)


def on_device(batches: DataLoader, views: list[torch.Tensor]) -> Iterator[None]:
    """Normalises one batch after the other into `views`, without end."""
    device = views[0].device
    mean = torch.tensor(MEAN, device=device).view(3, 1, 1)
    std = torch.tensor(STD, device=device).view(3, 1, 1)
    while True:
        for pair, _ in batches:
            for target, pixels in zip(views, pair, strict=True):
                target.copy_((pixels.to(device, non_blocking=True) - mean) / std)
            yield


def view(pixels: int, blur_p: float, solarize_p: float) -> transforms.Compose:
    return transforms.Compose([
        transforms.RandomResizedCrop(pixels),
        transforms.RandomApply([transforms.ColorJitter(0.4, 0.4, 0.2, 0.1)], 0.8),
        transforms.RandomApply([blur], blur_p),
        transforms.RandomGrayscale(0.2),
        transforms.RandomHorizontalFlip(),
        transforms.RandomSolarize(128, solarize_p),
        transforms.PILToTensor(),
    ])  # fmt: skip


def blur(image: Image.Image) -> Image.Image:
    return image.filter(ImageFilter.GaussianBlur(random.uniform(0.1, 2)))
