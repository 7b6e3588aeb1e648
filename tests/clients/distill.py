"""Distils a tiny DINOv2 for one step in float64, and repeats the step with transformers and torchvision.

Works in the present folder; see tests/commands/python.rs.
"""

import copy
import json
from pathlib import Path

import m2t
import numpy
import torch
import torchvision
import transformers
from PIL import Image
from safetensors.torch import load_file

PIXELS, WIDTH, RATE = 32, 24, 0.5
# The batch leaves out one image, so its mean is not the centre of the teacher's features.
N_IMAGES, BATCH = 9, 8
IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
# The teacher has another size and another normalisation than the student.
HALVES = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3, "size": 48}
# A view is then the whole image.
KEYS = {
    "augment.crop_area": [1.0, 1.0],
    "augment.crop_ratio": [1.0, 1.0],
    "augment.jitter_p": 0.0,
    "augment.grayscale_p": 0.0,
    "augment.flip_p": 0.0,
    "pixels": PIXELS,
    "batch": BATCH,
    "steps": 1,
    "dtype": "float64",
    "optimizer": "sgd",
    "lr256": RATE * 256 / BATCH,
    "encoder_lr_share": 1.0,
    "hidden_dim": 16,
}


def photographs():
    Path("images").mkdir()
    random = numpy.random.default_rng(0)
    files = [Path(f"images/{number}.png") for number in range(N_IMAGES)]
    for file in files:
        coarse = Image.fromarray(random.integers(0, 256, (4, 4, 3), dtype=numpy.uint8))
        coarse.resize((PIXELS, PIXELS), Image.Resampling.BILINEAR).save(file)
    return files


def teacher():
    sizes = {"hidden_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 3, "patch_size": 8, "image_size": 48}
    model = transformers.Dinov2Model(transformers.Dinov2Config(**sizes))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.2 * torch.randn_like(parameter))
    model.save_pretrained("dino")
    Path("dino/preprocessor_config.json").write_text(json.dumps(HALVES))
    return model.double().eval()


def views(files, pixels, resized, inputs):
    view = m2t.Preprocessing(pixels, resized, inputs["image_mean"], inputs["image_std"])
    return torch.stack([view(file) for file in files]).double()


def network(side, step):
    state = load_file(f"run/checkpoints/step-{step:09}/state.safetensors")
    return {name.removeprefix(side): tensor for name, tensor in state.items() if name.startswith(side)}


torch.manual_seed(0)
files, dino = photographs(), teacher()
student = torchvision.models.resnet18()
torch.save(student.state_dict(), "start.pth")
m2t.train("images", init="start.pth#input=imagenet", distill="dino", output="run", set=KEYS, progress=False)

nn = torch.nn
student.fc = nn.Sequential(nn.Linear(512, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, WIDTH))
student.double().eval().fc.train()
lacking = student.load_state_dict(network("student.", 0), strict=False)
assert not lacking.unexpected_keys and all(name.endswith("num_batches_tracked") for name in lacking.missing_keys)
with torch.no_grad():
    features = dino(views(files, 48, 55, HALVES)).last_hidden_state[:, 0]
images, targets = views(files, PIXELS, PIXELS, IMAGENET), features - features.mean(0)


def loss_without(model, left_out):
    batch = torch.arange(N_IMAGES) != left_out
    return (2 - 2 * nn.functional.cosine_similarity(model(images[batch]), targets[batch])).mean()


found = json.loads(Path("run/metrics.jsonl").read_text().splitlines()[0])["loss"]
with torch.no_grad():
    # The loss tells which image the batch has left out. A copy keeps the running statistics as they are.
    trial = copy.deepcopy(student)
    left_out = min(range(N_IMAGES), key=lambda image: abs(loss_without(trial, image) - found))
loss = loss_without(student, left_out)
loss.backward()
torch.optim.SGD(student.parameters(), lr=RATE).step()

before, after, expected = network("student.", 0), network("student.", 1), student.state_dict()
largest_change = max((after[name] - before[name]).abs().max() for name in after)
largest_error = max((after[name] - expected[name]).abs().max() for name in after)
print("loss", found, "against", loss.item(), "; largest change", largest_change, "; largest error", largest_error)
# Both sides normalise the images in float32, and round them differently.
assert abs(found - loss.item()) < 1e-6
assert largest_change > 0.01 and largest_error < 1e-6
