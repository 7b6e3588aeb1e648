"""Barlow Twins (Zbontar et al. 2021, arXiv 2103.03230): make two views' cross-correlation the identity."""

from torch import Tensor, nn

from .pairs import mean_of_pairs


class BarlowTwins(nn.Module):
    def forward(self, projections: Tensor, large_views: int, redundancy: float = 0.0051) -> dict[str, Tensor]:
        variance = projections.var(1, correction=0, keepdim=True)
        views = (projections - projections.mean(1, keepdim=True)) / (variance + 1e-5).sqrt()
        n_images = views.shape[1]
        diagonals = (views[:, None] * views[:large_views]).mean(2)  # [views, large views, d]

        # The squares of a [d, d] correlation have the same sum as the product of two [images, images] matrices.
        grams = views @ views.transpose(1, 2) / n_images
        off_diagonal = grams.flatten(1) @ grams[:large_views].flatten(1).T - diagonals.square().sum(2)
        return {
            "invariance": mean_of_pairs((1 - diagonals).square().sum(2)),
            "redundancy": redundancy * mean_of_pairs(off_diagonal),
        }
