"""Judges and uses pretrained models without a run, and compares their features with those of their libraries.

Works in the current folder, which has photographs in set/; see tests/commands/python.rs.
"""

import json
import shutil
import subprocess
from pathlib import Path

import m2t
import numpy
import torch
import torchvision
import transformers
from PIL import Image
from safetensors.torch import load_file, save_file

# Decoders of JPEG round in their own ways.
FILES = [Path(f"{number}.png") for number in range(9)]
IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
PATCHES = "embeddings.patch_embeddings.projection"
TINY = {"hidden_size": 24, "num_hidden_layers": 3, "num_attention_heads": 3, "patch_size": 8, "image_size": 48}


def run(line, code=0):
    done = subprocess.run(line, shell=True, text=True, capture_output=True)
    assert done.returncode == code, f"{line}\n{done.stdout}{done.stderr}"
    return done


def views(pixels, inputs):
    view = m2t.Preprocessing(pixels, (pixels * 256 + 112) // 224, inputs["image_mean"], inputs["image_std"])
    return torch.stack([view(file) for file in FILES])


def save(folder, model, inputs):
    for parameter in model.parameters():
        parameter.add_(0.2 * torch.randn_like(parameter))
    model.save_pretrained(folder)
    Path(folder, "preprocessor_config.json").write_text(json.dumps(inputs | {"size": 48}))


def a_resnet_equals_torchvision_and_its_import():
    resnet = torchvision.models.resnet18().eval()
    torch.save(resnet.state_dict(), "resnet.pth")
    resnet.fc = torch.nn.Identity()
    found = m2t.embed("resnet.pth#input=imagenet", FILES, pixels=48)
    numpy.testing.assert_allclose(found, resnet(views(48, IMAGENET)).numpy(), atol=1e-4, rtol=1e-4)
    run("m2t import resnet.pth --to imported")
    for command in ["knn", "probe"]:
        direct = run(f"m2t {command} resnet.pth --data set --pixels 32 --threads 1")
        assert direct.stdout == run(f"m2t {command} imported --data set --pixels 32 --threads 1").stdout
        assert "assumes resnet.pth#input=imagenet;" in direct.stderr, direct.stderr
        assert "image size" not in direct.stderr, direct.stderr
    assert "m2t assumes 224 pixels" in run("m2t features resnet.pth --data set/val --to assumed.npy").stderr


def the_accuracy_of_a_vit_is_that_of_its_features():
    def unit_rows(part):
        run(f"m2t features dino --data set/{part} --to {part}.safetensors")
        table = load_file(f"{part}.safetensors")
        return torch.nn.functional.normalize(table["features"]), table["labels"]

    (known, classes), (held_out, labels) = unit_rows("train"), unit_rows("val")
    n_correct = int((classes[(held_out @ known.T).argmax(1)] == labels).sum())
    assert json.loads(run("m2t knn dino --data set --k 1").stdout)["n_correct"] == n_correct
    assert len(json.loads(run("m2t probe dino --data set --folds 3").stdout)["folds"]) == 3


def changed(folder, config=None, tensors=None):
    """Copies the tiny DINOv2 with other keys or tensors. A tensor that is None is left out."""
    shutil.copytree("dino", folder)
    file = Path(folder, "config.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | (config or {})))
    state = load_file("dino/model.safetensors") | (tensors or {})
    save_file({name: tensor for name, tensor in state.items() if tensor is not None}, f"{folder}/model.safetensors")
    return folder


def what_cannot_be_computed_gets_one_sentence_and_no_file():
    cut = Path(changed("cut"), "model.safetensors")
    cut.write_bytes(cut.read_bytes()[:-100])
    Path(changed("adapted"), "adapter_config.json").write_text("{}")
    changed("training/checkpoint-500"), changed("training/checkpoint-1000")
    for arguments, reason in [
        (changed("beit", {"model_type": "beit"}), 'model_type = "beit"; m2t computes'),
        (changed("causal", {"is_causal": True}), "is_causal = true"),
        (changed("oblong", {"image_size": [24, 96]}), "image_size = [24,96]"),
        (changed("grey", tensors={f"{PATCHES}.weight": torch.zeros(24, 1, 8, 8)}), "its images have 1 channel"),
        ("adapted", "merge_and_unload"),
        ("training", "such as training/checkpoint-1000"),
        (changed("relu", {"hidden_act": "relu"}), 'hidden_act = "relu"'),
        (changed("heads", {"num_attention_heads": 5}), "5 heads for a width of 24"),
        (changed("text", {"hidden_size": "wide"}), "has an invalid value"),
        (changed("shallow", {"num_hidden_layers": 2}), "does not know: encoder.layer.2."),
        (changed("lacking", tensors={"layernorm.bias": None}), "has no layernorm.bias"),
        (changed("narrow", tensors={"layernorm.bias": torch.zeros(5)}), "the shape [5], not [24]"),
        (changed("nan", tensors={"layernorm.bias": torch.full([24], torch.nan)}), "not finite"),
        ("cut", "copy it again"),
        ("dino#key=teacher", "only option is #input="),
        ("dino --best", "holds one encoder"),
    ]:
        said = run(f"m2t features {arguments} --data set/val --to refused.npy", 2).stderr
        assert reason in said and len(said.splitlines()) == 1, said
        assert not list(Path().glob("refused*"))
    assert "holds one encoder" in run("m2t knn dino --data set --features student", 2).stderr
    assert 'hidden_act = "relu"' in run("m2t train set --init relu --output refused", 2).stderr
    assert not Path("refused").exists()
    Path(changed("silent"), "preprocessor_config.json").unlink()
    assert "does not state its normalisation" in run("m2t knn silent --data set").stderr


for copy, photograph in zip(FILES, sorted(Path("set/train").glob("*/*"))[::3], strict=False):
    Image.open(photograph).save(copy)
torch.manual_seed(0)
torch.set_grad_enabled(False)
save("dino", transformers.Dinov2Model(transformers.Dinov2Config(**TINY)), IMAGENET)
a_resnet_equals_torchvision_and_its_import()
the_accuracy_of_a_vit_is_that_of_its_features()
what_cannot_be_computed_gets_one_sentence_and_no_file()
