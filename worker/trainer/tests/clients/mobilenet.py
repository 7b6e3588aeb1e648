"""MobileNetV3 from timm and from torchvision has their features in m2t, and each export has those of its run."""

import json
from pathlib import Path

import m2t
import numpy
import onnxruntime
import safetensors.torch
import timm
import torch
import torchvision
from checks import OF_CLASSIFIER, caught, draw_images, run_card
from tools import embed, import_run, run

PIXELS = 64
MEAN, STD = [0.485, 0.456, 0.406], [0.229, 0.224, 0.225]


def as_if_trained(model):
    """Small weights give small variances, so that the epsilon of the norms matters."""
    for name, parameter in model.named_parameters():
        parameter.add_(0.1 * torch.randn_like(parameter)) if name.endswith("bias") else parameter.mul_(0.7)
    for layer in model.modules():
        layer.momentum = None
    model.train()(images)
    return model.eval()


def assert_close(found, expected, what):
    found, expected = numpy.asarray(found), numpy.asarray(expected)
    error = abs(found - expected).max() / abs(expected).max()
    spread = expected.std(0).max() / min(1, abs(expected).max())
    assert found.shape == expected.shape and spread > 1e-3 and error < 1e-4, (what, error, spread)


def save_folder(model, folder, architecture):
    Path(folder).mkdir()
    safetensors.torch.save_file(model.state_dict(), f"{folder}/model.safetensors")
    inputs = {"input_size": [3, PIXELS, PIXELS], "mean": MEAN, "std": STD}
    Path(folder, "config.json").write_text(json.dumps({"architecture": architecture, "pretrained_cfg": inputs}))


def both_libraries_are_read():
    for size in ["large", "small"]:
        of_timm = as_if_trained(timm.create_model(f"mobilenetv3_{size}_100"))
        save_folder(of_timm, size, f"mobilenetv3_{size}_100")
        expected = of_timm.forward_head(of_timm.forward_features(images), pre_logits=True)
        assert_close(embed(size), expected, f"timm's {size}")
        theirs = as_if_trained(getattr(torchvision.models, f"mobilenet_v3_{size}")())
        torch.save({"model": {f"module.{name}": value for name, value in theirs.state_dict().items()}}, f"{size}.pth")
        theirs.classifier[3] = torch.nn.Identity()
        found = embed(f"{size}.pth#input=imagenet", pixels=PIXELS)
        assert_close(found, theirs(images), f"torchvision's {size}")

    # The layer after the pooling is then one that passes the 576 features on.
    pooled = theirs.avgpool(theirs.features(images)).flatten(1)
    expected = torch.nn.functional.pad(torch.nn.functional.hardswish(pooled), (0, 1024 - 576))
    theirs.classifier = torch.nn.Sequential(torch.nn.Linear(576, 256), torch.nn.ReLU(), torch.nn.Linear(256, 4))
    for file, part in [("own_head.pth", theirs), ("convolutions.pth", theirs.features)]:
        torch.save(part.state_dict(), file)
        found, said = caught(embed, f"{file}#input=imagenet", pixels=PIXELS)
        assert_close(found, expected, file)
        assert said, file

    features = ["--data", "images", "--to", "rows.npy", "--pixels", "32"]
    save_folder(of_timm, "padded", "tf_mobilenetv3_small_100")
    refusal = run("features", "padded", *features, code=2)
    assert '"tf_mobilenetv3_small_100"' in refusal and "variants only mobilenetv3_" in refusal
    torch.save(of_timm.state_dict(), "bare.pth")
    assert "tf_mobilenetv3_small_100 would be wrong" in run("features", "bare.pth", *features)
    Path("bare.pth").rename("tf_mobilenetv3.pth")
    assert "TensorFlow's padding" in run("features", "tf_mobilenetv3.pth", *features, code=2)


def every_export_equals_its_run():
    import_run("small.pth#input=imagenet", "run", {"pixels": PIXELS})
    expected = embed("run")
    if hasattr(torch.jit, "script"):  # torch 2.16 has none.
        assert_close(torch.jit.script(m2t.load_encoder("run"))(images), expected, "the run in TorchScript")
    run("export", "run", "--to", "own.onnx", "--labels", "images")
    [logits] = onnxruntime.InferenceSession("own.onnx").run(["logits"], {"images": images.numpy()})
    for name, options in [
        ("a.safetensors", []),
        ("b.pth", ["--names", "timm"]),
        ("c", ["--format", "timm"]),
    ]:
        card = "c/README.md" if name == "c" else Path(name).with_suffix(".md")
        run("export", "run", "--to", name, *options)
        assert_close([*map(run_card(card)["embed"], files)], expected, f"{name} by its card")
        assert_close(m2t.load_encoder(name)(images), expected, f"{name} in Python")
        assert_close(embed(name), expected, f"{name} in m2t")
        run("export", "run", "--to", name, *options, "--labels", "images")
        assert_close(run_card(card, OF_CLASSIFIER)["model"](images), logits, f"{name} as a classifier")
        assert_close(m2t.load_classifier(name)(images), logits, f"{name} as a classifier in Python")
    run("export", "run", "--to", "encoder.onnx")
    [features] = onnxruntime.InferenceSession("encoder.onnx").run(["features"], {"images": images.numpy()})
    assert_close(features, expected, "ONNX")
    assert "does not read ONNX" in run("features", "encoder.onnx", "--data", "images", "--to", "x.npy", code=2)
    assert "has no network with arch" in run("export", "run", "--to", "d", "--format", "transformers", code=2)


def every_projector_is_exported():
    for kind, n_layers in [("byol", 2), ("simclr", 3), ("dino", 3)]:
        keys = {"pixels": PIXELS, "hidden_dim": 512, "projector_kind": kind, "projector_layers": n_layers}
        import_run("small.pth#input=imagenet", kind, keys)
        run("step", kind)
        expected = embed(kind, projector=True)
        for ending in ("pth", "onnx"):
            run("export", kind, "--to", f"{kind}.{ending}", "--projector")
        assert_close(m2t.load_encoder(f"{kind}.pth")(images), expected, kind)
        [features] = onnxruntime.InferenceSession(f"{kind}.onnx").run(["features"], {"images": images.numpy()})
        assert_close(features, expected, f"{kind} in ONNX")

        run("export", kind, "--to", f"{kind}.safetensors", "--what", "all")
        run("import", f"{kind}.safetensors", "--to", f"{kind}-again")
        assert_close(embed(f"{kind}-again", projector=True), expected, f"{kind} after an import")


files = [*draw_images("images/0", [(80, 80)] * 4), *draw_images("images/1", [(80, 80)] * 4)]
images = torch.stack([*map(m2t.Preprocessing(PIXELS, 73, MEAN, STD), files)])
both_libraries_are_read()
every_export_equals_its_run()
every_projector_is_exported()
