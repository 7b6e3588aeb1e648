"""Trains encoders with the programs of m2t, and reads what they write.

    run = m2t.train("photographs", init="timm/resnet50.a1_in1k")
    features = m2t.embed(run, "photographs/val")
    run.export("encoder.onnx")

torch is imported only when an encoder is loaded, or a loss is used.
"""

from importlib import import_module, metadata
from types import ModuleType

from ._errors import Error, InputError, Stopped
from ._features import embed, patch_pictures
from ._images import image_options, is_image, load_image
from ._loss import save_loss
from ._predictions import Predictions, choose, predict
from ._preprocessing import Preprocessing
from ._probe import knn, probe
from ._run import Run, read_metrics, report
from ._table import table
from ._teacher import save_features
from ._training import Training, train
from ._weights import load_classifier, load_encoder, load_weights

__all__ = [
    "Error",
    "InputError",
    "Predictions",
    "Preprocessing",
    "Run",
    "Stopped",
    "Training",
    "__version__",
    "choose",
    "embed",
    "image_options",
    "is_image",
    "knn",
    "load_classifier",
    "load_encoder",
    "load_image",
    "load_weights",
    "patch_pictures",
    "predict",
    "probe",
    "read_metrics",
    "report",
    "save_features",
    "save_loss",
    "table",
    "train",
]

try:
    __version__: str = metadata.version("m2t")
except metadata.PackageNotFoundError:  # imported from a clone
    __version__ = "0+unknown"


def __getattr__(name: str) -> ModuleType:
    if name == "losses":
        return import_module(".losses", __name__)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
