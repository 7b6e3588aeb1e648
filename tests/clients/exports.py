"""Opens the exports of m2t with onnxruntime, timm and transformers, and compares their features with the trainer's.

Works in the current folder; see tests/commands/python.rs.
"""

import json
import re
import subprocess
from pathlib import Path

import m2t
import numpy
import onnxruntime
import safetensors.torch
import torch
import torchvision
import transformers
from PIL import Image

TOLERANCE = 1e-4
HEADS = {"hidden_dim": 8, "low_dim": 8, "world": 1, "batch": 8}
OTHER_MEAN = {"augment.mean": [0.2, 0.5, 0.7], "augment.std": [0.5, 0.3, 0.1]}
# Pretrained models are computed with these kernels, so only such a run has the same bits as its export.
OF_MODELS = {"cpu_kernels": "libtorch"}
WHITE = {"background": [1, 1, 1]}


def command(*words: str) -> None:
    subprocess.run(["m2t", *words], check=True)


def make_images() -> list[Path]:
    """Without loss, so that all decoders agree. Both orientations, so that a wrong resize or crop shows."""
    Path("images").mkdir()
    files = []
    for number, size in enumerate([(90, 90), (120, 75), (61, 140), (40, 33)]):
        coarse = numpy.random.default_rng(number).integers(0, 256, (9, 9, 3), dtype=numpy.uint8)
        files.append(Path(f"images/{number}.png"))
        Image.fromarray(coarse).resize(size, Image.Resampling.BICUBIC).save(files[-1])
    return files


def imported(name: str, network: torch.nn.Module, keys: dict[str, object]) -> m2t.Run:
    """Makes a run whose BatchNorm layers all differ, so that no two tensors can change places unnoticed."""
    for layer in network.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.weight.data.uniform_(0.5, 1.2)
            layer.bias.data.normal_(0, 0.2)
            layer.running_mean.normal_(0, 0.1)
            layer.running_var.uniform_(0.5, 2)
    safetensors.torch.save_file(network.state_dict(), "source.safetensors")
    command("import", "source.safetensors", "--to", name, *(f"--set={k}={v}" for k, v in (HEADS | keys).items()))
    return m2t.Run(name)


def compare(what: str, found: object, expected: numpy.ndarray, tolerance: float = TOLERANCE) -> None:
    found = numpy.asarray(found)
    assert found.shape == expected.shape, (what, found.shape)
    worst = numpy.abs(found - expected).max()
    print(f"{what}: worst difference {worst:.1e}, values up to {numpy.abs(expected).max():.2f}")
    assert worst <= tolerance, what


def by_onnx(run: m2t.Run, files: list[Path]) -> numpy.ndarray:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(run.export(f"{run.path.name}.onnx"), options)
    view = m2t.Preprocessing.of_metadata(session.get_modelmeta().custom_metadata_map)
    [other_size] = session.run(["features"], {"images": numpy.zeros((1, 3, 33, 47), numpy.float32)})
    [features] = session.run(["features"], {"images": numpy.stack([view(file) for file in files])})
    assert other_size.shape == (1, features.shape[1])
    return features


def by_card(folder: Path) -> dict[str, object]:
    """Loads a folder with the code of its card."""
    code = "\n".join(re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.DOTALL))
    names: dict[str, object] = {}
    exec(code, names)
    return names


def check(run: m2t.Run, files: list[Path], libraries: list[str]) -> None:
    name, pictures = run.path.name, [Image.open(file) for file in files]
    expected = m2t.embed(run, "images")
    assert numpy.abs(expected[0] - expected[1]).max() > 100 * TOLERANCE, "the features hardly depend on the image"
    compare(f"{name} in onnxruntime", by_onnx(run, files), expected)
    encoder = run.encoder()
    views = torch.stack([encoder.preprocessing(file) for file in files])
    compare(f"{name} in torchvision", encoder(views), expected)
    if "timm" in libraries:
        loaded = by_card(run.export(f'{name} "timm"', format="timm"))
        compare(f"{name} in timm", loaded["encoder"](torch.stack([*map(loaded["preprocess"], pictures)])), expected)
    if "transformers" in libraries:
        folder = run.export(f"{name}-transformers", format="transformers")
        _, report = transformers.AutoModel.from_pretrained(folder, output_loading_info=True)
        assert not any(report.values()), report
        loaded = by_card(folder)
        compare(f"{name} in transformers", loaded["encoder"](views).pooler_output.flatten(1), expected)
        # Its resize rounds otherwise, by up to two of 255 levels, and so does its crop, unless the image is square.
        theirs = loaded["preprocess"](pictures[0], return_tensors="pt").pixel_values
        compare(f"{name}, its processor", theirs, views[:1].numpy(), 2.1 / 255 / min(encoder.preprocessing.std))


def refused(words: str, run: m2t.Run, to: str, format: str) -> None:
    try:
        run.export(to, format=format)
    except m2t.InputError as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"{to} was written")


def check_folders(run: m2t.Run, files: list[Path]) -> None:
    """An export replaces all of an earlier one, and nothing else. It comes back unchanged."""
    folder = Path("resnet18-transformers")
    compare("imported again", m2t.embed(folder, files), m2t.embed(run, files), 0)
    (folder / "notes.txt").write_text("mine")
    run.export(folder, format="timm")
    assert {file.name for file in folder.iterdir()} == {"README.md", "config.json", "model.safetensors", "notes.txt"}
    assert json.loads((folder / "config.json").read_text())["architecture"] == "resnet18"
    assert m2t.load_encoder(folder).preprocessing == m2t.Preprocessing(60, 69, (0.2, 0.5, 0.7), (0.5, 0.3, 0.1), WHITE)
    safetensors.torch.save_file({"tuned": torch.ones(1)}, folder / "model.safetensors", {"format": "pt"})
    refused("model.safetensors", run, str(folder), "timm")
    assert list(safetensors.torch.load_file(folder / "model.safetensors")) == ["tuned"]
    refused("is not a folder", run, "resnet18.onnx", "timm")


if __name__ == "__main__":
    torch.manual_seed(0)
    torch.set_grad_enabled(False)
    images = make_images()
    resnet18 = imported("resnet18", torchvision.models.resnet18(), OTHER_MEAN | {"pixels": 60} | OF_MODELS)
    check(resnet18, images, ["timm", "transformers"])
    check_folders(resnet18, images)
    check(imported("resnet50", torchvision.models.resnet50(), {"pixels": 64}), images, ["timm", "transformers"])

    small_stem = torchvision.models.resnet18()
    small_stem.conv1 = torch.nn.Conv2d(3, 64, 3, bias=False)
    small = imported("small", small_stem, {"pixels": 32})
    check(small, images, [])
    for library in ("timm", "transformers"):
        refused(f'{library} has no ResNet with stem = "small"', small, "no", library)
    assert not Path("no").exists()
