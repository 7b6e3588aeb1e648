"""Opens the exports of m2t with onnxruntime, timm and transformers, and compares their features with the trainer's."""

import json
import zipfile
from pathlib import Path

import m2t
import numpy
import onnxruntime
import timm
import torch
import torchvision
import transformers
from checks import assert_close, draw_images, refusal, run_card
from PIL import Image
from safetensors.torch import load_file, save_file
from tools import embed, import_run, narrow_resnet, run

OTHER_MEAN = {"augment.mean": [0.2, 0.5, 0.7], "augment.std": [0.5, 0.3, 0.1]}
# Pretrained models are computed with these kernels, so only such a run has the same bits as its export.
OF_MODELS = {"cpu_kernels": "libtorch"}
WHITE = {"background": [1, 1, 1]}


def imported(name: str, network: torch.nn.Module, keys: dict[str, object]) -> m2t.Run:
    """Makes a run whose BatchNorm layers all differ, so that no two tensors can change places unnoticed."""
    for layer in network.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.weight.data.uniform_(0.5, 1.2)
            layer.bias.data.normal_(0, 0.2)
            layer.running_mean.normal_(0, 0.1)
            layer.running_var.uniform_(0.5, 2)
    save_file(network.state_dict(), "source.safetensors")
    return m2t.Run(import_run("source.safetensors", name, keys))


def check(trained: m2t.Run, libraries: list[str]) -> None:
    name, pictures = trained.path.name, [Image.open(file) for file in FILES]
    expected = embed(name)
    assert numpy.abs(expected[0] - expected[1]).max() > 0.01, "the features hardly depend on the image"

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(trained.export(f"{name}.onnx"), options)
    view = m2t.Preprocessing.of_metadata(session.get_modelmeta().custom_metadata_map)
    views = torch.stack([view(file) for file in FILES])
    assert_close(session.run(["features"], {"images": views.numpy()})[0], expected, f"{name} in onnxruntime")
    assert session.run(["features"], {"images": numpy.zeros((1, 3, 33, 47), "float32")})[0].shape == expected[:1].shape

    encoder = trained.encoder()
    assert encoder.preprocessing == view
    assert_close(encoder(views), expected, f"{name} in torchvision")
    if "timm" in libraries:
        card = run_card(trained.export(f'{name} "timm"', format="timm") / "README.md")
        assert_close(card["encoder"](torch.stack([*map(card["preprocess"], pictures)])), expected, f"{name} in timm")
    if "transformers" in libraries:
        folder = trained.export(f"{name}-transformers", format="transformers")
        _, report = transformers.AutoModel.from_pretrained(folder, output_loading_info=True)
        assert not any(report.values()), report
        card = run_card(folder / "README.md")
        assert_close(card["encoder"](views).pooler_output.flatten(1), expected, f"{name} in transformers")
        # Its resize rounds otherwise, by up to two of 255 levels, and so does its crop, unless the image is square.
        theirs = card["preprocess"](pictures[0], return_tensors="pt").pixel_values
        assert_close(theirs, views[:1], f"{name}, its processor", 2.1 / 255 / min(view.std))


def folders_replace_only_an_earlier_export(trained: m2t.Run) -> None:
    folder = Path("resnet18-transformers")
    assert_close(embed(folder), embed(trained), "imported again", 0)
    (folder / "notes.txt").write_text("mine")
    trained.export(folder, format="timm")
    assert {file.name for file in folder.iterdir()} == {"README.md", "config.json", "model.safetensors", "notes.txt"}
    assert json.loads((folder / "config.json").read_text())["architecture"] == "resnet18"
    assert m2t.load_encoder(folder).preprocessing == m2t.Preprocessing(60, 69, (0.2, 0.5, 0.7), (0.5, 0.3, 0.1), WHITE)
    timm.create_model("resnet18", num_classes=0).load_state_dict(torch.load(trained.export("strict.pth")))

    save_file({"tuned": torch.ones(1)}, folder / "model.safetensors", {"format": "pt"})
    assert "model.safetensors" in refusal(trained.export, folder, format="timm")
    assert list(load_file(folder / "model.safetensors")) == ["tuned"]
    assert "is not a folder" in refusal(trained.export, "resnet18.onnx", format="timm")


def torch_reads_every_part_of_a_trained_state(name: str) -> None:
    run("step", name)
    for part, option in [("student", "--side=student"), ("all", "--what=all")]:
        for file in [f"{part}.safetensors", f"{part}.pth"]:
            run("export", name, option, "--to", file)
        weights = load_file(f"{part}.safetensors")
        assert "momentum.fc.7.bias" in weights if part == "all" else weights["bn1.num_batches_tracked"] == 1
        for is_mapped in (False, True):
            torch.testing.assert_close(torch.load(f"{part}.pth", mmap=is_mapped), weights, rtol=0, atol=0)
        assert zipfile.ZipFile(f"{part}.pth").testzip() is None

    encoder = m2t.load_encoder(name, side="student")
    views = torch.stack([encoder.preprocessing(file) for file in FILES])
    expected = embed(name, side="student")
    assert_close(encoder(views), expected, "the student", 1e-4 * abs(expected).max())


# Both orientations, so that a wrong resize or crop shows.
FILES = draw_images("images", [(90, 90), (120, 75), (61, 140), (40, 33)])
resnet18 = imported("resnet18", torchvision.models.resnet18(), OTHER_MEAN | {"pixels": 60} | OF_MODELS)
check(resnet18, ["timm", "transformers"])
folders_replace_only_an_earlier_export(resnet18)
check(imported("resnet50", torchvision.models.resnet50(), {"pixels": 64}), ["transformers"])

small_stem = narrow_resnet(16)
small_stem.conv1 = torch.nn.Conv2d(3, 16, 3, bias=False)
small = imported("small", small_stem, {"pixels": 32})
check(small, [])
torch_reads_every_part_of_a_trained_state("small")
for library in ("timm", "transformers"):
    assert f"{library} has no ResNet with " in refusal(small.export, "no", format=library)
assert not Path("no").exists()
