"""LeJEPA (Balestriero and LeCun 2025, arXiv 2511.08544): views agree, and SIGReg keeps them standard normal."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F


class Lejepa(nn.Module):
    def forward(
        self, projections: Tensor, large_views: int, weight: float = 0.05, n_directions: int = 256
    ) -> dict[str, Tensor]:
        _, n_images, width = projections.shape
        directions = F.normalize(torch.randn(width, n_directions), dim=0)

        # The Epps-Pulley statistic compares characteristic functions. They are symmetric, so half the line will do.
        t = torch.arange(17) * (3 / 16)
        normal = (-t.square() / 2).exp()
        phases = (projections @ directions)[..., None] * t  # [views, images, directions, t]
        errors = (phases.cos().mean(1) - normal).square() + phases.sin().mean(1).square()
        statistics = 2 * n_images * torch.trapezoid(errors * normal, dx=3 / 16)

        centres = projections[:large_views].mean(0)
        return {
            "invariance": (1 - weight) * (projections - centres).square().mean(),
            "sigreg": weight * statistics.mean(),
        }
