"""The commands of `m2t-trainer`, computed by the test that runs the script; see integration/clients.rs.

Importing this module also sends the commands of the package `m2t` there.
"""

import json
import os
import sys
import tempfile
from pathlib import Path

import numpy
import torch
import torchvision
import transformers
from m2t import _programs

IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
# Keys of an imported run that can take a step.
SMALL_RUN = {"hidden_dim": 8, "low_dim": 8, "world": 1, "batch": 4, "steps": 4, "warmup_epochs": 0}


def ask(words):
    """Returns the exit code, the result and the lines of the log."""
    print("request:", json.dumps({"folder": os.getcwd(), "words": [os.fspath(word) for word in words]}))
    answer = json.loads(sys.stdin.readline())
    return answer["code"], answer["result"], [_programs.Line.parse(line) for line in answer["log"].splitlines()]


def run(*words, code=0):
    """Returns the result and the log."""
    found, result, lines = ask(words)
    said = "\n".join([result, *(line.text for line in lines)]).strip()
    assert found == code, (words, said)
    return said


def call(words, reword=str):
    code, result, lines = ask(words)
    _programs.warn_of(lines, reword)
    if code:
        raise _programs.error(code, lines)
    return result


def embed(source, folder="images", **options):
    with tempfile.TemporaryDirectory() as scratch:
        table = Path(scratch, "rows.npy")
        call(["features", source, *_programs.options(data=folder, to=table, threads=1, **options)])
        return numpy.load(table)


def import_run(source, folder, keys=None):
    run("import", source, "--to", folder, *_programs.sets(SMALL_RUN | (keys or {})))
    return folder


def shaken(model):
    """Biases, scales, tokens and statistics begin as constants, which would hide a mix-up."""
    for name, tensor in model.state_dict().items():
        if tensor.is_floating_point():
            tensor.add_(0.1 * (torch.rand_like if "running_var" in name else torch.randn_like)(tensor))
    return model.eval()


def narrow_resnet(n_channels):
    """Returns the encoder of a ResNet-18. torchvision has no option for its width."""
    with torch.device("meta"):
        net = torchvision.models.resnet18()
    net.inplanes = n_channels
    net.conv1 = torch.nn.Conv2d(3, n_channels, 7, stride=2, padding=3, bias=False)
    net.bn1 = torch.nn.BatchNorm2d(n_channels)
    net.fc = torch.nn.Identity()
    for stage, stride in enumerate([1, 2, 2, 2]):
        blocks = net._make_layer(torchvision.models.resnet.BasicBlock, n_channels << stage, 2, stride)
        setattr(net, f"layer{stage + 1}", blocks)

    for layer in net.modules():
        if isinstance(layer, torch.nn.Conv2d):
            torch.nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
    return net.eval()


_programs.call = call
transformers.logging.set_verbosity_error()
transformers.logging.disable_progress_bar()
torch.manual_seed(0)
torch.set_grad_enabled(False)
