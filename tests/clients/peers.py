"""Holds that the benchmarks' peers have m2t's network and settings, and lightly its losses.

Works in the current folder, which has the run `race` and same.toml; see tests/commands/peers.rs.
"""

import inspect
import json
import sys
from pathlib import Path

import safetensors.torch
import tomllib
import torch
from checks import assert_close, shell
from lightly.transforms import SimCLRTransform
from PIL import ImageOps
from torchvision.transforms.functional import pil_to_tensor, to_pil_image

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


def same_losses_as_lightly(n_steps):
    """There is one batch. Its views are the images themselves and their solarised forms, so m2t can take the same."""
    torch.manual_seed(1)
    coarse = torch.rand(lightly_accuracy.BATCH, 3, 4, 4)
    images = [*map(to_pil_image, torch.nn.functional.interpolate(coarse, lightly_accuracy.PIXELS, mode="bilinear"))]
    Path("batch").mkdir()
    for number, image in enumerate(images):
        image.save(f"batch/{number}.png")
    levels = [torch.stack([*map(pil_to_tensor, view)]) for view in (images, map(ImageOps.solarize, images))]
    # m2t rounds its inputs in this way. One other bit can flip a ReLU, which moves the loss by 0.01 within four steps.
    views = [(view.float() * (1 / 255)).double() for view in levels]

    byol = lightly_accuracy.Byol(4)
    byol.save(Path("lightly.safetensors"))
    for network in (byol.student, byol.predictor, byol.teacher):
        network.double()
    theirs = [byol.step(views, step / n_steps) for step in range(n_steps)]

    options = f"-f same.toml --data batch --set steps={n_steps} --output same"
    shell(f"m2t import lightly.safetensors {options} && m2t train {options} -d cpu:1 --listen 127.0.0.1:0")
    ours = [json.loads(line)["loss"] for line in Path("same/metrics.jsonl").read_text().splitlines()]
    assert_close(ours, theirs, "losses", 1e-7)


same_settings_as_lightly(tomllib.loads(shell("m2t recipe lightly_cifar10 2>/dev/null")))
same_network_as_recovery_worker(safetensors.torch.load_file("race/checkpoints/step-000000001/state.safetensors"))
same_losses_as_lightly(4)
