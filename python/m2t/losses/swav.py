"""SwAV (Caron et al. 2020, arXiv 2006.09882): predict the prototypes to which another view is assigned."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from .pairs import mean_of_pairs, products


class Swav(nn.Module):
    def __init__(self, low_dim: int, n_prototypes: int = 3000) -> None:
        super().__init__()
        self.prototypes = nn.Parameter(F.normalize(torch.randn(n_prototypes, low_dim)))

    def forward(
        self,
        projections: Tensor,
        large_views: int,
        progress: Tensor,
        temperature: float = 0.1,
        epsilon: float = 0.05,
        frozen_share: float = 0.01,
    ) -> dict[str, Tensor]:
        prototypes = torch.where(progress < frozen_share, self.prototypes.detach(), self.prototypes)
        scores = F.normalize(projections, dim=2) @ F.normalize(prototypes).T  # [views, images, prototypes]

        # Sinkhorn and Knopp's iteration shares the images evenly among the prototypes.
        log_codes = scores[:large_views].detach() / epsilon
        for _ in range(3):
            log_codes = log_codes.log_softmax(1).log_softmax(2)

        return {"swapped": mean_of_pairs(-products((scores / temperature).log_softmax(2), log_codes.exp()))}
