"""Makes the wheel as `pip install git+URL` does, with a stand-in for cargo, and checks what is in it.

wheel_of_clone.py CLONE VERSION; works in the present folder.
"""

import email
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import hatchling

PROGRAMS = ["m2t", "m2t-coordinator", "m2t-trainer", "m2t-worker"]
CARGO = f"""#!/bin/sh
set -eu
# Beside another release of torch, the build asks `cargo xtask set-up` for its own.
[ "$1" != run ] || exit 0
test -d "$LIBTORCH/lib"
mkdir -p "$CARGO_TARGET_DIR/dist"
for word in "$@"; do
    case $word in --bin=*)
        cp {shutil.which("true")} "$CARGO_TARGET_DIR/dist/${{word#--bin=}}"
        patchelf --set-rpath "$LIBTORCH/lib" "$CARGO_TARGET_DIR/dist/${{word#--bin=}}"
    esac
done
"""


def build(clone: Path, path: list[object]) -> subprocess.CompletedProcess[str]:
    variables = {"PATH": os.pathsep.join(map(str, path)), "CARGO_TARGET_DIR": str(Path("target").absolute())}
    environment = {name: value for name, value in os.environ.items() if name != "LIBTORCH"} | variables
    code = f"import hatchling.build as b; b.build_wheel({os.getcwd()!r})"
    command = [sys.executable, "-B", "-c", code]
    return subprocess.run(command, cwd=clone, env=environment, stderr=subprocess.PIPE, text=True)


def main(clone: Path, version: str) -> None:
    stand_in = Path("bin").absolute()
    stand_in.mkdir()
    assert "needs Rust" in build(clone, [stand_in]).stderr
    (stand_in / "cargo").write_text(CARGO)
    (stand_in / "cargo").chmod(0o755)
    tools = [Path(hatchling.__file__).parents[1] / "bin", sysconfig.get_path("scripts")]
    done = build(clone, [stand_in, *tools, *os.get_exec_path()])
    assert done.returncode == 0, done.stderr

    wheel = zipfile.ZipFile(f"m2t-{version}-py3-none-linux_{platform.machine()}.whl")
    about = email.message_from_bytes(wheel.read(f"m2t-{version}.dist-info/METADATA"))
    [pinned] = [line for line in (clone / "deploy/requirements/torch.txt").read_text().split() if "==" in line]
    release = pinned.removeprefix("torch==").rpartition(".")[0]
    assert "torch>=2.9" in about.get_all("Requires-Dist")
    assert about["Summary"] and about.get_payload().startswith("# m2t")
    files = (file for file in (clone / "python/m2t").rglob("*") if file.is_file() and "__pycache__" not in file.parts)
    module = {str(file.relative_to(clone / "python")) for file in files}
    assert "m2t/losses/dino.py" in module
    assert {name for name in wheel.namelist() if name.startswith("m2t/")} == module
    data = f"m2t-{version}.data"
    for name in [*(f"{data}/scripts/{name}" for name in PROGRAMS), f"{data}/data/libexec/m2t/m2t-trainer"]:
        assert wheel.getinfo(name).external_attr >> 16 & 0o100, f"{name} is not executable"
        if wheel.read(name).startswith(b"\x7fELF"):
            patchelf = shutil.which("patchelf", path=os.pathsep.join(map(str, tools)))
            assert not subprocess.check_output([patchelf, "--print-rpath", wheel.extract(name)]).strip(), name
    launcher = wheel.read(f"{data}/scripts/m2t-trainer").decode()
    assert launcher.startswith("#!/bin/sh\n") and f"needed={release}\n" in launcher


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
