"""Finds the checkpoint manifest that says how a run read its images."""

import json
from pathlib import Path
from typing import Any


def for_image_options(folder: Path) -> dict[str, Any] | None:
    """Returns the manifest of a checkpoint, or a run's newest. One that was copied from another run comes last."""
    files = sorted(folder.glob("checkpoints/step-*[0-9]/manifest.json"), reverse=True) or [folder / "manifest.json"]
    manifests = [manifest for manifest in map(_read, files) if "recipe" in manifest]

    recipe = _read(folder / "recipe.json")
    ledger = _read(folder / "ledger.json")
    own = [manifest for manifest in manifests if _has_same_images(manifest, recipe, ledger)]
    return next(iter(own or manifests), None)


def _has_same_images(manifest: dict[str, Any], recipe: dict[str, Any], ledger: dict[str, Any]) -> bool:
    if manifest["recipe"].get("images") != recipe.get("images"):
        return False
    if "origin" in manifest:
        return bool(manifest["origin"]["data"] == ledger.get("fingerprint"))
    return manifest.get("n_samples") == ledger.get("n_samples")


def _read(file: Path) -> dict[str, Any]:
    """Returns nothing for a file that is missing or damaged."""
    try:
        return dict(json.loads(file.read_bytes()))
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return {}
