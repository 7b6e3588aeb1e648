"""Holds that the benchmarks' peers get m2t's network and settings. Arguments: a recipe, and a state of its run."""

import inspect
import json
import sys
from pathlib import Path

import safetensors.torch
from lightly.transforms import SimCLRTransform

sys.path.insert(0, str(Path(__file__).parents[1] / "baselines"))

import lightly_accuracy  # noqa: E402
import recovery_worker  # noqa: E402


def same_network_as_recovery_worker(state):
    def shapes(tensors):
        return sorted(tuple(tensor.shape) for tensor in tensors)

    ours = [tensor for name, tensor in state.items() if name.startswith("student.") and "running_" not in name]
    assert len(ours) == 72, len(ours)
    assert shapes(ours) == shapes(recovery_worker.Training().trained)


def same_settings_as_lightly(recipe):
    augment = recipe["augment"]
    theirs = {name: parameter.default for name, parameter in inspect.signature(SimCLRTransform).parameters.items()}
    # The benchmark halves the jitter for small images.
    theirs |= {name: theirs[name] / 2 for name in ("cj_bright", "cj_contrast", "cj_sat", "cj_hue")}
    ours = {
        "cj_prob": augment["jitter_p"],
        "cj_bright": augment["brightness"],
        "cj_contrast": augment["contrast"],
        "cj_sat": augment["saturation"],
        "cj_hue": augment["hue"],
        "min_scale": augment["crop_area"][0],
        "random_gray_scale": augment["grayscale_p"],
        "hf_prob": augment["flip_p"],
        "normalize": {"mean": augment["mean"], "std": augment["std"]},
    }
    assert ours == {name: theirs[name] for name in ours}, (ours, theirs)
    assert augment["blur_p"] == augment["solarize_p"] == [0, 0]
    [optimizer] = lightly_accuracy.Byol(8).optimizer.param_groups
    assert recipe["batch"] == lightly_accuracy.BATCH
    assert recipe["lr256"] * lightly_accuracy.BATCH / 256 * 4 == optimizer["lr"]
    assert recipe["weight_decay"] / 4 == optimizer["weight_decay"]
    assert recipe["parameter_momentum"] == recipe["final_parameter_momentum"] == lightly_accuracy.TEACHER_MOMENTUM


same_settings_as_lightly(json.loads(Path(sys.argv[1]).read_text()))
same_network_as_recovery_worker(safetensors.torch.load_file(sys.argv[2]))
