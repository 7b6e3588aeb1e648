"""DINO (Caron et al. 2021, arXiv 2104.14294): match a momentum teacher's centred, sharpened distribution."""

import math

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from .pairs import mean_of_pairs, products


class Dino(nn.Module):
    teacher_prototypes: Tensor
    centre: Tensor

    def __init__(self, low_dim: int, n_prototypes: int = 4096) -> None:
        super().__init__()
        self.prototypes = nn.Parameter(0.02 * torch.randn(n_prototypes, low_dim))
        self.register_buffer("teacher_prototypes", self.prototypes.detach().clone())
        self.register_buffer("centre", torch.zeros(n_prototypes))

    def forward(
        self,
        projections: Tensor,
        targets: Tensor,
        progress: Tensor,
        student_temperature: float = 0.1,
        teacher_temperature: float = 0.04,
        centre_momentum: float = 0.9,
        teacher_momentum: float = 0.99,
        frozen_share: float = 0.01,
    ) -> dict[str, Tensor]:
        prototypes = torch.where(progress < frozen_share, self.prototypes.detach(), self.prototypes)
        student = F.normalize(projections, dim=2) @ F.normalize(prototypes).T  # [views, images, prototypes]
        teacher = F.normalize(targets, dim=2) @ F.normalize(self.teacher_prototypes).T
        sharpened = ((teacher - self.centre) / teacher_temperature).softmax(2)
        entropies = -products((student / student_temperature).log_softmax(2), sharpened)

        self.centre = self.centre.lerp(teacher.mean((0, 1)), 1 - centre_momentum)
        weight = (1 - teacher_momentum) * (1 + (math.pi * progress).cos()) / 2
        self.teacher_prototypes = self.teacher_prototypes.lerp(self.prototypes.detach(), weight)
        return {"cross_entropy": mean_of_pairs(entropies)}
