"""Saves the methods of m2t.losses to a folder, and replaces their files there.

Usage: .python/python worker/trainer/tests/clients/named_losses.py common/src/recipe/method
"""

import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[4] / "python"))
import m2t  # noqa: E402

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        for method in m2t.losses.__all__:
            content = m2t.save_loss(getattr(m2t.losses, method), Path(scratch, "one.loss")).read_bytes()
            name = content.split()[2].decode()
            Path(sys.argv[1], f"{name}.loss").write_bytes(content)
