"""SimCLR (Chen et al. 2020, arXiv 2002.05709): find an image's other view among the views of all other images."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from .pairs import mean_of_pairs


class Simclr(nn.Module):
    def forward(self, projections: Tensor, large_views: int, temperature: float = 0.1) -> dict[str, Tensor]:
        views = F.normalize(projections, dim=2)
        large = views[:large_views]
        n_images = views.shape[1]

        scores = views @ large.flatten(0, 1).T / temperature  # [views, images, large views × images]
        is_same_image = torch.eye(n_images).repeat(1, large_views).bool()
        of_negatives = scores.masked_fill(is_same_image, -torch.inf).logsumexp(2)  # [views, images]
        of_positives = (views[:, None] * large).sum(3) / temperature  # [views, large views, images]

        entropies = torch.logaddexp(of_positives, of_negatives[:, None]) - of_positives
        return {"contrast": mean_of_pairs(entropies.mean(2))}
