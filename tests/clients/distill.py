"""Distils a tiny DINOv2 for one step in float64, and repeats the step with transformers and timm.

Does the same for a step of Momentum² Teacher. The student is a MobileNet.
"""

import json
from pathlib import Path

import m2t
import numpy
import timm
import torch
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
    "run.on_collapse": "warn",
}
HERE = {"devices": "cpu:1", "progress": False}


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


def head(n_inputs):
    return [nn.Linear(n_inputs, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, WIDTH)]


def mobilenet(*predictor):
    student = timm.create_model("mobilenetv3_small_100", num_classes=0)
    student.fc = nn.Sequential(*head(1024), *predictor)
    student.register_forward_hook(lambda own, _, features: own.fc(features))
    return student


def begin(student, run, start):
    before = network(run, 0)
    lacking = student.double().load_state_dict(before, strict=False)
    assert not lacking.unexpected_keys and all(name.endswith("num_batches_tracked") for name in lacking.missing_keys)
    assert all(torch.equal(before[name], start[name].double()) for name in before if not name.startswith("fc."))


def compare_step(run, student, loss_of):
    begun = {name: tensor.clone() for name, tensor in student.state_dict().items()}
    [batch] = first_line(f"{run}/samples.jsonl")["ranks"]
    loss = loss_of(batch)
    loss.backward()
    torch.optim.SGD(student.parameters(), lr=RATE).step()

    found, after, expected = first_line(f"{run}/metrics.jsonl")["loss"], network(run, 1), student.state_dict()
    largest_change = max((after[name] - begun[name]).abs().max() for name in after if name.endswith("weight"))
    largest_error = max((after[name] - expected[name]).abs().max() for name in after)
    print(run, "loss", found, "against", loss.item(), "; change", largest_change, "; error", largest_error)
    # Both sides normalise the images in float32, and round them differently.
    assert abs(found - loss.item()) < 1e-6
    assert largest_change > 0.01 and largest_error < 1e-6 * max(1, 10 * largest_change)


def distil(run, student, start):
    torch.save(start, "start.pth")
    m2t.train("images", init="start.pth#input=imagenet", distill="dino", output=run, set=KEYS, **HERE)
    begin(student, run, start)
    match_statistics(student, images)
    student.train()
    compare_step(run, student, lambda batch: distance(student(images[batch]), targets[batch]))


def distance(one, other):
    return (2 - 2 * nn.functional.cosine_similarity(one, other)).mean()


def as_first_teacher(layer, inputs, _):
    """At step 0, a teacher's norm takes the batch's statistics alone, with a variance that is unbiased twice."""
    x = inputs[0].transpose(0, 1).flatten(1)
    n = x.shape[1]
    variance = x.var(1) * n / (n - 1)
    y = nn.functional.batch_norm(inputs[0], x.mean(1), variance, layer.weight, layer.bias)
    return nn.functional.hardswish(y) if is_with(layer, nn.Hardswish) else y.relu() if is_with(layer, nn.ReLU) else y


def is_with(layer, activation):
    """timm's norms include their activation."""
    return isinstance(getattr(layer, "act", None), activation)


def momentum_teacher(run, start):
    torch.save(start, "start.pth")
    keys = {"encoder_statistics": "batch", "low_dim": WIDTH}
    keys |= {"augment.blur_p": [0.0, 0.0], "augment.solarize_p": [0.0, 0.0]}
    m2t.train("images", init="start.pth#input=imagenet", output=run, set=KEYS | keys, **HERE)
    student, target = mobilenet(*head(WIDTH)), mobilenet()
    begin(student, run, start)
    target.double().eval().requires_grad_(False).load_state_dict(student.state_dict(), strict=False)
    for layer in target.modules():
        if isinstance(layer, nn.BatchNorm1d | nn.BatchNorm2d):
            layer.register_forward_hook(as_first_teacher)
    # Both views are the whole image.
    compare_step(run, student, lambda batch: sum(distance(student(images[batch]), target(images[batch])) for _ in "12"))


torch.manual_seed(0)
files, dino = photographs(), teacher()
images = views(files, PIXELS, PIXELS, IMAGENET)
with torch.no_grad():
    features = dino(views(files, 48, 55, HALVES)).last_hidden_state[:, 0]
targets = features - features.mean(0)
weights = timm.create_model("mobilenetv3_small_100").state_dict()
distil("mobile", mobilenet(), weights)
momentum_teacher("momentum", weights)
