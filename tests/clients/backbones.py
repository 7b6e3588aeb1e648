"""Trains modules from Python, repeats the call, and loads the result back."""

from pathlib import Path

import m2t
import torch
from backbone_modules import Mixed
from checks import assert_close, refusal, run_card, shell
from safetensors import safe_open
from safetensors.torch import load_file
from torch import nn

KEYS = {"steps": 3, "hidden_dim": 16, "dtype": "float32", "run.measured_images": 0, "run.evaluate": "off"}
TRAIN = {"devices": "cpu:1", "batch_size": 8, "progress": False, "arguments": ["--listen=127.0.0.1:0"]}
FILES = sorted(Path("set/val").glob("*/*"))


class Adapted(nn.Module):
    image_size = 16

    def __init__(self):
        super().__init__()
        self.stem = nn.Conv2d(3, 8, 16).requires_grad_(False)
        self.norm = nn.RMSNorm(8).requires_grad_(False)
        self.adapters = nn.ModuleList(nn.Linear(8, 8, bias=False) for _ in range(4))
        self.classifier = nn.Linear(8, 3)

    def forward(self, images):
        x = self.norm(self.stem(images).flatten(1))
        for adapter in self.adapters:
            x = x + adapter(x).tanh()
        return self.classifier(x)


def a_module_trains_from_random_weights_and_takes_them_back():
    module = Mixed()
    options = {"output": "mixed", "set": KEYS | {"pixels": 24}, **TRAIN}
    random = options | {"random_weights": True, "features": ""}
    run = m2t.train("set", init=module, feature_map=[], **random)
    assert 'loss = "infonce_student"' in Path("mixed/automatic.toml").read_text()

    # The run keeps its weights and its feature map.
    assert m2t.train("set", init=Mixed(), **random).metrics() == run.metrics()
    assert "began with --init" in refusal(m2t.train, "set", init=Mixed(), **options)
    said = refusal(m2t.train, "set", init=module, feature_map="stem", **random)
    assert "without init or features or feature_map" in said, said

    run.export("out.safetensors")
    before, after = module.state_dict(), load_file("out.safetensors")
    for name, is_trained in [("token", 1), ("mlp.3.weight", 1), ("project.1.weight", 0), ("fc.0.weight", 0)]:
        assert torch.equal(before[name], after[name]) != is_trained, name
    card = Path("out.md").read_text()
    assert "from random weights" in card and "look it up" not in card, card

    module.load_state_dict(torch.load(run.export("out.pth")), strict=True)
    preprocess = m2t.Preprocessing.of_metadata(safe_open("out.safetensors", "pt").metadata())
    # At this size nothing is resampled, which Pillow rounds differently.
    pictures = [m2t.load_image(file).resize([preprocess.resize] * 2) for file in FILES]
    assert_close(m2t.embed(run, pictures), module.eval()(torch.stack([*map(preprocess, pictures)])).detach(), "Mixed")
    assert "load_state_dict" in refusal(run.encoder)


def what_does_not_fit_a_backbone_is_refused():
    for options, advice in [
        ("--init out.pth --set pixels=40", "not among the image sizes"),
        ("--distill out.pth --set distill.pixels=40", "not among the image sizes"),
        ("--init out.pth --set arch=resnet18", "cannot change the network"),
        ("-f mixed/automatic.toml --output bare", "give its file with --init"),
    ]:
        assert advice in shell(f"m2t train set -d cpu:1 --listen 127.0.0.1:0 {options}", 2), options
    assert "feature_map selects a layer of a module" in refusal(m2t.train, "set", init="out.pth", feature_map="2")
    assert "TensorDataset is no path" in refusal(m2t.train, torch.utils.data.TensorDataset(torch.zeros(2, 3, 8, 8)))


def only_adapters_train_and_return_to_the_module():
    module = Adapted()
    options = {"mean": [0.5] * 3, "std": [0.25] * 3, "set": KEYS | {"pixels": 16}, **TRAIN}
    run = m2t.train("set", init=module, output="adapted", **options)
    assert 'optimizer = "adamw"' in Path("adapted/automatic.toml").read_text()

    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    for name, tensor in run.load_into(nn.DataParallel(module)).module.state_dict().items():
        assert torch.equal(tensor, before[name]) != name.startswith("adapters"), name

    run.export("adapted.pth")
    card = run_card("adapted.md", encoder=Adapted())
    m2t.load_image(FILES[0]).resize((18, 18)).save("resized.png")
    assert_close(card["embed"]("resized.png"), m2t.embed(run, "resized.png")[0], "the card", 0.01)
    assert "[0.25, 0.25, 0.25]" in Path("adapted.md").read_text()

    plan = shell("m2t recipe set -d cpu:1 --init=adapted.pth --set=hidden_dim=16")
    assert "8 from the input of classifier" in plan, plan
    assert "256 parameters trained, 6160 frozen, 27 unused" in plan, plan

    other = Adapted()
    other.classifier = nn.Linear(8, 5)
    assert "does not fit the module: its classifier" in refusal(m2t.load_weights, other, "adapted.pth")
    assert not torch.equal(other.stem.weight, module.stem.weight)


torch.manual_seed(0)
a_module_trains_from_random_weights_and_takes_them_back()
what_does_not_fit_a_backbone_is_refused()
only_adapters_train_and_return_to_the_module()
