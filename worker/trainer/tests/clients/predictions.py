"""Labels images with a few labels, and opens the same classifier with the libraries of each format."""

import csv
import json
import shutil
from pathlib import Path

import m2t
import numpy
import pandas
import safetensors.torch
import torch
import torchvision
from checks import OF_CLASSIFIER, run_card
from PIL import Image
from tools import import_run, run

# Names that a spreadsheet, a CSV reader or Markdown would take for something else.
NAMES = ["'007", '=1+1,"```"']


def arrange():
    """The classes are reddish and bluish noise, which even a random network tells apart."""
    random = numpy.random.default_rng(0)
    for number, (name, most) in enumerate(zip(NAMES, [(256, 128, 64), (64, 128, 256)], strict=True)):
        for file in [Path("new", f"@{number}.png"), *(Path("few", name, f"{i}.png") for i in range(6))]:
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(random.integers(0, most, (37, 37, 3)).astype("uint8")).save(file)
    Path("new/broken.png").write_bytes(b"no image")
    safetensors.torch.save_file(torchvision.models.resnet18().state_dict(), "source.safetensors")
    import_run("source.safetensors", "run", {"pixels": 32})


def by_card(card):
    names = run_card(card, OF_CLASSIFIER)
    assert names["classes"] == [names["classify"](f"new/@{number}.png") for number in range(2)] == NAMES
    return names


def every_format_is_the_classifier_of_predict():
    found = m2t.predict("run", "new", labels="few")
    assert found.files == ["@0.png", "@1.png", "broken.png"] and found.classes == [*NAMES, None], found
    assert found.confidences[2] is None and found.accuracy == 1
    imported = m2t.Run("run")
    view = imported.encoder().preprocessing
    images = torch.stack([view(f"new/{file}") for file in found.files[:2]])
    logits = {}
    for file in ("a.safetensors", "b.pth"):
        logits[file] = by_card(imported.export(file, labels="few").with_suffix(".md"))["model"](images)
    session = by_card(imported.export("c.onnx", labels="few").with_suffix(".md"))["session"]
    logits["onnx"] = torch.from_numpy(session.run(["logits"], {"images": images.numpy()})[0])
    assert json.loads(session.get_modelmeta().custom_metadata_map["classes"]) == NAMES
    model = by_card(imported.export("d", format="timm", labels="few") / "README.md")["model"]
    logits["timm"] = model(images)
    assert model.pretrained_cfg["label_names"] == NAMES
    model = by_card(imported.export("e", format="transformers", labels="few") / "README.md")["model"].model
    logits["transformers"] = model(images).logits
    assert list(model.config.id2label.values()) == NAMES
    by_bytes = by_card(imported.export("f.onnx", labels="few", preprocess=True).with_suffix(".md"))
    pixels = numpy.concatenate([by_bytes["read"](f"new/{file}") for file in found.files[:2]])
    logits["preprocess"] = torch.from_numpy(by_bytes["session"].run(["logits"], {"images": pixels})[0])
    logits["python"] = m2t.load_classifier("b.pth")(images)
    for export in ("a.safetensors", "b.pth", "d", "e"):
        again = m2t.predict(export, "new")
        assert again.classes == found.classes and again.accuracy is None
        numpy.testing.assert_allclose(again.confidences[:2], found.confidences[:2], atol=2e-3, err_msg=export)
    assert "epoch" not in Path("a.md").read_text() and "antialiased" in Path("a.md").read_text()
    for name, values in logits.items():
        confidences, classes = values.detach().softmax(1).max(1)
        assert classes.tolist() == [0, 1], name
        numpy.testing.assert_allclose(confidences, found.confidences[:2], atol=2e-3, err_msg=name)
    assert m2t.load_encoder("a.safetensors")(images).shape == (2, 512)


def pretrained_weights_are_exported_with_the_classifier_of_predict():
    Path("few.json").write_text(json.dumps({str(file): file.parent.name for file in Path("few").glob("*/*")}))
    found = m2t.predict("source.safetensors", "new", labels="few.json", spread=True, pool="few", pixels=32)
    options = ["--labels", "few.json", "--pool", "few", "--spread", "--pixels", "32"]
    run("export", "source.safetensors", "--to", "g.onnx", *options)

    names = by_card(Path("g.md"))
    [[logits]] = names["session"].run(["logits"], {"images": names["read"]("new/@0.png")})
    assert abs(torch.from_numpy(logits).softmax(0)[0] - found.confidences[0]) < 2e-3
    assert "is the model itself" in run("export", "source.safetensors", "--to", "source.safetensors", code=2)


def lists_pictures_and_dicts_give_a_table():
    files = sorted(Path("few").glob("*/*"), reverse=True)
    images = [*files[:6], *map(Image.open, files[6:]), files[0]]
    labels = {files[0]: "blue", str(files[1]): "blue", 6: "red", 7: "red"}
    table = pandas.DataFrame(m2t.predict("run", images, labels=labels, spread=True))
    assert list(table["class"]) == ["blue"] * 6 + ["red"] * 6 + ["blue"], table
    assert list(table["file"][5:7]) == [str(files[5]), "image 6"] and table["second_class"][0] == "red"

    pixels = numpy.stack([Image.open(file) for file in files])
    forms = [list(map(Image.fromarray, pixels)), pixels, torch.from_numpy(pixels).permute(0, 3, 1, 2) / 255]
    labels = {place: file.parent.name for place, file in enumerate(files) if place % 4}
    expected, *found = (m2t.predict("run", form, labels=labels) for form in forms)
    assert [(own.classes, own.confidences) for own in found] == 2 * [(expected.classes, expected.confidences)]

    chosen = m2t.choose("run", "few", "chosen.csv", count=2)
    assert sorted(Path(file).parent.name for file in chosen) == NAMES


def versions_of_a_photograph_stay_in_one_fold() -> None:
    # The classes are arbitrary, so only a version in another fold could reveal one.
    for number, file in enumerate(sorted(Path("few").glob("*/*.png"))):
        folder = Path("versions", "ab"[number % 2])
        folder.mkdir(parents=True, exist_ok=True)
        for version in range(4):
            shutil.copy(file, folder / f"{number}-{version}.png")
    said = run("predict", "run", "new", "--labels", "versions", "--to", "versions.csv", "--json")
    summary = next(json.loads(line) for line in said.splitlines() if line.startswith("{"))
    assert "include 36 duplicates" in said and summary["accuracy"] < 0.8, said


def the_table_has_no_formula_and_replaces_no_other_file():
    line = ["predict", "run", "--labels", "few", "new", "--to"]
    for _ in range(2):
        said = run(*line, "predictions.csv")
    assert "3 images; no class for 1" in said and "by cross-validation" in said, said
    assert "copies" not in said, said
    shutil.copy(Path("few", NAMES[0], "0.png"), Path("few", NAMES[0], "again.png"))
    assert "13 labelled images include 1 duplicate" in run(*line, "predictions.csv")
    with open("predictions.csv", newline="") as file:
        assert not any(cell.startswith(tuple("=+-@")) for row in csv.reader(file) for cell in row)
    Path("labels.csv").write_text("file,class,confidence\n")
    assert "is not a table of predictions" in run(*line, "labels.csv", code=2)
    for name in NAMES:
        Path("one", name).mkdir(parents=True)
        shutil.copy(min(Path("few", name).iterdir()), Path("one", name))
    assert "label at least two" in run("predict", "run", "new", "--labels", "one", "--to", "x.csv", code=2)
    assert "leave out" in run("export", "run", "--labels", "few", "--what", "all", "--to", "x.pth", code=2)


arrange()
every_format_is_the_classifier_of_predict()
pretrained_weights_are_exported_with_the_classifier_of_predict()
lists_pictures_and_dicts_give_a_table()
versions_of_a_photograph_stay_in_one_fold()
the_table_has_no_formula_and_replaces_no_other_file()
