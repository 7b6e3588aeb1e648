"""Reads the metadata of safetensors and .pth files without torch."""

import json
import struct
import zipfile
from pathlib import Path

from ._errors import InputError


def weights_file(source: Path) -> Path | None:
    """Returns the file with the tensors of an export; None if `source` is a run, a checkpoint or another folder."""
    if not source.is_dir():
        return source
    is_run = (source / "checkpoints").is_dir() or (source / "manifest.json").is_file()
    weights = source / "model.safetensors"
    return weights if weights.is_file() and not is_run else None


def is_safetensors(file: Path) -> bool:
    """Goes by the content, because `--format` allows any name."""
    with file.open("rb") as opened:
        return opened.read(9)[8:] == b"{"


def read(file: Path) -> dict[str, str]:
    """Returns texts by key; none if another program wrote the file."""
    about: dict[str, str] = {}
    try:
        if is_safetensors(file):
            with file.open("rb") as opened:
                (length,) = struct.unpack("<Q", opened.read(8))
                about = json.loads(opened.read(min(length, file.stat().st_size))).get("__metadata__") or {}
        elif zipfile.is_zipfile(file):
            with zipfile.ZipFile(file) as archive:
                if "archive/m2t.json" in archive.namelist():
                    about = json.loads(archive.read("archive/m2t.json"))
    except (ValueError, zipfile.BadZipFile) as error:
        raise InputError(f"{file} is damaged ({error}); export it again") from error
    return about
