"""Finds and calls the program m2t, and turns what it says into warnings and exceptions."""

import functools
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import metadata, util
from pathlib import Path
from typing import Any, NamedTuple

from . import _errors

AnyPath = str | os.PathLike[str]

# Outside their log, the programs write a warning as a line or as a row of a table.
_WARNING = re.compile(r"warning(?::| ) +(.+)")
# The commands that start the trainer.
_WITH_LIBTORCH = ("choose", "export", "predict", "probe", "train")


class Line(NamedTuple):
    """A line of a program's log."""

    level: str
    """That of the log, such as `warn`; empty for plain text."""
    text: str
    kind: str = ""
    """That of the event, if it is one."""

    @classmethod
    def parse(cls, line: str) -> "Line":
        try:
            fields = json.loads(line)
            return cls(fields["level"], fields["message"], fields.get("kind", ""))
        except (ValueError, TypeError, KeyError):
            return cls("", line.rstrip("\n"))

    @property
    def warning(self) -> str | None:
        """The sentence, if the line is a warning in any of the forms that the programs print."""
        if self.level:
            return self.text if self.level == "warn" else None
        found = _WARNING.match(self.text)
        return found[1] if found else None


def program() -> str:
    """Returns the path of m2t: that of this package, which need not be in PATH, or else the one in PATH."""
    package = Path(__file__).parent
    installed = metadata.distributions(name="m2t", path=[str(package.parent)])
    files = [file for one in installed for file in one.files or [] if file.parts[-2:] == ("bin", "m2t")]
    folders = [str(Path(file.locate()).resolve().parent) for file in files]
    folders += [sysconfig.get_path("scripts"), *os.get_exec_path()]
    found = shutil.which("m2t", path=os.pathsep.join(folders))
    if found is None:
        raise _errors.Error(f"the program m2t is neither installed with {package} nor in PATH; install m2t with pip")
    return found


def environment() -> dict[str, str]:
    """Returns the variables for a program. They name this Python's torch, which may lie outside its environment."""
    torch = util.find_spec("torch")
    fallback = {"LIBTORCH": str(Path(torch.origin).parent)} if torch and torch.origin else {}
    return fallback | dict(os.environ)


@functools.cache
def set_up() -> None:
    """Downloads libtorch if the trainer has none. The progress goes through `sys.stderr`, which a notebook shows."""
    lines = []
    with subprocess.Popen(
        [program(), "set-up", "--if-needed"],
        env=environment(),
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="replace",
    ) as child:
        for text in child.stderr or ():
            lines.append(Line.parse(text))
            if not text.startswith("m2t: "):
                print(lines[-1].text, file=sys.stderr, flush=True)

    if child.returncode != 0:
        raise error(child.returncode, lines)


def options(**values: object) -> list[str]:
    """Returns `--batch-size=8` for `batch_size=8`. True is a flag; False and None are left out."""
    given = {name.replace("_", "-"): value for name, value in values.items() if value is not None}
    words = []
    for name, value in given.items():
        if value is True:
            words.append(f"--{name}")
        elif value is not False:
            words.append(f"--{name}={os.fspath(value) if isinstance(value, os.PathLike) else value}")
    return words


def paths(data: AnyPath | Sequence[AnyPath]) -> list[str]:
    """Returns the words for one path of images, or for several."""
    given = [data] if isinstance(data, str | os.PathLike) else data
    try:
        words = [os.fspath(path) for path in given]
    except (TypeError, NotImplementedError):
        cure = "give a folder, archives or a list file, because m2t reads the images itself"
        raise _errors.InputError(f"this {type(data).__name__} is no path or list of paths; {cure}") from None

    if not words:
        raise _errors.InputError("data is an empty list; name a folder with images")
    return words


def of_masks(
    places: AnyPath | Sequence[AnyPath] | None, ignore_classes: int | str | Sequence[int | str] = (), **flags: bool
) -> list[str]:
    """Returns the options that say what the masks or boxes are."""
    ignored = [ignore_classes] if isinstance(ignore_classes, int | str) else ignore_classes
    words = [f"--annotations={path}" for path in paths(places)] if places else []
    return [*words, *(f"--ignore-class={name}" for name in ignored), *options(**flags)]


def sets(keys: Mapping[str, Any]) -> list[str]:
    """Returns an option `--set` for each recipe key. JSON's numbers, texts and lists are TOML's."""
    words = []
    for key, value in keys.items():
        if isinstance(value, Mapping):
            words += sets({f"{key}.{inner}": one for inner, one in value.items()})
        else:
            words.append(f"--set={key}={json.dumps(value, ensure_ascii=False, default=_plain)}")
    return words


def call(arguments: Sequence[str], reword: Callable[[str], str] = str, /, **variables: str) -> str:
    """Runs m2t to its end, and returns its standard output. Its warnings become those of Python, after `reword`.

    A warning that `reword` leaves empty is dropped.
    """
    if arguments[0] in _WITH_LIBTORCH:
        set_up()

    done = subprocess.run(
        [program(), *arguments],
        env=environment() | {"M2T_LOG": "json"} | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    lines = [Line.parse(line) for line in done.stderr.split("\n")]
    # A warning often explains the error, and must not take its place.
    warn_of([*lines, *(Line("", text) for text in done.stdout.split("\n"))], reword, may_raise=done.returncode == 0)
    if done.returncode != 0:
        raise error(done.returncode, lines)
    return done.stdout


def warn_of(lines: Iterable[Line], reword: Callable[[str], str] = str, *, may_raise: bool = True) -> None:
    """Issues the warnings among the lines."""
    for line in lines:
        if sentence := line.warning and reword(line.warning):
            warn(sentence, may_raise=may_raise)


def warn(sentence: str, *, may_raise: bool = True) -> None:
    """Issues a warning at the line that called this package. Without `may_raise`, not even `-W error` raises it."""
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        frame, level = frame.f_back, level + 1
    try:
        warnings.warn(sentence, stacklevel=level)
    except UserWarning as warning:
        if may_raise:
            raise
        warnings.showwarning(warning, UserWarning, frame.f_code.co_filename, frame.f_lineno)


def error(code: int, lines: Iterable[Line]) -> _errors.Error:
    """Returns the exception for a program that ended with this exit code after these lines."""
    said = [line for line in lines if line.text.strip()]
    failures = [line for line in said if line.kind == "run_failed"]
    # `error: ` is how a wrong option is refused.
    causes = [line for line in said if line.level == "error" or line.text.startswith("error: ")]
    own = [line for line in said if line.text.startswith(("m2t: ", "m2t-trainer: "))]
    if code < 0 or not said:
        return _errors.Error(f"m2t was killed by signal {-code}" if code < 0 else f"m2t exited with code {code}")
    sentence = (failures or causes or own or said)[-1].text
    for prefix in ("m2t: ", "m2t-trainer: ", "error: "):
        sentence = sentence.removeprefix(prefix)
    return _errors.of_exit_code(code, sentence)


def _plain(value: Any) -> Any:
    """Converts paths, and the numbers and arrays of numpy and torch."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if hasattr(value, "tolist"):
        return value.tolist()
    raise _errors.InputError(f"{value!r} is no value of a recipe key; give a number, a text, a bool or a list")
