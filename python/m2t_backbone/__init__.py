"""Saves a module of PyTorch as a backbone file, which `m2t train DATA --init FILE` trains without Python.

    m2t_backbone.save(timm.create_model("convnext_atto", pretrained=True), "convnext.safetensors")

This package needs only torch and safetensors, so it runs in the environment of your model.
"""

from ._file import save
from ._graph import UnsupportedModule
from ._readout import Readout

__all__ = ["Readout", "UnsupportedModule", "save"]
