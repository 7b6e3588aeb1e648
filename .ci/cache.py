#!/usr/bin/env python3
"""Keeps downloads and third-party builds outside the clone, so that `.ci/run` in a fresh clone need not repeat them.

Usage, in the root of the clone:
    .ci/cache.py restore         fills the folders that the clone lacks, and prints the names of those that it could not
    .ci/cache.py save NAME...    stores these folders

The cache only saves time. Each folder is one tar file, named after its inputs and its checksum. A stale file is
therefore never found, and a damaged one never reaches the clone. Nothing that is built from this project's sources is
stored. Any failure is only a warning.
"""

import hashlib
import os
import re
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO

DEFAULT_SIZE_GB = 12
# The files that this script writes. It deletes no others.
OWN_FILE = re.compile(r"[a-z-]+-[0-9a-f]{32}-([0-9a-f]{8}\.tar|\d+\.partial)")
# What cargo appends to the name of each file and folder of a build unit.
UNIT_HASH = re.compile(r"-([0-9a-f]{16})(\.|$)")
BUILD_VARIABLE = re.compile(r"CARGO_(PROFILE|BUILD|ENCODED)_.*|LIBTORCH.*|RUSTFLAGS|CC|CXX|CFLAGS|CXXFLAGS")


@dataclass
class Entry:
    name: str
    folder: Path
    inputs: list[str]
    # Lists what is stored of the folder.
    members: Callable[[Path], list[str]] = os.listdir

    def key(self) -> str:
        inputs = [os.uname().machine, Path(__file__).read_text(), *self.inputs]
        return f"{self.name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:32]}"


class Cache:
    def __init__(self, folder: Path, max_bytes: float) -> None:
        self.folder = folder
        self.max_bytes = max_bytes

    def restore(self, entry: Entry) -> None:
        archive = next(self.folder.glob(f"{entry.key()}-*.tar"), None)
        if archive is None:
            return

        entry.folder.parent.mkdir(parents=True, exist_ok=True)
        drafts = tempfile.TemporaryDirectory(prefix=f"{entry.folder.name}.", dir=entry.folder.parent)
        with drafts, archive.open("rb", buffering=0) as file:
            if not archive.name.endswith(f"-{checksum(file)}.tar"):
                archive.unlink()
                raise OSError(f"{archive} was damaged")

            draft = Path(drafts.name) / entry.name
            draft.mkdir()
            file.seek(0)
            subprocess.run(["tar", "--extract", "--no-same-owner", "--file=-"], stdin=file, cwd=draft, check=True)
            draft.rename(entry.folder)

        report(f"restored {entry.folder}")
        os.utime(archive)

    def save(self, entry: Entry) -> None:
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        draft = self.folder / f"{entry.key()}-{os.getpid()}.partial"
        members = "\0".join(entry.members(entry.folder)).encode()
        # Cargo compares the times of files, and only this format keeps their nanoseconds.
        tar = ["tar", "--create", "--format=posix", "--file=-", "--null", "--files-from=-"]

        try:
            with draft.open("w+b", buffering=0) as file:
                subprocess.run(tar, input=members, stdout=file, cwd=entry.folder, check=True)
                draft.rename(self.folder / f"{entry.key()}-{checksum(file)}.tar")
        finally:
            draft.unlink(missing_ok=True)
            self.trim()
        report(f"saved {entry.folder}")

    def trim(self) -> None:
        """Keeps the most recently used files that fit."""
        files = [file for file in self.folder.iterdir() if OWN_FILE.fullmatch(file.name)]
        room = self.max_bytes
        for file in sorted(files, key=lambda file: file.stat().st_mtime, reverse=True):
            size = file.stat().st_size
            if size <= room:
                room -= size
            else:
                file.unlink()


def entries() -> list[Entry]:
    target = Path(os.environ.get("CARGO_TARGET_DIR") or "target")
    set_up = Path("deploy/xtask/src/set_up.rs").read_text() + Path("common/set-up/src/installer.rs").read_text()
    python = f"{sys.executable} {sys.version}"
    # MinIO and the indirect dependencies of the Python packages have no pinned version.
    month = time.strftime("%Y-%m")

    return [
        Entry("libtorch", Path(".libtorch"), [set_up, requirements("libtorch")]),
        Entry("python", Path(".python"), [set_up, requirements("tests"), requirements("lightly"), python, month]),
        Entry("crates", target / "release", inputs_of_crates(), third_party_builds),
        Entry("tools", target / "tools", [set_up, requirements("gate")]),
        Entry("lint-tools", target / "lint-tools", [set_up, requirements("lint"), python]),
        Entry("cuda-headers", target / "cuda-headers", [set_up, requirements("cuda-headers")]),
        Entry("minio", Path("target/minio"), [month]),
    ]


def requirements(name: str) -> str:
    text = Path(f"deploy/requirements/{name}.txt").read_text()
    return text + "".join(map(requirements, re.findall(r"^-r (.+)\.txt$", text, re.MULTILINE)))


def inputs_of_crates() -> list[str]:
    """Cargo checks restored builds again, but it would not notice another C compiler or other headers."""
    tools = subprocess.getoutput("rustc -vV; ${CC:-cc} --version; ${CXX:-c++} --version; getconf GNU_LIBC_VERSION")
    settings = [Path(name).read_text() for name in ["Cargo.toml", ".cargo/config.toml"]]
    variables = [f"{name}={value}" for name, value in sorted(os.environ.items()) if BUILD_VARIABLE.fullmatch(name)]
    return [tools, requirements("torch"), repr(third_party_packages()), *settings, *variables]


def third_party_packages() -> list[tuple[str, str]]:
    """Returns names and versions. The packages of the workspace have no source."""
    return re.findall(r'name = "(.+)"\nversion = "(.+)"\nsource = ', Path("Cargo.lock").read_text())


def third_party_builds(profile: Path) -> list[str]:
    packages = {name for name, _ in third_party_packages()}
    units = [name.rpartition("-") for name in os.listdir(profile / ".fingerprint")]
    hashes = {unit_hash for package, _, unit_hash in units if package in packages}

    members = []
    for folder in [".fingerprint", "build", "deps"]:
        for name in os.listdir(profile / folder):
            found = UNIT_HASH.search(name)
            if found and found[1] in hashes:
                members.append(f"{folder}/{name}")
    return members


def checksum(file: IO[bytes]) -> str:
    file.seek(0)
    crc = 0
    while block := file.read(1 << 20):
        crc = zlib.crc32(block, crc)
    return f"{crc:08x}"


def report(message: str) -> None:
    print(f"cache: {message}", file=sys.stderr)


def attempt(action: Callable[[Entry], None], entry: Entry) -> None:
    try:
        action(entry)
    except (OSError, subprocess.CalledProcessError) as error:
        report(f"warning: continuing without the cache for {entry.folder}: {error}")


def main(arguments: list[str]) -> int:
    size = os.environ.get("M2T_CI_CACHE_GB") or str(DEFAULT_SIZE_GB)
    if not re.fullmatch(r"\d+(\.\d+)?", size):
        report(f"M2T_CI_CACHE_GB is {size!r}; set it to a number of gigabytes, or to 0 for no cache")
        return 2

    usual = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "m2t-ci"
    cache = Cache(Path(os.environ.get("M2T_CI_CACHE") or usual), float(size) * 1e9)
    wanted = entries() if cache.max_bytes else []

    match arguments:
        case ["restore"]:
            for entry in wanted:
                if not entry.folder.exists():
                    attempt(cache.restore, entry)
            print(*(entry.name for entry in wanted if not entry.folder.exists()))
        case ["save", *names]:
            for entry in wanted:
                if entry.name in names and entry.folder.exists():
                    attempt(cache.save, entry)
        case _:
            print(__doc__, file=sys.stderr)
            return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
