"""Stops runs, lets something happen, and repeats the call. Each must end with the digest of an undisturbed run.

Without arguments, several events hit one run of a module, and the advice of refusals is followed. The argument `all`
crosses sources, teachers, data and events instead. Runs with annotations must also keep their mIoU and verdict.
"""

import ast
import contextlib
import gc
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import m2t
import numpy
import torch
from checks import caught
from PIL import Image
from torch import nn

SOURCES = ["module", "random", "file", "hub", "earlier run"]
TEACHERS = ["none", "python", "model", "features"]
DATA = ["list", "folder", "two folders", "shards"]
EVENTS = ["run again", "data grown", "checkpoints lost", "source deleted", "folder moved", "extension"]
CASES = [
    (source, TEACHERS[(row + column) % 4], DATA[(row + 2 * column + column // 2) % 4], event)
    for row, source in enumerate(SOURCES)
    for column, event in enumerate(EVENTS)
    if source == "module" or (row + column) % 3 == 0
]
ANNOTATED = ["masks", "coco"]
LABEL_EVENTS = ["label added", "label half written", "label edited", "label deleted"]
CASES += [
    (SOURCES[1 + number % 4], TEACHERS[number // 2 % 4], form, event)
    for number, (form, event) in enumerate(
        [*itertools.product(ANNOTATED, LABEL_EVENTS), *itertools.product(["masks"], EVENTS[:3])]
    )
]

KEYS = {"pixels": 16, "hidden_dim": 16, "threads_per_device": 1, "run.evaluate": "off", "run.measured_images": 0}
TRAIN = {"devices": "cpu:1", "batch_size": 8, "progress": False, "arguments": ["--listen=127.0.0.1:0"]}
TOP = Path.cwd()
IMAGES = sorted((TOP / "set/train").glob("*/*"))
# It comes first in the index, among the images by which a teacher in Python is recognised.
LATE = min((TOP / "set/val").glob("*/*"))
STEPS = 30
WIDTHS = {number: 10 + number for number in range(10)}


class Adapted(nn.Module):
    """A pretrained layer with a new adapter, and a head that the features do not use."""

    image_size = 16

    def __init__(self, published=0):
        super().__init__()
        self.down = nn.Conv2d(3, 2, 4, 4, bias=False)
        self.up = nn.Conv2d(2, 8, 1, bias=False)
        nn.init.zeros_(self.up.weight)
        self.unused = nn.Linear(8, 10)
        with torch.random.fork_rng():
            torch.manual_seed(published)
            self.stem = nn.Conv2d(3, 8, 4, 4)

    def forward(self, images):
        return (self.stem(images) + self.up(self.down(images))).tanh()


def thumbnails(images):
    return numpy.stack([numpy.asarray(image.resize((2, 2)), "float32").ravel() for image in images])


def digest(run):
    return subprocess.check_output(["m2t", "checkpoint", "digest", run], text=True)


def write_shard(name, images):
    with tarfile.open(f"shards/{name}.tar", "w") as shard:
        for image in images:
            shard.add(image, f"{image.parent.name}/{image.name}")


def annotate(form: str, widths: dict[int, int]) -> None:
    """Gives the left part of each of these images a class."""
    if form == "masks":
        for number, width in widths.items():
            mask = Image.new("L", (40, 40))
            mask.paste(1, (0, 0, width, 40))
            mask.save(f"one/masks/{number}.png")
        return

    coco = {
        "images": [{"id": number, "file_name": f"{number}.jpg", "width": 40, "height": 40} for number in widths],
        "annotations": [{"image_id": n, "category_id": 1, "bbox": [0, 0, width, 40]} for n, width in widths.items()],
        "categories": [{"id": 1, "name": "left"}],
    }
    Path("one/instances.json").write_text(json.dumps(coco))


def change_label(form: str, event: str) -> None:
    file = Path("one/masks/3.png" if form == "masks" else "one/instances.json")
    if event == "label half written":
        file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    elif event == "label deleted":
        file.unlink()
    else:
        annotate(form, WIDTHS | {3 if event == "label edited" else len(WIDTHS): 33})


def outcome(run: m2t.Run) -> tuple[object, ...]:
    """Returns what no event may change."""
    mious = [(line["step"], line["encoder"], line["segmentation"]) for line in run.evaluations()]
    verdict = run.status().get("miou_comparison")
    return digest(run), mious, verdict and verdict["text"]


def make_data(form):
    if form in ANNOTATED:
        for folder in ["images", "masks"] if form == "masks" else ["images"]:
            Path("one", folder).mkdir(parents=True)
        for number, image in enumerate(IMAGES):
            Image.open(image).resize((40, 40)).save(f"one/images/{number}.jpg")
        annotate(form, WIDTHS)
        return "one"

    shutil.copytree(TOP / "set/train", "one")
    if form == "two folders":
        shutil.copytree(TOP / "set/val", "two")
        return ["one", "two"]
    if form == "list":
        Path("train.txt").write_text("".join(f"{file} {file.parent.name}\n" for file in Path("one").glob("*/*")))
        return "train.txt"
    if form == "shards":
        Path("shards").mkdir()
        write_shard("train-001", IMAGES[::2])
        write_shard("train-002", IMAGES[1::2])
        return "shards"
    return "one"


def grow_data(form):
    if form in ANNOTATED:
        shutil.copy(LATE, "one/images/0-late.jpg")
        return
    shutil.copy(LATE, f"one/{LATE.parent.name}/0-late.jpg")
    if form == "list":
        with open("train.txt", "a") as lines:
            lines.write(f"one/{LATE.parent.name}/0-late.jpg new\n{LATE} new\none/awaited.jpg new\n")
    if form == "shards":
        write_shard("train-000", [LATE])


class Script:
    """What a user's script gives to `m2t.train`. Its files are in the current folder."""

    def __init__(self, source, teacher, form):
        self.source = source
        self.data = make_data(form)
        self.keys = KEYS | ({"channels": 4} if source in ("random", "earlier run") else {})
        if form in ANNOTATED:
            self.keys |= {"run.evaluate_masks": True, "run.evaluate_every": 1000}

        shutil.copytree(TOP / "published", "sources")
        shutil.copytree("sources/folder", f"sources/models--lab--tiny/snapshots/{'0' * 40}")
        Path("sources/models--lab--tiny/refs").mkdir()
        Path("sources/models--lab--tiny/refs/main").write_text("0" * 40)

        distill = {"python": thumbnails, "model": "sources/encoder.pth", "features": "sources/features.npz"}
        self.distill = distill.get(teacher)
        if teacher == "features":
            m2t.save_features(thumbnails, self.data, self.distill, progress=False)
        if source == "earlier run":
            m2t.train(self.data, distill=self.distill, output="sources/first", set=self.keys | {"steps": 2}, **TRAIN)

    def train(self, output, steps=STEPS, draw=0, **options):
        os.environ["HF_HUB_CACHE"] = str(Path("sources").absolute())
        torch.manual_seed(draw)
        sources = {"file": "sources/encoder.pth", "hub": "lab/tiny", "earlier run": "sources/first#continue"}
        init = Adapted() if self.source == "module" else sources.get(self.source)

        given = {"init": init, "distill": self.distill, "set": self.keys | {"steps": steps}, "output": output}
        return m2t.train(self.data, **TRAIN | given | options)

    def stop_early(self):
        """Returns the length of the run. On a busy machine, a short one may finish before it is stopped."""
        for steps in [STEPS, 4 * STEPS, 16 * STEPS]:
            run = self.train("run", steps, wait=False)
            metrics = Path("run/metrics.jsonl")
            while not (metrics.exists() and metrics.stat().st_size) and not run._ends_soon(None):
                time.sleep(0.01)
            run.stop()
            if len(run.metrics()["loss"]) < steps:
                return steps
            shutil.rmtree("run")
        raise AssertionError("the run could not be stopped")


def resumes(source, teacher, form, *events):
    script = Script(source, teacher, form)
    if "extension" in events:
        script.train("run", 3)
        shutil.copytree("run", "undisturbed")
        expected = outcome(script.train("undisturbed", 6, extend=True, init=None, distill=None))
        return expected == outcome(script.train("run", 6, extend=True, draw=1))

    steps = script.stop_early()
    shutil.copytree("run", "undisturbed")
    expected = outcome(script.train("undisturbed", steps))
    # That removes the temporary files of the earlier calls.
    gc.collect()

    folder = Path.cwd()
    if "source deleted" in events:
        shutil.rmtree("sources")
    if "data grown" in events:
        grow_data(form)
    if "folder moved" in events:
        os.chdir(folder.rename(f"{folder}-moved"))
    if "checkpoints lost" in events:
        shutil.rmtree("run/checkpoints")
    for event in (changes := set(events) & set(LABEL_EVENTS)):
        change_label(form, event)

    is_left_out = "source deleted" in events and source == "module"
    options = {"init": None, "distill": None} if is_left_out else {}
    run, said = caught(script.train, "run", steps, draw=int("run again" in events), **options)
    found = outcome(run)

    assert ("ignoring the masks or boxes" in said) == bool(changes), said
    assert (found[2] is not None) == (form in ANNOTATED), found
    return expected == found


def follow_advice(script, **options):
    """Returns the run that the advice of a refusal leads to."""
    try:
        script.train("run", **options)
    except m2t.InputError as error:
        without, keywords = re.search(r"repeat the call(?: without (.*), and)? with (.*)", str(error)).groups()
    else:
        raise AssertionError(f"{options} was not refused")

    advised = dict.fromkeys(without.split(" or ") if without else [])
    advised |= {word.arg: word.value.value for word in ast.parse(f"f({keywords})").body[0].value.keywords}
    return script.train(**options | advised)


def refusals_name_calls_that_keep_the_work():
    Path("advice").mkdir()
    os.chdir("advice")
    script = Script("module", "none", "folder")
    first = digest(script.train("run", 3))
    assert digest(follow_advice(script, steps=3, init=Adapted(published=1))) == first

    lower = follow_advice(script, steps=3, lr=1e-5)
    assert first.strip() in Path(lower, "imported.json").read_text()

    next(Path("one").glob("*/*")).unlink()
    fewer = follow_advice(script, steps=3)
    assert Path(fewer).name == "run-3" and first.strip() in Path(fewer, "imported.json").read_text()


def main(arguments):
    for place, values in enumerate([SOURCES, TEACHERS, DATA, EVENTS]):
        assert {case[place] for case in CASES} >= set(values)

    Path("published/folder").mkdir(parents=True)
    m2t.Run("run").export("published/encoder.pth")
    m2t.Run("run").export("published/folder/model.safetensors")

    several = ("module", "python", "masks", "run again", "data grown", "label half written", "folder moved")
    for number, case in enumerate(CASES if arguments == ["all"] else [several]):
        (TOP / str(number)).mkdir()
        with contextlib.chdir(TOP / str(number)):
            assert resumes(*case), case
    if not arguments:
        refusals_name_calls_that_keep_the_work()


main(sys.argv[1:])
