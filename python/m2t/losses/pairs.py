"""What the methods share: each view is compared with every large view but itself."""

import torch
from torch import Tensor


def mean_of_pairs(values: Tensor) -> Tensor:
    """Returns the mean of `values` [views, large views] without those of a view with itself."""
    n_views, n_large = values.shape
    return (values * (1 - torch.eye(n_views, n_large))).sum() / ((n_views - 1) * n_large)


def products(views: Tensor, large: Tensor) -> Tensor:
    """Returns the dot product of two views of an image, as a mean over the images: [views, large views]."""
    return views.flatten(1) @ large.flatten(1).T / views.shape[1]
