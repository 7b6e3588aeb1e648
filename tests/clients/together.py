"""Runs several scripts in turn, each in a fork of this process, so that they import their large libraries only once.

    together.py MODULE... -- FOLDER SCRIPT [ARGUMENT...] -- FOLDER SCRIPT [ARGUMENT...] ...

Each script works in its folder, and can import the clone's `m2t` and the modules beside this file. Bash runs a script
that ends with `.sh`. All scripts run, even if one fails.
"""

import gc
import importlib
import itertools
import os
import runpy
import sys
from pathlib import Path

PACKAGES = str(Path(__file__).resolve().parents[2] / "python")


def become(folder, script, *arguments):
    os.makedirs(folder, exist_ok=True)
    os.chdir(folder)
    if script.endswith(".sh"):
        os.execvp("bash", ["bash", "-euo", "pipefail", script, *arguments])

    sys.path[:0] = [PACKAGES, str(Path(script).absolute().parent)]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [PACKAGES, os.environ.get("PYTHONPATH")]))
    sys.argv = [script, *arguments]
    runpy.run_path(script, run_name="__main__")
    sys.exit()


def main(modules, *jobs):
    for module in modules:
        importlib.import_module(module)
    # Otherwise each fork would copy the libraries' objects while it collects its garbage.
    gc.freeze()

    failed = []
    for folder, script, *arguments in jobs:
        if (child := os.fork()) == 0:
            become(folder, script, *arguments)
        _, status, used = os.wait4(child, 0)
        name = Path(script).name
        print(f"{name} {'FAILED' if status else 'passed'} after {used.ru_utime + used.ru_stime:.1f} CPU seconds")
        if status:
            failed.append(name)
    sys.exit(f"these scripts failed: {', '.join(failed)}" if failed else 0)


main(*(list(words) for is_dashes, words in itertools.groupby(sys.argv[1:], "--".__eq__) if not is_dashes))
