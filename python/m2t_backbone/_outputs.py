"""Decides whether an output may replace a file: only if m2t wrote it as the same kind, and nobody has changed it.

The programs have this rule in common/system/src/outputs.rs, but this package works without them. Both read each
other's kinds. They never write the same kind, so their digests need not agree.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

_ATTRIBUTE = "user.m2t.output"


def check(to: Path, kind: str) -> None:
    """Raises FileExistsError unless `to` may be replaced. `kind` is such as "a backbone file"."""
    if to.is_symlink() or (to.exists() and not to.is_file()):
        objection = "is not a regular file"
    elif not to.exists() or to.stat().st_size == 0:
        return
    elif not (stored := _stored_mark(to)):
        objection = f"exists and is not {kind} that m2t wrote there"
    elif (other := stored.partition(" ")[2]) != kind:
        objection = f"is {other} and not {kind}"
    elif stored != _mark(to, kind):
        objection = "was edited after m2t wrote it"
    else:
        return
    raise FileExistsError(f"{to} {objection}, so it is not replaced; give another name, or delete it")


def replace(draft: Path, to: Path, kind: str) -> None:
    """Marks `draft`, and renames it. Checks again, because the work may have taken hours."""
    mark = _mark(draft, kind)
    check(to, kind)
    try:
        os.setxattr(draft, _ATTRIBUTE, mark.encode())
    except (OSError, AttributeError):  # Only Linux has the function.
        _beside(to).write_text(mark)
    draft.replace(to)


def _stored_mark(file: Path) -> str:
    try:
        return os.getxattr(file, _ATTRIBUTE).decode(errors="replace")
    except (OSError, AttributeError):
        return _beside(file).read_text(errors="replace") if _beside(file).is_file() else ""


def _mark(file: Path, kind: str) -> str:
    digest = hashlib.sha256()
    with file.open("rb") as content:
        while block := content.read(1 << 20):
            digest.update(block)
    return f"{digest.hexdigest()} {kind}"


def _beside(file: Path) -> Path:
    return file.with_name(f".m2t-output-{hashlib.sha256(os.fsencode(file.name)).hexdigest()[:16]}")
