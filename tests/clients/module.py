"""Uses the Python module as its users do, on one tiny run."""

import contextlib
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import m2t
import numpy
import torch
from checks import caught
from PIL import Image

PATIENCE = 300
TINY = {
    "experiment": "tiny.toml",
    "world": 1,
    "devices": "cpu:1",
    "arguments": ["--listen=127.0.0.1:0", "--set=run.heartbeat_timeout=30s"],
}
KEYS = {"augment": {"mean": numpy.array([0.1, 0.2, 0.3])}, "run.evaluate": "light", "run.checkpoint_every": 0}
# No test waits for the end of this one.
ENDLESS = TINY | {"output": "endless", "set": {"steps": 1_000_000}, "tensorboard": True, "progress": False}


@contextlib.contextmanager
def raises(kind: type[BaseException], words: str = "") -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert words in str(error) and "\n" not in str(error), error
    else:
        raise AssertionError(f"no {kind.__name__} with {words!r}")


def wait_for(is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not is_done():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def steps(run: str) -> list[int]:
    return m2t.Run(run).metrics().get("step", [])


def logged(folder: str) -> list[int]:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    if not os.path.isdir(folder):
        return []
    log = EventAccumulator(folder, {"scalars": 0}, purge_orphaned_data=False).Reload()
    return [event.step for event in log.Scalars("loss")] if "loss" in log.Tags()["scalars"] else []


def assert_stopped_with_checkpoint() -> None:
    assert m2t.Run("endless").status()["phase"] == "stopped"
    newest = max(Path("endless/checkpoints").glob("step-*[0-9]"))
    assert int(newest.name.removeprefix("step-")) == steps("endless")[-1]


def a_run_trains_and_tells_its_results() -> m2t.Run:
    with contextlib.redirect_stderr(io.StringIO()) as shown:
        run = m2t.train("set", output="a run", set=KEYS, tensorboard="logs", **TINY)
    assert "k-NN" in shown.getvalue(), shown.getvalue()
    assert run.path == Path("a run").absolute() and run.status()["phase"] == "finished"
    assert run.metrics()["step"] == [line["step"] for line in run.follow()] == logged("logs/a run") == [*range(1, 9)]
    assert {line["step"] for line in run.evaluations()} >= {0, 8}
    both = list(run.follow(evaluations=True))
    assert [line for line in both if "method" in line] == run.evaluations()
    order = [(line["step"], "method" in line) for line in both]
    assert order == sorted(order) and len(order) == 8 + len(run.evaluations())
    assert {line["step"] for line in run.follow(start=8, evaluations=True)} == {8}
    assert all(run.recipe[key] == value for key, value in KEYS.items() if isinstance(value, int))
    assert run.recipe["steps"] == 8 and "augment.hue" in run.recipe
    [row] = m2t.table([run])
    [accuracy] = (value for title, value in row.items() if title.endswith("k-NN"))
    assert (row["name"], row["seeds"]) == ("a run", 1) and None in row.values(), row
    assert any(abs(accuracy - 100 * line["top1"]) < 1e-3 for line in run.evaluations() if line["step"] == 8), row
    assert m2t.train("set", output="a run", set=KEYS, progress=False, **TINY).metrics() == run.metrics()
    return run


def errors_carry_the_programs_sentence(run: m2t.Run) -> None:
    with raises(m2t.InputError, "the data folder nowhere does not exist"):
        m2t.train("nowhere", progress=False, **TINY)
    with raises(m2t.InputError, "invalid value 'many' for '--epochs"):
        m2t.train("set", epochs="many", progress=False, **TINY)
    with raises(m2t.InputError, "was started with another recipe"):
        m2t.train("set", output=run, seed=99, set=KEYS, progress=False, **TINY)
    with raises(m2t.InputError, "set holds no checkpoint"):
        m2t.load_encoder("set")
    with raises(ValueError, "tiny.toml holds no encoder"):
        m2t.load_encoder("tiny.toml")
    with raises(m2t.InputError, "timm has no ResNet"):
        run.export("folder", format="timm")
    done = subprocess.run([sys.executable, "-m", "m2t", "audit", "nowhere"], capture_output=True, text=True)
    assert done.returncode == 2 and "nowhere" in done.stderr, done


def features_keep_the_order_of_the_images(run: m2t.Run) -> None:
    features, names = m2t.embed(run, "set/val", return_files=True)
    assert features.shape == (16, 64) and len(names) == 16
    rows = [9, 2, 9, 15]
    files = [Path("set/val", names[row]) for row in rows]
    close = {"rtol": 1e-4, "atol": 1e-4}
    numpy.testing.assert_allclose(m2t.embed(run, files), features[rows], **close)
    assert not numpy.allclose(m2t.embed(run, files, side="student"), features[rows], **close)

    shutil.copytree("set/val", "damaged")
    Path("damaged", names[0]).write_bytes(b"no image")
    (_, found), said = caught(m2t.embed, run, "damaged", return_files=True)
    assert found == names[1:] and names[0] in said, said
    with raises(m2t.InputError, f"damaged/{names[0]} cannot be decoded"), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        m2t.embed(run, [files[0], f"damaged/{names[0]}"])


def an_encoder_comes_with_its_preprocessing(run: m2t.Run) -> None:
    turned = Image.open("set/val/grass/00000.jpg").crop((0, 0, 40, 30))
    exif = Image.Exif()
    exif[274] = 6
    turned.putalpha(200)
    turned.save("turned.png", exif=exif)
    expected = m2t.embed(run, "turned.png", best=True)
    file = run.export("encoder.pth", best=True)
    assert numpy.array_equal(m2t.embed(run, Image.open("turned.png"), best=True), expected)
    for encoder in (run.encoder(best=True), m2t.load_encoder(file)):
        assert (encoder.preprocessing.pixels, encoder.preprocessing.mean) == (32, (0.1, 0.2, 0.3))
        for image in ("turned.png", Image.open("turned.png")):
            found = encoder(encoder.preprocessing(image)[None]).detach()
            numpy.testing.assert_allclose(found, expected, rtol=1e-3, atol=1e-3)
    if hasattr(torch.jit, "script"):  # torch 2.16 has none.
        torch.jit.script(encoder)
    torch.save(encoder.state_dict() | {"bn1.bias": encoder.bn1.bias * torch.nan}, "diverged.pth")
    with raises(m2t.Error, "bn1.bias is not finite"):
        m2t.load_encoder("diverged.pth")
    torch.save(encoder.state_dict(), "saved.pth")
    with raises(AttributeError, "preprocessing is not known"):
        print(m2t.load_encoder("saved.pth").preprocessing)


def an_interrupt_stops_the_run_with_a_checkpoint() -> None:
    shown, seen = io.StringIO(), threading.Event()

    def interrupt() -> None:
        try:
            wait_for(lambda: logged("endless/tensorboard") and "/1000000 [" in shown.getvalue())
            seen.set()
        finally:
            # As a terminal does: to the whole group.
            os.killpg(0, signal.SIGINT)

    os.setpgid(0, 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=interrupt, daemon=True).start()
    with raises(KeyboardInterrupt), contextlib.redirect_stderr(shown):
        m2t.train("set", **ENDLESS | {"progress": True})
    assert seen.is_set(), f"no log for TensorBoard or no progress bar while the run trained: {shown.getvalue()}"
    assert_stopped_with_checkpoint()


def only_a_second_keyboard_interrupt_is_a_second_interrupt() -> None:
    run, sent = m2t.train("set", wait=False, **ENDLESS), []
    child = run._process._child
    send = child.send_signal
    child.send_signal = lambda number: (sent.append(number), send(number))
    with raises(SystemExit), run:
        sys.exit(255)
    assert sent == [signal.SIGTERM], "a person's first Ctrl-C would have been the second SIGINT"


def a_continued_run_is_followed_live() -> None:
    before = steps("endless")[-1]
    run, followed = m2t.train("set", wait=False, **ENDLESS), []
    for line in run.follow():
        followed.append(line["step"])
        if line["step"] == before + 1:
            assert run.status()["progress"]["total_steps"] == 1_000_000
            run.pause()
            wait_for(lambda: run.status()["phase"] == "paused")
            run.resume()
            run.deadline("2000h")
            run.deadline(remove=True)
            assert "endless" in run.report().read_text()
            run.stop()
    assert followed == steps("endless") == logged("endless/tensorboard") and len(followed) > before
    assert_stopped_with_checkpoint()


def following_begins_at_a_step_and_waits_for_a_run_that_is_away() -> None:
    run, before = m2t.Run("endless"), steps("endless")[-1]
    assert [line["step"] for line in run.follow(start=before)] == [before]

    # The run is stopped, then has no coordinator, and then finishes.
    finished = {"phase": "finished"}
    statuses = mock.Mock(side_effect=[{"phase": "stopped"}, m2t.Error("away"), finished, finished])
    with mock.patch.object(run, "status", statuses), mock.patch("time.sleep"):
        assert not list(run.follow(start=before + 1, wait=PATIENCE))
        assert statuses.call_count == 4
        statuses.side_effect = m2t.Error("away")
        for wait in (0, 0.01):
            with raises(m2t.Error, "away"):
                list(run.follow(wait=wait))


def a_run_does_not_outlive_python() -> None:
    before = steps("endless")[-1]
    script = f"""if True:
        import m2t, os, sys
        run = m2t.train("set", wait=False, **{ENDLESS!r})
        next(line for line in run.follow() if line["step"] > {before})
        assert "torch" not in sys.modules
        os.kill(os.getpid(), 9)"""
    assert subprocess.run([sys.executable, "-c", script]).returncode == -9
    wait_for(lambda: "stopped" in Path("endless/coordinator.json").read_text())
    assert_stopped_with_checkpoint()
    assert json.loads(Path("endless/ledger.json").read_text())["libtorch"]


if __name__ == "__main__":
    finished = a_run_trains_and_tells_its_results()
    errors_carry_the_programs_sentence(finished)
    features_keep_the_order_of_the_images(finished)
    an_encoder_comes_with_its_preprocessing(finished)
    an_interrupt_stops_the_run_with_a_checkpoint()
    a_continued_run_is_followed_live()
    following_begins_at_a_step_and_waits_for_a_run_that_is_away()
    only_a_second_keyboard_interrupt_is_a_second_interrupt()
    a_run_does_not_outlive_python()
