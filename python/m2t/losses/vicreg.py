"""VICReg (Bardes et al. 2022, arXiv 2105.04906): views agree, while dimensions vary and are uncorrelated."""

from torch import Tensor, nn
from torch.nn import functional as F

from .pairs import mean_of_pairs


class Vicreg(nn.Module):
    def forward(
        self,
        projections: Tensor,
        large_views: int,
        invariance: float = 25.0,
        variance: float = 25.0,
        covariance: float = 1.0,
    ) -> dict[str, Tensor]:
        _, n_images, width = projections.shape
        distances = (projections[:, None] - projections[:large_views]).square().mean((2, 3))

        centred = projections - projections.mean(1, keepdim=True)
        variances = centred.square().sum(1) / (n_images - 1)
        # The squares of a [d, d] covariance have the same sum as those of this [images, images] matrix.
        grams = centred @ centred.transpose(1, 2) / (n_images - 1)
        off_diagonal = grams.square().sum((1, 2)) - variances.square().sum(1)
        return {
            "invariance": invariance * mean_of_pairs(distances),
            "variance": variance * F.relu(1 - (variances + 1e-4).sqrt()).mean(),
            # The paper adds this term of its two views.
            "covariance": covariance * 2 * off_diagonal.mean() / width,
        }
