"""What hatchling needs to make the wheel: the release of torch, and the programs.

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
from hatchling.metadata.plugin.interface import MetadataHookInterface

PROGRAMS = ["m2t", "m2t-coordinator", "m2t-trainer", "m2t-worker"]
FILES = "M2T_PACKAGE_FILES"


class Dependencies(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        # pip finds the torchvision that belongs to this torch.
        release, _, _ = torch_version(Path(self.root)).rpartition(".")
        metadata["dependencies"] = [f"torch=={release}.*", *self.config["dependencies"]]


class Programs(BuildHookInterface):
    def dependencies(self) -> list[str]:
        if FILES in os.environ:
            return []
        # Before pip fetches gigabytes.
        check_machine()
        return ["patchelf"] + ([] if "LIBTORCH" in os.environ else ["pip"])

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        # Removed when this process ends.
        self.scratch = tempfile.TemporaryDirectory(prefix="m2t-")
        files = Path(os.environ.get(FILES) or self.scratch.name)
        if FILES not in os.environ:
            root = Path(self.root)
            with tempfile.TemporaryDirectory(prefix="m2t-torch-") as downloads:
                programs = build(root, Path(downloads))
            run([root / "deploy/release/lay-out.sh", programs, files], os.environ.copy(), root)
        build_data["pure_python"] = False
        build_data["tag"] = "py3-none-" + sysconfig.get_platform().replace("-", "_")
        build_data["shared_scripts"] = {str(files / "bin" / name): name for name in PROGRAMS}
        build_data["shared_data"] = {str(files / "libexec"): "libexec"}
        build_data["sbom_files"] = [str(file) for file in sorted(files.glob("components/*.cdx.json"))]


def torch_version(root: Path) -> str:
    [version] = re.findall(r"^torch==(\S+)$", (root / "deploy/requirements/torch.txt").read_text(), re.MULTILINE)
    return version


def check_machine() -> None:
    if sys.platform != "linux" or platform.machine() not in ("x86_64", "aarch64"):
        sys.exit(f"m2t runs only on Linux for x86-64 or 64-bit ARM, and this is {sys.platform} on {platform.machine()}")
    if not shutil.which("cargo"):
        sys.exit("building m2t needs Rust, and there is no cargo in PATH; install it with rustup, or use a wheel")
    compiler = (os.environ.get("CXX") or "c++").split()[0]
    if not shutil.which(compiler):
        sys.exit(f"building m2t needs a C++ compiler, and there is no {compiler}; install g++, or name one in CXX")


def build(root: Path, downloads: Path) -> Path:
    """Returns the folder of the programs."""
    check_machine()
    target = root / os.environ.get("CARGO_TARGET_DIR", "target")
    # The download has another path in each build, for which cargo would compile the bindings again.
    link = target / "libtorch"
    torch = libtorch(root, downloads).resolve()
    target.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(torch)
    environment = os.environ | {"CARGO_TARGET_DIR": str(target), "LIBTORCH": str(link)}
    # With the whole workspace, cargo selects the same features as in every other build.
    cargo = ["cargo", "build", "--locked", "--profile=dist", "--workspace", *(f"--bin={name}" for name in PROGRAMS)]
    run([*cargo], environment, root)
    return target / "dist"


def libtorch(root: Path, downloads: Path) -> Path:
    if "LIBTORCH" in os.environ:
        return Path(os.environ["LIBTORCH"])
    torch = util.find_spec("torch")
    if torch is not None and torch.origin is not None:
        return Path(torch.origin).parent

    # As a requirement of the build, torch would bring 4 GB of CUDA libraries that the linker does not need.
    pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile", "--no-user", f"--target={downloads}"]
    if subprocess.run([*pip, "-r", "deploy/requirements/libtorch.txt"], cwd=root, check=False).returncode != 0:
        sys.exit("building m2t needs torch, and pip cannot download it; set PIP_INDEX_URL, or LIBTORCH to its folder")
    return downloads / "torch"


def run(command: list[str | Path], environment: dict[str, str], folder: Path) -> None:
    if subprocess.run(command, env=environment, cwd=folder, check=False).returncode != 0:
        sys.exit(f"{Path(command[0]).name} failed, for the reason above")
