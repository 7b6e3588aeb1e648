"""What hatchling needs to make the wheel: the programs.

cargo builds the programs, unless M2T_PACKAGE_FILES names a folder that `lay-out.sh` has filled.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from importlib import util
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PROGRAMS = ["m2t", "m2t-coordinator", "m2t-trainer", "m2t-worker"]
FILES = "M2T_PACKAGE_FILES"


class Programs(BuildHookInterface):
    def dependencies(self) -> list[str]:
        if FILES in os.environ:
            return []
        # Before pip fetches gigabytes.
        check_machine()
        return ["patchelf", "pip"]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        # Removed when this process ends.
        self.scratch = tempfile.TemporaryDirectory(prefix="m2t-")
        files = Path(os.environ.get(FILES) or self.scratch.name)
        if FILES not in os.environ:
            root = Path(self.root)
            run([root / "deploy/release/lay-out.sh", build(root), files], os.environ.copy(), root)
        build_data["pure_python"] = False
        build_data["tag"] = "py3-none-" + sysconfig.get_platform().replace("-", "_")
        build_data["shared_scripts"] = {str(files / "bin" / name): name for name in PROGRAMS}
        build_data["shared_data"] = {str(files / "libexec"): "libexec"}
        build_data["sbom_files"] = [str(file) for file in sorted(files.glob("components/*.cdx.json"))]


def is_needed_release(root: Path, torch: Path) -> bool:
    [release] = re.findall(r"^torch==(\d+\.\d+\.)", (root / "deploy/requirements/torch.txt").read_text(), re.MULTILINE)
    files = [file for file in (torch / "version.py", torch / "build-version") if file.is_file()]
    return any(re.search(rf"(^|['\"]){re.escape(release)}", file.read_text()) for file in files)


def check_machine() -> None:
    if sys.platform != "linux" or platform.machine() not in ("x86_64", "aarch64"):
        sys.exit(f"m2t runs only on Linux for x86-64 or 64-bit ARM, and this is {sys.platform} on {platform.machine()}")
    if not shutil.which("cargo"):
        sys.exit("building m2t needs Rust, and there is no cargo in PATH; install it with rustup, or use a wheel")
    compiler = (os.environ.get("CXX") or "c++").split()[0]
    if not shutil.which(compiler):
        sys.exit(f"building m2t needs a C++ compiler, and there is no {compiler}; install g++, or name one in CXX")


def build(root: Path) -> Path:
    """Returns the folder of the programs."""
    check_machine()
    target = root / os.environ.get("CARGO_TARGET_DIR", "target")
    environment = os.environ | {"CARGO_TARGET_DIR": str(target)}
    # With it, the bindings would take the user's torch, whatever its release.
    environment.pop("LIBTORCH_USE_PYTORCH", None)
    # The clone may have another path in each build, for which cargo would compile the bindings again.
    link = target / "libtorch"
    torch = libtorch(root, environment).resolve()
    target.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(torch)
    # With the whole workspace, cargo selects the same features as in every other build.
    cargo = ["cargo", "build", "--locked", "--profile=dist", "--workspace", *(f"--bin={name}" for name in PROGRAMS)]
    run([*cargo], environment | {"LIBTORCH": str(link)}, root)
    return target / "dist"


def libtorch(root: Path, environment: dict[str, str]) -> Path:
    """Returns the folder of a torch that the programs can be built with. The user's own may be of another release."""
    installed = util.find_spec("torch")
    own = [Path(environment["LIBTORCH"])] if "LIBTORCH" in environment else []
    own += [Path(installed.origin).parent] if installed and installed.origin else []
    for torch in own:
        if is_needed_release(root, torch):
            return torch

    # As a requirement of the build, torch would bring 4 GB of CUDA libraries that the linker does not need.
    clean = {name: value for name, value in environment.items() if not name.startswith("LIBTORCH")}
    clean["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    run(["cargo", "run", "--locked", "--profile=dist", "--bin=xtask", "--", "set-up"], clean, root)
    return root / ".libtorch/torch"


def run(command: list[str | Path], environment: dict[str, str], folder: Path) -> None:
    if subprocess.run(command, env=environment, cwd=folder, check=False).returncode != 0:
        sys.exit(f"{Path(command[0]).name} failed, for the reason above")
