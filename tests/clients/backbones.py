"""Trains a module from Python, loads the result back, and tries modules that m2t must refuse.

Works in the current folder, which has photographs in set/; see tests/commands/python.rs.
"""

import subprocess
import sys
import warnings
from pathlib import Path

import m2t
import m2t_backbone
import numpy
import onnxruntime
import torch
import torchvision
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import nn

sys.path.append(sys.argv[1])
from backbone_modules import Mixed, Rare

KEYS = {"steps": 4, "hidden_dim": 16, "run.measured_images": 0}
TRAIN = {"devices": "cpu:1", "batch_size": 8, "progress": False}
FILES = sorted(Path("set/val").glob("*/*"))


def refusal(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ValueError as error:
        return str(error)
    raise AssertionError(f"{arguments} was not refused")


def command(line, code=0):
    done = subprocess.run(["m2t", *line.split()], capture_output=True, text=True)
    assert done.returncode == code, (line, done.stderr)
    return done.stdout + done.stderr


def a_module_trains_and_takes_its_weights_back():
    module = Mixed()
    options = {"output": "run", "set": KEYS | {"pixels": 24}, **TRAIN}
    run = m2t.train("set", init=module, random_weights=True, **options)
    assert 'loss = "infonce_student"' in Path("run/automatic.toml").read_text()
    assert m2t.train("set", init=Mixed(), random_weights=True, **options).metrics() == run.metrics()
    assert "began with --init" in refusal(m2t.train, "set", init=Mixed(), **options)

    run.export("out.safetensors")
    run.export("out.pth")
    before, after = module.state_dict(), load_file("out.safetensors")
    for name, is_trained in [("token", 1), ("mlp.3.weight", 1), ("project.1.weight", 0), ("fc.0.weight", 0)]:
        assert torch.equal(before[name], after[name]) != is_trained, name
    Mixed().load_state_dict(torch.load("out.pth", weights_only=True), strict=True)

    module.load_state_dict(after, strict=True)
    preprocess = m2t.Preprocessing.of_metadata(safe_open("out.safetensors", "pt").metadata())
    # At this size nothing is resampled, which Pillow rounds differently.
    pictures = [m2t.load_image(file).resize([preprocess.resize] * 2) for file in FILES]
    images = torch.stack([preprocess(picture) for picture in pictures])
    for source in [run, "out.pth"]:
        numpy.testing.assert_allclose(m2t.embed(source, pictures), module.eval()(images).detach(), atol=1e-5)
    assert "load_state_dict" in refusal(run.encoder)


def its_export_serves_every_command():
    run = m2t.train("set", init="out.safetensors", distill="out.pth", output="distilled", set=KEYS, **TRAIN)
    assert {"teacher", "frozen"} <= {row["encoder"] for row in run.evaluations()}
    command("knn out.safetensors --data set")
    command("probe distilled --data set")
    command("predict out.safetensors set/val --labels set/train --to classes.csv")
    command("eval distilled --data set -d cpu:1 --world 1 -b 8 --epochs 1 --listen 127.0.0.1:0")
    command("report distilled --pictures")

    for line, advice in [
        ("knn run --data set --pixels 40", "not among the image sizes of Mixed (24)"),
        ("train set --init out.pth --set pixels=40", "not among the image sizes"),
        ("train set --distill out.pth --set distill.pixels=40", "not among the image sizes"),
        ("train set --init out.pth --set arch=resnet18", "cannot change the network"),
        ("train set -f run/automatic.toml --output bare --listen 127.0.0.1:0", "give its file with --init"),
        ("export run --to out --format timm", "state dict"),
    ]:
        assert advice in command(line, 2), line


def any_graph_exports_to_onnx():
    for module in [Mixed().eval(), Rare().eval()]:
        m2t_backbone.save(module, "any.safetensors", pixels=16)
        command("export any.safetensors --to any.onnx")
        session = onnxruntime.InferenceSession("any.onnx")
        for images in [torch.randn(1, 3, 16, 16), torch.randn(5, 3, 16, 16)]:
            found = session.run(None, {"images": images.numpy()})[0]
            numpy.testing.assert_allclose(found, module(images).detach(), atol=1e-4)


def resnet18_has_the_losses_of_the_built_in_network():
    module = torchvision.models.resnet18()
    module.fc = nn.Identity()
    save_file(module.state_dict(), "plain.safetensors")

    keys = KEYS | {"steps": 3, "pixels": 32, "dtype": "float64", "run.evaluate": "off", "encoder_statistics": "batch"}
    built_in, own = (
        m2t.train("set", init=init, output=name, set=keys, **TRAIN).metrics()["loss"]
        for name, init in [("built-in", "plain.safetensors"), ("own", module)]
    )
    assert len(own) == 3
    numpy.testing.assert_allclose(own, built_in, rtol=1e-10)


class Reversed(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, gradient: -gradient)


class Odd(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.norm = nn.BatchNorm2d(4)
        self.scale = nn.Parameter(torch.ones(1))
        self.register_buffer("count", torch.ones(1))

    def forward(self, x):
        return self.function(self, x)


def what_would_train_as_something_else_is_refused():
    for function, words in [
        (lambda _, x: x.cumsum(1), "1 (Odd) uses aten.cumsum"),
        (lambda _, x: x if x.sum() > 0 else -x, "reads the values"),
        (lambda _, x: x - x.mean(0), "across the images"),
        (lambda _, x: x / len(x), "depends on the batch size"),
        (lambda _, x: x.relu() if len(x) > 64 else x, "depends on the batch size"),
        (lambda _, x: x + torch.randn_like(x), "random numbers"),
        (lambda _, x: Reversed.apply(x), "another gradient"),
        (lambda own, x: own.norm(own.norm(x)), "a second time"),
        (lambda own, x: x * own.count.add_(1), "changes 1.count"),
        (lambda own, x: x.relu() if own.training else x, "in training than in evaluation"),
        (lambda own, x: x * own.scale if x.shape[2] > 8 else x, "1.scale"),
    ]:
        module = nn.Sequential(nn.Conv2d(3, 4, 1), Odd(function))
        said = refusal(m2t_backbone.save, module, "odd.safetensors", pixels=[16, 8])
        assert words in said, (words, said)
        assert not Path("odd.safetensors").exists()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        m2t_backbone.save(nn.Sequential(nn.Conv2d(3, 4, 1), nn.Dropout()), "dropout.safetensors", pixels=8)
    assert any("without dropout" in str(warning.message) for warning in caught)


torch.manual_seed(0)
what_would_train_as_something_else_is_refused()
a_module_trains_and_takes_its_weights_back()
its_export_serves_every_command()
any_graph_exports_to_onnx()
resnet18_has_the_losses_of_the_built_in_network()
