"""Labels images with a few labels, and opens the same classifier with the libraries of each format.

Works in the present folder; see tests/commands/python.rs.
"""

import csv
import json
import re
import shutil
import subprocess
import textwrap
from pathlib import Path

import m2t
import numpy
import safetensors.torch
import torch
import torchvision
from PIL import Image

# Names that a spreadsheet, a CSV reader or Markdown would take for something else.
NAMES = ["'007", '=1+1,"```"']


def command(*words, code=0):
    done = subprocess.run(["m2t", *words], capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def arrange():
    """The classes are reddish and bluish noise, which even a random network tells apart."""
    random = numpy.random.default_rng(0)
    for number, (name, most) in enumerate(zip(NAMES, [(256, 128, 64), (64, 128, 256)], strict=True)):
        for file in [Path("new", f"@{number}.png"), *(Path("few", name, f"{i}.png") for i in range(6))]:
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(random.integers(0, most, (37, 37, 3)).astype("uint8")).save(file)
    Path("new/broken.png").write_bytes(b"no image")
    torch.manual_seed(0)
    safetensors.torch.save_file(torchvision.models.resnet18().state_dict(), "source.safetensors")
    keys = ["hidden_dim=8", "low_dim=8", "world=1", "batch=8", "pixels=32"]
    command("import", "source.safetensors", "--to", "run", *(f"--set={key}" for key in keys))


def by_card(card):
    [code] = re.findall(r"\n\n(    classes = .*?)\n\n", card.read_text(), re.DOTALL)
    names = {}
    exec(textwrap.dedent(code), names)
    assert names["classes"] == NAMES
    return names


def every_format_is_the_classifier_of_predict():
    found = m2t.predict("run", "new", labels="few")
    assert found.files == ["@0.png", "@1.png", "broken.png"] and found.classes == [*NAMES, None], found
    assert found.confidences[2] is None and found.accuracy == 1
    run = m2t.Run("run")
    view = run.encoder().preprocessing
    images = torch.stack([view(f"new/{file}") for file in found.files[:2]])
    logits = {}
    for file in ("a.safetensors", "b.pth"):
        logits[file] = by_card(run.export(file, labels="few").with_suffix(".md"))["model"](images)
    session = by_card(run.export("c.onnx", labels="few").with_suffix(".md"))["session"]
    logits["onnx"] = torch.from_numpy(session.run(["logits"], {"images": images.numpy()})[0])
    assert json.loads(session.get_modelmeta().custom_metadata_map["classes"]) == NAMES
    model = by_card(run.export("d", format="timm", labels="few") / "README.md")["model"]
    logits["timm"] = model(images)
    assert model.pretrained_cfg["label_names"] == NAMES
    model = by_card(run.export("e", format="transformers", labels="few") / "README.md")["model"].model
    logits["transformers"] = model(images).logits
    assert list(model.config.id2label.values()) == NAMES
    for name, values in logits.items():
        confidences, classes = values.detach().softmax(1).max(1)
        assert classes.tolist() == [0, 1], name
        numpy.testing.assert_allclose(confidences, found.confidences[:2], atol=2e-3, err_msg=name)
    assert m2t.load_encoder("a.safetensors")(images).shape == (2, 512)


def the_table_has_no_formula_and_replaces_no_other_file():
    line = ["predict", "run", "--labels", "few", "new", "--to"]
    for _ in range(2):
        said = command(*line, "predictions.csv")
    assert "3 images; no class for 1" in said and "by cross-validation" in said, said
    assert "copies" not in said, said
    shutil.copy(Path("few", NAMES[0], "0.png"), Path("few", NAMES[0], "again.png"))
    assert "copies make up 1 of the 13" in command(*line, "predictions.csv")
    with open("predictions.csv", newline="") as file:
        assert not any(cell.startswith(tuple("=+-@")) for row in csv.reader(file) for cell in row)
    Path("labels.csv").write_text("file,class,confidence\n")
    assert "was not written by m2t predict" in command(*line, "labels.csv", code=2)
    for name in NAMES:
        Path("one", name).mkdir(parents=True)
        shutil.copy(min(Path("few", name).iterdir()), Path("one", name))
    assert "label at least two" in command("predict", "run", "new", "--labels", "one", "--to", "x.csv", code=2)
    assert "leave out" in command("export", "run", "--labels", "few", "--what", "all", "--to", "x.pth", code=2)


arrange()
every_format_is_the_classifier_of_predict()
the_table_has_no_formula_and_replaces_no_other_file()
