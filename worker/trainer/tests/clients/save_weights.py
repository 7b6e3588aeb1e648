"""Writes weights in the formats of other programs, and the expected result of importing them.

    python save_weights.py FOLDER

Files in FOLDER, each with the expected result in `NAME.expected.safetensors`, except for hostile.pth:

    published.pth.tar               a checkpoint of the published implementation (DataParallel, with optimizer state)
    published-before-1.6.pth.tar    the same checkpoint in the file format of PyTorch before 1.6
    torchvision.pth                 weights with a classifier
    half.pth                        float16 weights in channels-last memory
    timm.safetensors
    hostile.pth                     would run a command when unpickled
"""

import argparse
import collections
import os
import pathlib
import sys

import numpy
import safetensors.torch
import timm
import torch
import torchvision

ARCH = "resnet18"
# Channels of the published checkpoints, which hold three copies of a network. The other files have the real width.
NARROW = 8


class Teachers(torch.nn.Module):
    """Student and teacher with the names and head layers of the published implementation."""

    def __init__(self):
        super().__init__()
        self.student_encoder = network(predictor=True)
        self.teacher_encoder = network(predictor=False)


def network(predictor):
    net = narrow_resnet()
    layers = [torch.nn.Linear(8 * NARROW, 24), torch.nn.BatchNorm1d(24), torch.nn.ReLU(), torch.nn.Linear(24, 8)]
    if predictor:
        layers += [torch.nn.Linear(8, 24), torch.nn.BatchNorm1d(24), torch.nn.ReLU(), torch.nn.Linear(24, 8)]
    net.fc = torch.nn.Sequential(*layers)
    return net


def narrow_resnet():
    """torchvision has no option for the width."""
    net = getattr(torchvision.models, ARCH)()
    net.inplanes = NARROW
    net.conv1 = torch.nn.Conv2d(3, NARROW, 7, stride=2, padding=3, bias=False)
    net.bn1 = torch.nn.BatchNorm2d(NARROW)

    for stage, stride in enumerate([1, 2, 2, 2]):
        blocks = net._make_layer(torchvision.models.resnet.BasicBlock, NARROW << stage, 2, stride)
        setattr(net, f"layer{stage + 1}", blocks)
    return net


class Evil:
    def __init__(self, command):
        self.command = command

    def __reduce__(self):
        return os.system, (self.command,)


def expect(folder, name, weights):
    floats = {key: value.float().contiguous().clone() for key, value in weights.items() if value.is_floating_point()}
    safetensors.torch.save_file(floats, folder / f"{name}.expected.safetensors")


def published(folder):
    model = torch.nn.DataParallel(Teachers())
    optimizer = torch.optim.SGD(model.module.student_encoder.parameters(), lr=0.1, momentum=0.9)
    for _ in range(2):
        optimizer.zero_grad()
        model.module.teacher_encoder(torch.randn(4, 3, 32, 32))
        model.module.student_encoder(torch.randn(4, 3, 32, 32)).square().sum().backward()
        optimizer.step()
    saved = {"start_epoch": 3, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(saved, folder / "published.pth.tar")
    torch.save(saved, folder / "published-before-1.6.pth.tar", _use_new_zipfile_serialization=False)
    sides = {"module.student_encoder.": "student.", "module.teacher_encoder.": "teacher."}
    for theirs, ours in list(sides.items()):
        assert any(key.startswith(theirs) for key in saved["model"]), theirs
    named = {}
    for key, value in saved["model"].items():
        theirs = next(theirs for theirs in sides if key.startswith(theirs))
        named[sides[theirs] + key[len(theirs) :]] = value
    for name in ("published", "published-before-1.6"):
        expect(folder, name, named)


def encoders(folder):
    def both(weights):
        named = {key: value for key, value in weights.items() if not key.startswith("fc.")}
        return {f"{side}.{key}": value for side in ("student", "teacher") for key, value in named.items()}

    net = getattr(torchvision.models, ARCH)()
    net(torch.randn(4, 3, 32, 32))
    torch.save(net.state_dict(), folder / "torchvision.pth")
    expect(folder, "torchvision", both(net.state_dict()))

    half = net.half().to(memory_format=torch.channels_last).state_dict()
    assert not half["layer1.0.conv1.weight"].is_contiguous()
    others = {"note": "as it is", "args": argparse.Namespace(lr=0.1), "best": numpy.float64(70.3)}
    torch.save({"epoch": 7, "state_dict": half, **others}, folder / "half.pth")
    expect(folder, "half", both(half))

    net = timm.create_model(ARCH, num_classes=0)
    safetensors.torch.save_file(net.state_dict(), folder / "timm.safetensors")
    expect(folder, "timm", both(net.state_dict()))


if __name__ == "__main__":
    torch.manual_seed(0)
    torch.set_num_threads(1)
    folder = pathlib.Path(sys.argv[1])
    published(folder)
    encoders(folder)
    evil = collections.OrderedDict(weight=torch.zeros(2), evil=Evil(f"touch {folder}/was-run"))
    torch.save(evil, folder / "hostile.pth")
