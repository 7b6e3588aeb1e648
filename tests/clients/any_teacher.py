"""Distils models that m2t does not know, from NumPy's files and from Python, and searches the teacher's space."""

import json
import subprocess
from pathlib import Path

import m2t
import numpy
import onnxruntime
import torch
import torchvision
from checks import caught
from PIL import Image
from safetensors.numpy import load_file

FILES = sorted(Path("set").glob("*/*/*"))
KEYS = {"low_dim": 12, "hidden_dim": 64, "steps": 90, "run.evaluate": "full", "run.evaluate_every": 99}
TRAIN = {"experiment": "tiny.toml", "devices": "cpu:1", "set": KEYS, "progress": False}
VIEW = torchvision.transforms.Compose([torchvision.transforms.Resize((8, 8)), torchvision.transforms.ToTensor()])


def digest(file):
    done = subprocess.run(["m2t", "read", "teacher", "--data", "set", file], capture_output=True, text=True)
    return json.loads(done.stdout)["digest"] if done.returncode == 0 else done.stderr


def numpys_forms_are_one_teacher():
    rows, names = numpy.random.default_rng(0).normal(size=(len(FILES), 5)).astype("float16"), list(map(str, FILES))
    numpy.savez("usual.npz", features=rows.astype("float32"), files=names)
    numpy.savez_compressed("packed.npz", names, rows, numpy.arange(len(FILES)))
    numpy.savez("columns.npz", x=numpy.asfortranarray(rows, "float64"), paths=numpy.array(names, "S"))
    numpy.save("beside.npy", rows), numpy.savetxt("beside.files.txt", names, "%s")
    [usual] = set(map(digest, ["usual.npz", "packed.npz", "columns.npz", "beside.npy"]))
    assert len(usual) == 64, usual
    Path("beside.files.txt").write_bytes("".join(f"{name} \r" for name in names).encode("utf-16"))
    assert digest("beside.npy") == usual
    Path("rows.csv").write_text("file,x\n")
    assert "numpy.savez" in digest("rows.csv")
    numpy.savez("pickled.npz", features=rows, files=FILES)
    assert "files=[str(path)" in digest("pickled.npz")
    flipped = bytearray(Path("usual.npz").read_bytes())
    flipped[400] ^= 1
    Path("flipped.npz").write_bytes(flipped)
    assert "checksum is wrong" in digest("flipped.npz")


def a_module_teaches_in_evaluation_mode_and_once():
    layers = torch.nn.Dropout(0.5), torch.nn.Conv2d(3, 12, 8)
    model, batches = torch.nn.Sequential(*layers), []
    model.register_forward_hook(lambda *_: batches.append(1))
    run = m2t.train("set", distill=model, preprocess=VIEW, output="taught", **TRAIN)
    # The first batch is computed twice, to see whether chance decides the features.
    assert model.training and len(batches) == 3
    assert any(line["encoder"] == "frozen" for line in run.evaluations())
    [table] = map(load_file, Path("taught").glob("teacher-*"))
    names = [name.replace("held-out/", "../val/") for name in table["names"].tobytes().decode().split("\0")[:-1]]
    assert len(names) == len(FILES)
    expected = layers[1](torch.stack([VIEW(m2t.load_image(f"set/train/{name}")) for name in names])).flatten(1)
    numpy.testing.assert_allclose(table["features"], expected, atol=0.02)

    m2t.train("set", distill=model, preprocess=VIEW, output="taught", **TRAIN)
    assert len(batches) == 4
    with numpy.testing.assert_raises_regex(m2t.InputError, "began with --distill"):
        m2t.train("set", distill=torch.nn.Conv2d(3, 12, 8), preprocess=VIEW, output="taught", **TRAIN)
    return run, table["features"][:48], [f"set/train/{name}" for name in names[:48]]


def the_projector_maps_to_the_teachers_space(run, teachers, files):
    projected = m2t.embed(run, files, projector=True)
    cosines = torch.cosine_similarity(torch.tensor(projected), torch.tensor(teachers - teachers.mean(0)))
    assert cosines.mean() > 0.4, cosines.mean()
    Image.open(files[0]).save("lossless.png")
    expected = m2t.embed(run, "lossless.png", projector=True)
    encoder = m2t.load_encoder(run.export("projected.pth", projector=True))
    images = encoder.preprocessing("lossless.png")[None]
    [of_onnx] = onnxruntime.InferenceSession(run.export("p.onnx", projector=True)).run(None, {"images": images.numpy()})
    for found in [encoder(images), of_onnx]:
        numpy.testing.assert_allclose(found, expected, atol=1e-4, rtol=1e-4)


def a_function_gets_images_and_must_return_vectors():
    m2t.save_features(lambda images: [image.getpixel((9, 9)) for image in images], "set", "own.npz", progress=False)
    assert numpy.load("own.npz")["features"].shape == (len(FILES), 3)
    for model, preprocess, data, reason in [
        (torch.nn.Identity(), VIEW, "set", r"returns the shape \[32, 3, 8, 8\]"),
        (torch.nn.Identity(), None, "set", "needs its preprocessing"),
        (torch.nn.Flatten(), VIEW, "nowhere", "nowhere"),
    ]:
        with numpy.testing.assert_raises_regex(m2t.InputError, reason):
            m2t.save_features(model, data, "refused.npz", preprocess=preprocess, progress=False)
    assert not Path("refused.npz").exists() and not list(Path().glob(".m2t-*"))


def features_that_chance_decides_are_noticed():
    net = torch.nn.Sequential(torch.nn.Conv2d(3, 8, 3), torch.nn.BatchNorm2d(8), torch.nn.ReLU(), torch.nn.Flatten())
    cropping = torchvision.transforms.Compose([torchvision.transforms.RandomResizedCrop(8), VIEW])
    for model, preprocess, n_warnings in [(net, VIEW, 0), (net, cropping, 1), (lambda images: net(images), VIEW, 1)]:
        _, said = caught(m2t.save_features, model, "set", "chance.npz", preprocess=preprocess, progress=False)
        assert said.count("other features each time") == n_warnings, said


torch.manual_seed(0)
torch.set_grad_enabled(False)
numpys_forms_are_one_teacher()
the_projector_maps_to_the_teachers_space(*a_module_teaches_in_evaluation_mode_and_once())
a_function_gets_images_and_must_return_vectors()
features_that_chance_decides_are_noticed()
