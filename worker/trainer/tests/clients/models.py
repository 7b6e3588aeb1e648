"""Judges and uses pretrained models without a run, and compares their features with those of their libraries."""

import json
import shutil
from pathlib import Path

import m2t
import torch
import transformers
from checks import assert_close, caught, draw_images
from safetensors.torch import load_file, save_file
from tools import IMAGENET, embed, import_run, narrow_resnet, run, shaken

PATCHES = "embeddings.patch_embeddings.projection"
TINY = {"hidden_size": 24, "num_hidden_layers": 3, "num_attention_heads": 3, "patch_size": 8, "image_size": 48}


def a_resnet_equals_torchvision_and_its_import():
    files, resnet = draw_images("images", [(40, 40)] * 9), narrow_resnet(8)
    torch.save(resnet.state_dict(), "resnet.pth")
    views = torch.stack([*map(m2t.Preprocessing(48, 55, *IMAGENET.values()), files)])
    assert_close(embed("resnet.pth#input=imagenet", pixels=48), resnet(views), "resnet.pth")
    assert "m2t assumes 224 pixels" in caught(embed, "resnet.pth")[1]

    import_run("resnet.pth", "imported")
    for command in ["knn", "probe"]:
        result, said = run(command, "resnet.pth", "--data=../set", "--pixels=32").split("\n", 1)
        assert result == run(command, "imported", "--data=../set", "--pixels=32").splitlines()[0]
        assert "assumes resnet.pth#input=imagenet;" in said and "image size" not in said, said


def weights_without_a_run_are_checked():
    def scaled(ending, factor, code):
        weights = torch.load("resnet.pth")
        weights |= {name: tensor * factor for name, tensor in weights.items() if name.endswith(ending)}
        save_file(weights, "scaled.safetensors")
        return run("features", "scaled.safetensors", "--data=images", "--to=x.npy", "--pixels=16", code=code)

    assert "has the value" in scaled("conv1.weight", 1e9, 2)
    # Each weight is in range, but their product is not.
    assert "its features are not finite" in scaled("weight", 1e3, 2)
    assert "nearly the same features" in scaled("conv1.weight", 0, 0)


def features_of_other_images_with_the_same_names_are_noticed():
    shutil.copytree("../set/train", "fewer")
    files = sorted(Path("fewer").glob("*/*"))
    files[0].unlink()

    for rows in ["all.safetensors", "all.npy"]:
        run("features", "dino", "--data=../set/train", "--to", rows, "--sizes")
        for source, is_other in [(Path("../set/train", *files[1].parts[1:]), False), (files[2], True)]:
            shutil.copy(source, files[1])
            assert ("computed from other files" in run("teacher", "--data=fewer", rows)) == is_other, rows


def the_accuracy_of_a_vit_is_that_of_its_features():
    def unit_rows(part):
        run("features", "dino", f"--data=../set/{part}", f"--to={part}.safetensors")
        table = load_file(f"{part}.safetensors")
        return torch.nn.functional.normalize(table["features"]), table["labels"]

    (known, classes), (held_out, labels) = unit_rows("train"), unit_rows("val")
    n_correct = int((classes[(held_out @ known.T).argmax(1)] == labels).sum())
    assert json.loads(run("knn", "dino", "--data=../set").splitlines()[0])["n_correct"] == n_correct
    assert len(m2t.probe("dino", "../set", folds=3)["folds"]) == 3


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
        said = run("features", *arguments.split(), "--data=images", "--to=refused.npy", code=2)
        assert reason in said and len(said.splitlines()) == 1, said
        assert not list(Path().glob("refused*"))
    assert "holds one encoder" in run("knn", "dino", "--data=../set", "--features=student", code=2)
    assert 'hidden_act = "relu"' in run("import", "relu", "--to=refused", code=2) and not Path("refused").exists()
    Path(changed("silent"), "preprocessor_config.json").unlink()
    assert "does not state its normalisation" in run("knn", "silent", "--data=../set")


shaken(transformers.Dinov2Model(transformers.Dinov2Config(**TINY))).save_pretrained("dino")
Path("dino/preprocessor_config.json").write_text(json.dumps(IMAGENET | {"size": 48}))
a_resnet_equals_torchvision_and_its_import()
weights_without_a_run_are_checked()
features_of_other_images_with_the_same_names_are_noticed()
the_accuracy_of_a_vit_is_that_of_its_features()
what_cannot_be_computed_gets_one_sentence_and_no_file()
