"""`train`: the command `m2t train` as a function."""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from . import _advice, _loss, _programs, _teacher
from ._errors import Error, InputError, Stopped
from ._process import TrainProcess
from ._programs import AnyPath
from ._run import Run, deadline_options

if TYPE_CHECKING:
    from torch import nn

_STOPPED = 4


def train(
    data: AnyPath | Sequence[AnyPath],
    *,
    val: AnyPath | Sequence[AnyPath] | None = None,
    annotations: AnyPath | Sequence[AnyPath] | None = None,
    ignore_classes: Sequence[int | str] = (),
    instance_masks: bool = False,
    skip_empty: bool = False,
    init: AnyPath | nn.Module | None = None,
    random_weights: bool = False,
    features: str | Callable[..., Any] | None = None,
    feature_map: str | Sequence[str] | None = None,
    mean: Sequence[float] | None = None,
    std: Sequence[float] | None = None,
    distill: AnyPath | Callable[..., Any] | None = None,
    preprocess: Callable[..., Any] | None = None,
    loss: AnyPath | Callable[..., Any] | None = None,
    targets: Literal["teacher", "student"] | None = None,
    output: AnyPath | None = None,
    experiment: AnyPath | None = None,
    epochs: int | None = None,
    time: str | datetime.timedelta | None = None,
    until: str | datetime.datetime | datetime.time | None = None,
    batch_size: int | None = None,
    lr: float | None = None,
    seed: int | None = None,
    devices: str | None = None,
    world: int | None = None,
    elastic: bool = False,
    extend: bool = False,
    tensorboard: bool | AnyPath = False,
    set: Mapping[str, Any] | None = None,
    arguments: Sequence[str] = (),
    progress: bool = True,
    wait: bool = True,
) -> Training:
    """Trains an encoder on the images in `data`, and returns the finished run.

    The keywords up to `tensorboard` are the options of `m2t train`; m2t chooses what is left out. `set` has recipe
    keys, such as `{"augment.hue": 0.05}`, and `arguments` any further words of the command. The same call continues a
    stopped run, and returns a finished one.

    `init` may also be a module, which stays as it is until `run.load_into(module)`. `m2t_backbone.save` explains
    `features`, `feature_map`, `mean` and `std`. With `random_weights`, m2t chooses a recipe for training from scratch.

    `distill` may also be a model of any library, with `preprocess`; see `save_features`.

    `loss` is the name of a method of `m2t.losses`, such as "dino", a PyTorch loss, or a file of `save_loss`. Its
    `target` comes from the momentum teacher, or with `targets="student"` from the student's own other view. A recipe
    with `loss = "infonce_student"` has the latter.

    The run's warnings are warnings of Python, but never become errors.
    Without `progress`, nothing else is shown. Without `wait`, the call
    returns as soon as the run has begun.

    An interrupt stops the run with a checkpoint, and is then raised again. A second one stops it at once. The run
    also stops with a checkpoint when Python exits.

    Raises InputError if options or data cannot be used, Stopped after `m2t stop`, and Error if the run fails.
    """
    options = _programs.options(
        output=output,
        experiment=experiment,
        epochs=epochs,
        batch_size=batch_size,
        lr=lr,
        seed=seed,
        devices=devices,
        world=world,
        elastic=elastic,
        extend=extend,
        tensorboard=tensorboard,
    )
    options += deadline_options(time, until)
    options += _programs.of_masks(annotations, ignore_classes, instance_masks=instance_masks, skip_empty=skip_empty)
    options += [] if val is None else [f"--val={path}" for path in _programs.paths(val)]
    words = [*options, *_programs.sets(set or {}), *arguments, "--", *_programs.paths(data)]
    if isinstance(distill, tuple) and preprocess is None:
        distill, preprocess = distill
    if not callable(distill) and (preprocess is not None or not isinstance(distill, str | os.PathLike | None)):
        raise InputError("distill takes a path or a model's name alone, or a model with preprocess")

    module = None if isinstance(init, str | os.PathLike) else init
    given = dict(features=features, feature_map=feature_map, mean=mean, std=std)
    of_module = {key: value for key, value in given.items() if value is not None}
    # An earlier run has its own features and origin, so the call that began it may be repeated with this `init`.
    if isinstance(init, str | os.PathLike) and "continue" in os.fspath(init).split("#")[1:]:
        of_module.pop("features", None)
        of_module.pop("feature_map", None)
        random_weights = False
    of_layers = [key for key in ("features", "feature_map") if key in of_module]
    if module is None and of_layers:
        raise InputError(f"{of_layers[0]} selects a layer of a module; give one as init, or leave {of_layers[0]} out")
    if module is None:
        words = [*_programs.sets({"augment": of_module}), *words]

    files = _TemporaryFiles()
    words = [*_target_options(loss, targets), *words]
    models: dict[str, Any] = {"init": init, "distill": distill}
    if module is not None:
        from . import _backbone

        backbone = models["init"] = files.folder() / _backbone.file_name(module)
    if random_weights and init is not None:
        models["init"] = f"{os.fspath(models['init'])}#random"
    if callable(distill):
        models["distill"] = files.folder() / _teacher.name_of(distill)
    command = [*_programs.options(**models), *words]

    if module is not None:
        of_module = _backbone.options_for_run(words, _output_of(command), is_random=random_weights) | of_module
        _backbone.save(module, backbone, words, of_module, is_random=random_weights)
    if callable(distill):
        folder = _output_of(command)
        if copy := _teacher.copy_in(folder, distill, preprocess, [f"--run={folder}", *words]):
            models["distill"].symlink_to(copy)
        else:
            _teacher.write(distill, preprocess, [f"--run={folder}", *words], models["distill"], progress=progress)

    if loss is not None:
        file = _saved_loss(loss, files.folder(), command) if callable(loss) else loss
        command = [*_programs.sets({"loss_function": file}), *command]

    process = TrainProcess(command, is_shown=progress)
    weakref.finalize(process, files.remove)
    run = Training(process, with_init=of_layers)
    return run.wait() if wait else run


def _target_options(loss: AnyPath | Callable[..., Any] | None, targets: str | None) -> list[str]:
    methods = {None: {}, "teacher": {"loss": "function"}, "student": {"loss": "function_student"}}
    if targets not in methods or (targets and loss is None):
        raise InputError('targets is "teacher" or "student", and needs a loss')
    return _programs.sets(methods[targets])


def _saved_loss(loss: Callable[..., Any], folder: Path, command: Sequence[str]) -> AnyPath:
    """Asks for the run's sizes only if the loss depends on them, because that lists the images."""
    if isinstance(loss, type) and loss.__module__.startswith("m2t.losses."):
        return _loss.name_of(loss)

    file = folder / f"{_loss.name_of(loss)}.loss"
    with contextlib.suppress(InputError):
        if b"\nrequire " not in _loss.save_loss(loss, file).read_bytes():
            return file

    stand_in = _programs.sets({"loss_function": _loss.stand_in(loss)})
    sizes = _programs.call(["train", "--print-sizes", *stand_in, *command]).splitlines()[-1]
    return _loss.save_loss(loss, file, **json.loads(sizes))


def _output_of(command: Sequence[str]) -> Path:
    return Path(_programs.call(["train", "--print-output", *command]).splitlines()[-1])


class _TemporaryFiles:
    """Holds the files that stand for a module, a teacher or a loss. The run keeps copies of them."""

    def __init__(self) -> None:
        self._removals: list[Callable[[], object]] = []

    def folder(self) -> Path:
        folder = tempfile.mkdtemp(prefix="m2t-")
        self._removals.append(weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True))
        return Path(folder)

    def remove(self) -> None:
        for removal in self._removals:
            removal()


class Training(Run):
    """A run that `train` has started. At the end of a `with` block it is waited for, or stopped after an exception."""

    def __init__(self, process: TrainProcess, *, with_init: Sequence[str] = ()) -> None:
        self._process = process
        self._with_init = with_init
        self._is_stop_wanted = False
        folder = os.getcwd()
        process.start()
        self._until(lambda: process.output is not None)
        if process.output is None:
            self._raise_if_failed()
            raise Error("m2t train named no output folder; give one in `output`")
        super().__init__(os.path.join(folder, process.output))

    def __enter__(self) -> Training:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.wait()
        else:
            self._halt(error)

    def wait(self) -> Training:
        """Shows the progress until the run has ended. Raises what `train` raises."""
        self._until(lambda: False)
        self._raise_if_failed()
        return self

    def stop(self) -> None:
        """Stops the run with a checkpoint, and waits for that."""
        self._halt()
        self._raise_if_failed()

    def _ends_soon(self, absence: object) -> bool:
        return self._until(lambda: True)

    def _until(self, is_done: Callable[[], bool]) -> bool:
        """Returns whether the program has ended."""
        try:
            while self._process.poll() is None:
                if is_done():
                    return False
        except BaseException as error:
            self._halt(error)
            raise
        return True

    def _halt(self, cause: BaseException | None = None) -> None:
        if not self._is_stop_wanted:
            self._is_stop_wanted = True
            self._process.stop(cause)
        while True:
            try:
                if self._process.poll() is not None:
                    return
            except KeyboardInterrupt as error:
                self._process.stop(error)

    def _raise_if_failed(self) -> None:
        code = self._process.poll()
        if not code or (code == _STOPPED and self._is_stop_wanted):
            return
        if code == _STOPPED:
            raise Stopped(f"the run in {self._process.output} was stopped; the same call continues it")
        error = _programs.error(code, self._process.log)
        raise type(error)(_advice.for_python(str(error), self._with_init))
