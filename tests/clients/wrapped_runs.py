"""Trains adapters, bare and wrapped, and continues runs without their module.

Works in the current folder, which has photographs in set/; see tests/commands/python.rs.
"""

import json
import re
import subprocess
from pathlib import Path

import m2t
import m2t_backbone
import numpy
import torch
from m2t_backbone._file import write
from numpy.testing import assert_raises_regex
from safetensors import safe_open
from torch import nn

KEYS = {"steps": 3, "pixels": 16, "hidden_dim": 16, "dtype": "float32", "run.measured_images": 0, "run.evaluate": "off"}
TRAIN = {"devices": "cpu:1", "batch_size": 8, "progress": False, "set": KEYS, "arguments": ["--listen=127.0.0.1:0"]}


class Adapted(nn.Module):
    image_size = 16

    def __init__(self, activation=torch.tanh):
        super().__init__()
        self.activation = activation
        self.stem = nn.Conv2d(3, 8, 16).requires_grad_(False)
        self.norm = nn.RMSNorm(8).requires_grad_(False)
        self.adapters = nn.ModuleList(nn.Linear(8, 8, bias=False) for _ in range(4))
        self.classifier = nn.Linear(8, 3)

    def forward(self, images):
        x = self.norm(self.stem(images).flatten(1))
        for adapter in self.adapters:
            x = x + self.activation(adapter(x))
        return self.classifier(x)


def adapters_train_alike_in_a_wrapper_and_return_to_the_module():
    module = Adapted()
    options = {"mean": [0.5] * 3, "std": [0.25] * 3, **TRAIN}
    bare = m2t.train("set", init=module, output="bare", **options)
    run = m2t.train("set", init=nn.DataParallel(module), **options)
    assert run.metrics()["loss"] == bare.metrics()["loss"]
    assert 'optimizer = "adamw"' in Path("bare/automatic.toml").read_text()

    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    for name, tensor in run.load_into(module).state_dict().items():
        assert torch.equal(tensor, before[name]) != name.startswith("adapters"), name

    bare.export("bare.pth")
    card = {"encoder": Adapted()}
    for block in re.findall(r"```python\n(.*?)```", Path("bare.md").read_text(), re.DOTALL):
        exec(block, card)
    file = next(Path("set/val").glob("*/*"))
    numpy.testing.assert_allclose(card["embed"](file), m2t.embed(bare, [file])[0], atol=0.05)
    assert "[0.25, 0.25, 0.25]" in Path("bare.md").read_text()

    plan = subprocess.check_output(["m2t", "recipe", "set", "--init=bare.pth", "--set=hidden_dim=16"], text=True)
    assert "8 from the input of classifier" in plan and "256 parameters trained, 6160 frozen, 27 unused" in plan, plan

    other = Adapted()
    other.classifier = nn.Linear(8, 5)
    with assert_raises_regex(m2t.InputError, "does not fit the module: its classifier"):
        m2t.load_weights(other, "bare.pth")
    assert not torch.equal(other.stem.weight, module.stem.weight)


def a_run_continues_on_the_graph_in_its_checkpoint():
    module = Adapted()
    m2t_backbone.save(module, "Adapted", pixels=16, features="")
    about = json.loads(safe_open("Adapted", "pt").metadata()["m2t_backbone"]) | {"version": 1}
    del about["readout"], about["n_frozen"], about["n_unused"]
    write(module, json.dumps(about), Path("Adapted"))

    options = TRAIN | {"random_weights": True, "output": "first"}
    begun = m2t.train("set", init="Adapted", **options).metrics()["loss"]
    run = m2t.train("set", extend=True, **options | {"set": KEYS | {"steps": 4}})
    assert run.metrics()["loss"][:-1] == begun

    with assert_raises_regex(m2t.InputError, "began with --init Adapted#random;"):
        m2t.train("set", init=Adapted(torch.relu), **options)
    run.export("random.pth")
    card = Path("random.md").read_text()
    assert "from random weights" in card and "look it up" not in card


def a_run_keeps_its_feature_map():
    module = nn.Sequential(nn.Conv2d(3, 4, 4, 4), nn.Tanh(), nn.Conv2d(4, 8, 2, 2))
    options = TRAIN | {"random_weights": True, "output": "second", "features": ""}
    begun = m2t.train("set", init=module, feature_map=[], **options).metrics()
    assert m2t.train("set", init=module, **options).metrics() == begun

    with assert_raises_regex(m2t.InputError, "without init or features or feature_map"):
        m2t.train("set", init=module, feature_map="2", **options)
    with assert_raises_regex(m2t.InputError, "feature_map selects a layer of a module"):
        m2t.train("set", init="bare.pth", feature_map="2")



torch.manual_seed(0)
adapters_train_alike_in_a_wrapper_and_return_to_the_module()
a_run_continues_on_the_graph_in_its_checkpoint()
a_run_keeps_its_feature_map()
with assert_raises_regex(m2t.InputError, "TensorDataset is no path"):
    m2t.train(torch.utils.data.TensorDataset(torch.zeros(2, 3, 8, 8)))
