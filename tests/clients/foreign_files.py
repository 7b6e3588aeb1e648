"""Writes files as other programs leave them into the current folder."""

import argparse
import io
from collections import OrderedDict
from pathlib import Path

import numpy
import torch
from PIL import Image


def without_huffman_tables(jpeg):
    """A frame of Motion JPEG omits them, and means the standard ones."""
    kept, at = jpeg[:2], 2
    while jpeg[at + 1] != 0xDA:
        end = at + 2 + int.from_bytes(jpeg[at + 2 : at + 4], "big")
        if jpeg[at + 1] != 0xC4:
            kept += jpeg[at:end]
        at = end
    assert len(kept) < at, "the picture had no tables to omit"
    return kept + jpeg[at:]


frame = io.BytesIO()
Image.radial_gradient("L").resize((48, 32)).convert("RGB").save(frame, "JPEG")
Path("webcam/all").mkdir(parents=True)
Path("webcam/all/1.jpg").write_bytes(without_huffman_tables(frame.getvalue()))

# Training scripts save other objects beside the weights.
weights = OrderedDict({"conv1.weight": torch.zeros(2, 3, 3, 3)})
torch.save({"state_dict": weights, "args": argparse.Namespace(arch="resnet18"), "epoch": 3}, "namespace.pth")
torch.save({"state_dict": weights, "best_acc1": numpy.float64(70.3)}, "numpy_scalar.pth")
