"""MoCo v3 (Chen et al. 2021, arXiv 2104.02057): predictions find their image among a momentum teacher's keys."""

from torch import Tensor, nn
from torch.nn import functional as F

from .pairs import mean_of_pairs


class MocoV3(nn.Module):
    def forward(self, predictions: Tensor, targets: Tensor, temperature: float = 0.2) -> dict[str, Tensor]:
        queries = F.normalize(predictions, dim=2)
        keys = F.normalize(targets, dim=2)

        scores = queries[:, None] @ keys.transpose(1, 2) / temperature  # [views, large views, images, images]
        entropies = -scores.log_softmax(3).diagonal(0, 2, 3).mean(2)
        # The paper adds its two directions, and scales each by twice the temperature.
        return {"contrast": 4 * temperature * mean_of_pairs(entropies)}
