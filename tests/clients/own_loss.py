"""Trains with losses that are PyTorch functions: the published one, its terms, the run's own copy, and refusals."""

import re
from pathlib import Path

import m2t
import torch
from checks import shell
from torch.nn import functional

TRAIN = {"experiment": "tiny.toml", "devices": "cpu:1", "progress": False}
KEYS = {"steps": 3, "dtype": "float64", "run.measured_images": 0, "run.evaluate": "off"}


def published(prediction, target):
    cosine = (functional.normalize(prediction) * functional.normalize(target)).sum(1).mean()
    return {"constant": 2 + 0 * cosine, "cosine": -2 * cosine, "measure": torch.ones_like(cosine)}


def of_eight(projection, target):
    return (projection @ torch.eye(8) - target).square().mean()


class Centred(torch.nn.Module):
    """Fits only a run of its own sizes, because of its buffer, `len` and the loop."""

    def __init__(self):
        super().__init__()
        self.register_buffer("centre", torch.zeros(8))
        self.small, self.large = torch.nn.Linear(8, 8), torch.nn.Linear(8, 200)

    def forward(self, projections, targets, weight=1.0):
        distances = sum((view - targets[0] + self.centre).square().sum() / len(view) for view in projections)
        distances = distances + self.large(self.small(projections[0])).square().mean()
        self.centre = self.centre + 1
        return {"distance": weight * distances, "centre": self.centre.mean()}


def refusal(output, keys, **options):
    try:
        m2t.train("set", output=output, set=KEYS | keys, **TRAIN, **options)
    except m2t.InputError as error:
        return str(error)
    raise AssertionError(f"{output} has trained")


# An experiment file names the loss beside it.
Path("idea").mkdir()
file = m2t.save_loss(published, "idea/published.loss")
notes = file.with_name("notes.txt")
notes.write_text("mine")
try:
    m2t.save_loss(published, notes)
except FileExistsError:
    m2t.save_loss(published, file)
assert notes.read_text() == "mine"
Path("idea/idea.toml").write_text('loss_function = "published.loss"\n' + Path("tiny.toml").read_text())
options = TRAIN | {"experiment": "idea/idea.toml", "output": "longer"}
five = KEYS | {"views.small": 2, "views.cutout": 1}
m2t.train("set", set=five, **options)
assert "m2t-loss 1 published;" in shell("m2t recipe idea/idea.toml")

# The run continues without that file, and has the steps of the built-in loss.
file.unlink()
run = m2t.train("set", set=five | {"steps": 4}, extend=True, **options)
built_in, own = m2t.train("set", output="built-in", set=five, **TRAIN).metrics(), run.metrics()
for key in ("loss", "gradient_norm"):
    assert all(abs(a / b - 1) < 1e-9 for a, b in zip(built_in[key], own[key][:3], strict=True)), (built_in, own)
assert len(own["loss"]) == 4
for loss, measures in zip(own["loss"], own["measures"], strict=True):
    assert abs(measures["loss_constant"] + measures["loss_cosine"] - loss) < 1e-9, measures
    assert abs(measures["loss_constant"] - 6) < 1e-9 and abs(measures["loss_measure"] - 1) < 1e-9, measures
for metrics in (built_in, own):
    kinds = [metrics["measures"][-1][f"loss_{kind}_views"] for kind in ("large", "small", "cutout")]
    assert abs(sum(kinds) - metrics["loss"][-1]) < 1e-9 and len(set(kinds)) == 3, kinds

run.export("encoder.safetensors")
m2t.report(["built-in", "longer"], "report.html", pictures=False)
assert "m2t-loss 1 published;" in shell("m2t recipe longer")
pages = Path("report.html").read_text() + Path("encoder.md").read_text()
label = re.search("published@[0-9a-f]{16}", Path("encoder.md").read_text())[0]
assert label in Path("report.html").read_text() and "m2t-loss" not in pages, pages

assert "loss_function" in refusal("built-in", five | {"low_dim": 8}, loss=of_eight)
assert "no file missing.loss" in refusal("missing", {}, loss="missing.loss")
assert "not a file of m2t.save_loss" in refusal("other", {}, loss="tiny.toml")
m2t.save_loss(of_eight, "eight.loss", low_dim=8)
assert "it needs low_dim = 8" in refusal("wide", {"low_dim": 16}, loss="eight.loss")

# The run gives its sizes to the loss, also when the same call finds it again, with other random weights.
keys = KEYS | {"low_dim": 8, "views.small": 1, "loss_options": {"weight": 0.5}}
for _ in range(2):
    run = m2t.train("set", output="sized", loss=Centred(), targets="student", set=keys, **TRAIN)
    assert [measures["loss_centre"] for measures in run.metrics()["measures"]] == [1, 2, 3], run.metrics()

# A class of m2t.losses stands for its name.
keys = KEYS | {"steps": 1, "loss_options.n_prototypes": 32}
one, other = (m2t.train("set", output="dino", loss=loss, set=keys, **TRAIN) for loss in ("dino", m2t.losses.Dino))
assert one.metrics() == other.metrics() and one.metrics()["measures"][0]["loss_cross_entropy"] > 0
