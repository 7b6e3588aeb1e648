"""DINO (Caron et al. 2021, arXiv 2104.14294): match a momentum teacher's centred, sharpened distribution."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from .pairs import mean_of_pairs, products


class Dino(nn.Module):
    teacher_prototypes: Tensor
    centre: Tensor

    def __init__(self, low_dim: int, n_prototypes: int = 4096) -> None:
        super().__init__()
        # The rows of a new nn.Linear have this length.
        self.prototypes = nn.Parameter(F.normalize(torch.randn(n_prototypes, low_dim)) / 3**0.5)
        self.register_buffer("teacher_prototypes", self.prototypes.detach().clone())
        self.register_buffer("centre", torch.zeros(n_prototypes))

    def forward(
        self,
        projections: Tensor,
        targets: Tensor,
        progress: Tensor,
        teacher_momentum: Tensor,
        student_temperature: float = 0.1,
        teacher_temperature: float = 0.04,
        centre_momentum: float = 0.9,
        frozen_share: float = 0.01,
    ) -> dict[str, Tensor]:
        self.teacher_prototypes = self.teacher_prototypes.lerp(self.prototypes.detach(), 1 - teacher_momentum)
        teacher = F.normalize(targets, dim=2) @ F.normalize(self.teacher_prototypes).T  # [views, images, prototypes]
        sharpened = ((teacher - self.centre) / teacher_temperature).softmax(2)
        self.centre = self.centre.lerp(teacher.mean((0, 1)), 1 - centre_momentum)

        prototypes = torch.where(progress < frozen_share, self.prototypes.detach(), self.prototypes)
        student = F.normalize(projections, dim=2) / student_temperature @ F.normalize(prototypes).T
        return {
            "cross_entropy": mean_of_pairs(-products(student.log_softmax(2), sharpened)),
            # Near 0 or near the logarithm of the number of prototypes, the teacher has collapsed.
            "teacher_entropy": -(sharpened * sharpened.clamp_min(1e-30).log()).sum(2).mean(),
        }
