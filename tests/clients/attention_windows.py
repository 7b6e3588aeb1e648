"""Saves a backbone that attends within 64 windows of each image, as a Swin does. Argument: the file."""

import sys
from pathlib import Path

from torch import nn

sys.path.insert(0, str(Path(__file__).parents[2] / "python"))
import m2t_backbone


class Windows(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Conv2d(3, 8, 1)

    def forward(self, images):
        windows = self.stem(images).reshape(-1, 8, 8, 2, 8, 2).permute(0, 2, 4, 3, 5, 1).reshape(-1, 1, 4, 8)
        return nn.functional.scaled_dot_product_attention(windows, windows, windows).reshape(-1, 256, 8).mean(1)


m2t_backbone.save(Windows(), sys.argv[1], pixels=16, features="", feature_map=[], mean=0.5, std=0.25)
