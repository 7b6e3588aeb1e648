"""Distils a tiny DINOv2 for one step in float64, and repeats the step with transformers and torchvision.

Works in the present folder; see tests/commands/python.rs.
"""

import json
from pathlib import Path

import m2t
import numpy
import torch
import torchvision
import transformers
from PIL import Image
from safetensors.torch import load_file
from torch import nn

PIXELS, WIDTH, RATE = 64, 24, 0.5
# The mean of a batch is not the centre of the teacher's features. The 256 views that match the statistics are 16 whole
# epochs, so they have the moments of the images.
N_IMAGES, BATCH = 16, 8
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
    "world": 1,
    "run.ledger": "full",
}


def photographs():
    Path("images").mkdir()
    random = numpy.random.default_rng(0)
    files = [Path(f"images/{number:02}.png") for number in range(N_IMAGES)]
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


def network(run, step):
    state = load_file(f"{run}/checkpoints/step-{step:09}/state.safetensors")
    return {name.removeprefix("student."): tensor for name, tensor in state.items() if name.startswith("student.")}


def first_line(file):
    return json.loads(Path(file).read_text().splitlines()[0])


@torch.no_grad()
def match_statistics(student, images):
    inputs = {}
    layers = [layer for layer in student.modules() if isinstance(layer, nn.BatchNorm2d)]
    hooks = [layer.register_forward_pre_hook(lambda own, x: inputs.update({own: x[0].clone()})) for layer in layers]
    before = student.eval()(images)
    for layer, hook in zip(layers, hooks, strict=True):
        hook.remove()
        variance, mean = torch.var_mean(inputs[layer], (0, 2, 3), correction=0)
        stored_deviation = (layer.running_var + layer.eps).sqrt()
        layer.bias += layer.weight * (mean - layer.running_mean) / stored_deviation
        layer.weight *= (variance + layer.eps).sqrt() / stored_deviation
        layer.running_mean.copy_(mean)
        layer.running_var.copy_(variance)
    assert torch.allclose(student(images), before, rtol=0, atol=1e-9)


def compare(statistics, keys):
    run = statistics
    m2t.train("images", init="start.pth#input=imagenet", distill="dino", output=run, set=KEYS | keys, progress=False)
    student = torchvision.models.resnet18()
    student.fc = nn.Sequential(nn.Linear(512, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, WIDTH))
    before, after = network(run, 0), network(run, 1)
    lacking = student.double().load_state_dict(before, strict=False)
    assert not lacking.unexpected_keys and all(name.endswith("num_batches_tracked") for name in lacking.missing_keys)
    assert all(torch.equal(before[name], start[name].double()) for name in before if not name.startswith("fc."))
    if statistics == "matched":
        match_statistics(student, images)
    student.train(statistics == "matched").fc.train()
    begun = {name: tensor.clone() for name, tensor in student.state_dict().items()}

    [batch] = first_line(f"{run}/samples.jsonl")["ranks"]
    loss = (2 - 2 * nn.functional.cosine_similarity(student(images[batch]), targets[batch])).mean()
    loss.backward()
    torch.optim.SGD(student.parameters(), lr=RATE).step()

    found, expected = first_line(f"{run}/metrics.jsonl")["loss"], student.state_dict()
    largest_change = max((after[name] - begun[name]).abs().max() for name in after if name.endswith("weight"))
    largest_error = max((after[name] - expected[name]).abs().max() for name in after)
    print(run, "loss", found, "against", loss.item(), "; change", largest_change, "; error", largest_error)
    # Both sides normalise the images in float32, and round them differently.
    assert abs(found - loss.item()) < 1e-6
    assert largest_change > 0.01 and largest_error < 1e-6


torch.manual_seed(0)
files, dino = photographs(), teacher()
start = torchvision.models.resnet18().state_dict()
torch.save(start, "start.pth")
images = views(files, PIXELS, PIXELS, IMAGENET)
with torch.no_grad():
    features = dino(views(files, 48, 55, HALVES)).last_hidden_state[:, 0]
targets = features - features.mean(0)
compare("matched", {})
compare("fixed", {"encoder_statistics": "fixed"})
