"""Crosses the states of an encoder with everything that opens one. The Python calls run the commands of their names."""

import contextlib
import json
import shutil
import subprocess
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import m2t
import m2t_backbone
import numpy
import torch

HERE = "-d cpu:1 --listen 127.0.0.1:0 --set run.heartbeat_timeout=30s"
# An epoch is one step, and the first one has no learning rate.
TINY = f"-f tiny.toml --data set/train {HERE} --world 1 -b 48 --set channels=4 --set pixels=16 --set warmup_epochs=1"
WORDS = {
    "healthy": "",
    "untrained": "the encoder is untrained",
    "collapsed": "the encoder has collapsed",
    "diverged": "the encoder has diverged",
    "below_start": "the encoder is worse than at the start",
}
# Each use that starts a trainer meets one state. The others meet all.
WITH_TRAINER = {
    "healthy": [],
    "untrained": ["knn"],
    "collapsed": ["export --labels", "load_classifier", "eval", "export of the evaluation"],
    "diverged": ["predict", "--init", "embed of the file"],
    "below_start": ["probe", "choose", "--distill", "import", "embed of the import"],
}


def command(line: str) -> None:
    """Turns the warnings of m2t into those of Python, and its failure into an exception."""
    done = subprocess.run(["m2t", *line.split()], capture_output=True, text=True, timeout=300, check=False)
    for said in (done.stderr + done.stdout).splitlines():
        if said.startswith("warning") or " WARN " in said:
            warnings.warn(said, stacklevel=1)
    if done.returncode != 0:
        raise m2t.Error(done.stderr)


def warnings_of(call: Callable[[], object], *, fails: bool = False) -> list[str]:
    """Returns the warnings about the encoder, and the error if the call must fail."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            call()
        except m2t.Error as error:
            assert fails, error
            warnings.warn(str(error), stacklevel=1)
        else:
            assert not fails
    return [str(each.message) for each in caught if "the encoder " in str(each.message)]


def rewrite(file: str, change: Callable[[dict[str, Any]], None]) -> None:
    lines = [json.loads(line) for line in Path(file).read_text().splitlines()]
    for line in lines:
        change(line)
    Path(file).write_text("".join(json.dumps(line) + "\n" for line in lines))


def collapse(line: dict[str, Any]) -> None:
    if line["step"] == 2:
        line["measures"] = {"feature_spread": 0.001, "effective_rank": 1.1}


def lose_accuracy(line: dict[str, Any]) -> None:
    n_correct = [500, 700, 300][line["step"]]
    line.update(n_images=1000, n_correct=n_correct, top1=n_correct / 1000, outcomes=None)


def make_runs() -> None:
    """The last checkpoint of each run has the state of its name. That of step 1 is healthy."""
    command(f"train {TINY} --set steps=2 --set run.evaluate=light -o healthy")
    diverging = "--lr 1e6 --set weight_decay=0.5 --set run.on_not_finite=stop"
    with contextlib.suppress(m2t.Error):
        command(f"train {TINY} --set steps=4 {diverging} -o diverged")
    shutil.copytree("healthy", "collapsed")
    rewrite("collapsed/metrics.jsonl", collapse)
    Path("collapsed/evaluations.jsonl").unlink()
    shutil.copytree("healthy", "below_start")
    rewrite("below_start/evaluations.jsonl", lose_accuracy)
    command("export healthy --to initial.safetensors")
    command("import initial.safetensors#random --to untrained")


def a_few_lost_images_refuse_nothing() -> None:
    def lose_six(line):
        n_correct = 2 if line["step"] == 2 else 8
        line.update(n_images=8, n_correct=n_correct, top1=n_correct / 8, outcomes=None)

    shutil.copytree("healthy", "unlucky")
    rewrite("unlucky/evaluations.jsonl", lose_six)
    command("export unlucky --to unlucky.pth")
    assert Path("unlucky.pth").exists()


def every_use_reports_the_state(state: str) -> None:
    run, file, labels = m2t.Run(state), f"{state}.pth", "set/train"
    # Such a run is refused as a result, but its checkpoint can be named.
    has_failed = state not in ("healthy", "untrained")
    result = m2t.Run(max(Path(state, "checkpoints").glob("step-*"))) if has_failed else run
    module = m2t.load_encoder("initial.safetensors")
    once = f"{TINY} --set steps=1 --set run.measured_images=0 --set low_dim=32 --set run.on_not_finite=stop"
    linear = f"--data set/train {HERE} --world 1 -b 48 --epochs 1"
    with_trainer = {
        "knn": lambda: command(f"knn {state} --data set/train"),
        "probe": lambda: m2t.probe(run, "set/train"),
        "predict": lambda: m2t.predict(result, "set/val", labels=labels),
        "choose": lambda: m2t.choose(result, "set/val", f"{state}.csv", count=2),
        "export --labels": lambda: result.export("classifier.pth", labels=labels),
        "load_classifier": lambda: m2t.load_classifier("classifier.pth"),
        "eval": lambda: command(f"eval {result.path} {linear} -o linear"),
        "export of the evaluation": lambda: m2t.Run("linear").export("linear.onnx"),
        "--init": lambda: command(f"train {once} --init {result.path} -o init"),
        "--distill": lambda: command(f"train {once} --distill {result.path} -o distill"),
        "embed of the file": lambda: m2t.embed(file, "set/val"),
        "import": lambda: command(f"import {result.path} --to imported"),
        "embed of the import": lambda: m2t.embed("imported", "set/val"),
    }
    uses = {
        "export": lambda: result.export(file),
        "encoder": result.encoder,
        "load_into": lambda: result.load_into(module),
        "load_encoder of the file": lambda: m2t.load_encoder(file),
        "load_weights of the file": lambda: m2t.load_weights(module, file),
        **{name: with_trainer[name] for name in WITH_TRAINER[state]},
    }

    for name, use in uses.items():
        # A diverged encoder has no features to learn from.
        is_refused = (state == "diverged" and name in with_trainer) or name == "embed of the import"
        said = warnings_of(use, fails=is_refused)
        if state == "healthy":
            assert not said, (name, said)
            continue
        assert said and WORDS[state] in said[0], (state, name, said)
        # An imported run has no other checkpoint.
        is_alone = state == "untrained" or name == "embed of the import"
        assert is_alone or "healthy checkpoint of step 1" in said[0], (state, name, said)
        assert state == "diverged" or len(said) == 1, (state, name, said)

    card = Path(f"{state}.md").read_text()
    assert ("**Warning:**" in card) == (state != "healthy") and WORDS[state] in card, card


def a_run_that_has_failed_is_no_result(state: str) -> None:
    run, module = m2t.Run(state), m2t.load_encoder("initial.safetensors")
    for use in [
        lambda: run.export("last.pth"),
        lambda: run.load_into(module),
        *([lambda: m2t.predict(run, "set/val", labels="set/train")] if state == "collapsed" else []),
        lambda: command(f"train {TINY} --set steps=1 --init {state} -o refused"),
        lambda: command(f"train {TINY} --set steps=1 --distill {state} -o refused"),
    ]:
        [said] = warnings_of(use, fails=True)
        assert WORDS[state] in said and f"{state}/checkpoints/step-000000001" in said, said


def a_run_that_saved_no_step_is_no_result() -> None:
    shutil.copytree("untrained", "killed")
    Path("killed/metrics.jsonl").touch()
    [said] = warnings_of(lambda: m2t.Run("killed").export("killed.pth"), fails=True)
    assert WORDS["untrained"] in said and "killed/checkpoints/step-000000000" in said, said


def the_recommended_checkpoint_is_healthy() -> None:
    [said] = warnings_of(lambda: m2t.Run(max(Path("diverged/checkpoints").glob("step-*"))).export("last.pth"))
    better = said.rpartition(", ")[2]
    assert not warnings_of(lambda: m2t.load_encoder(better))


def a_checkpoint_without_its_run_is_checked_too() -> None:
    shutil.copytree(max(Path("diverged/checkpoints").glob("step-*")), "copied")
    assert WORDS["diverged"] in warnings_of(lambda: command("export copied --to copied.pth"))[0]


def python_replaces_only_its_own_files() -> None:
    module = torch.nn.Sequential(torch.nn.Conv2d(3, 4, 8, 8), torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten())
    writers: dict[str, Callable[[Path], object]] = {
        "own.safetensors": lambda to: m2t_backbone.save(module, to, pixels=16),
        "own.npz": lambda to: m2t.save_features(lambda all: numpy.ones((len(all), 4)), "set/val", to, progress=False),
    }
    for name, write in writers.items():
        edited, foreign, other_kind = Path(name), Path(f"foreign-{name}"), Path(f"export-{name}")
        write(edited)
        write(edited)
        foreign.write_bytes(edited.read_bytes())
        edited.write_bytes(edited.read_bytes() + b" ")
        m2t.Run("healthy").export(other_kind, format="safetensors")

        for file, words in [(edited, "was edited"), (foreign, "exists and is not"), (other_kind, "an exported model")]:
            before = file.read_bytes()
            try:
                write(file)
            except FileExistsError as error:
                assert words in str(error) and file.read_bytes() == before, error
            else:
                raise AssertionError(f"{file} was replaced")


def step_0_is_measured_with_statistics_of_the_images() -> None:
    initial = m2t.read_metrics("healthy")["initial_measures"][0]
    assert initial["effective_rank"] > 1.5 * initial["uncalibrated_rank"], initial


if __name__ == "__main__":
    with warnings.catch_warnings(record=True):
        make_runs()
    for each in WORDS:
        every_use_reports_the_state(each)
    for each in ("collapsed", "diverged", "below_start"):
        a_run_that_has_failed_is_no_result(each)
    a_few_lost_images_refuse_nothing()
    a_run_that_saved_no_step_is_no_result()
    the_recommended_checkpoint_is_healthy()
    a_checkpoint_without_its_run_is_checked_too()
    python_replaces_only_its_own_files()
    step_0_is_measured_with_statistics_of_the_images()
