"""Reads what m2t writes: exported encoders and the metrics of runs. Reads images as m2t does."""

import io
import json
import os
import shutil
import struct
import subprocess
import sysconfig
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from PIL import Image
from torch import nn
from torchvision.models.resnet import BasicBlock, Bottleneck, ResNet

__all__ = ["image_options", "is_image", "load_encoder", "load_image", "read_metrics"]

_EXTENSIONS = "jpg jpeg jpe jfif jif jfi pjpeg pjp mpo png apng webp bmp tif tiff btf tf8 gif pbm pgm ppm pnm pam"
_ORIENTATION_TAG = 274
_TO_UPRIGHT = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}


def load_encoder(path: str | os.PathLike[str]) -> ResNet:
    """Returns torchvision's ResNet with the weights of a file that `m2t export` wrote.

    The network is in evaluation mode and has no classifier. It maps images [N, 3, H, W], normalised as
    torchvision's pretrained networks expect, to features: [N, 512], or [N, 2048] from ResNet-50 on.

    Raises ValueError if the file holds no encoder of m2t.
    """
    if Path(path).suffix == ".safetensors":
        from safetensors.torch import load_file

        weights = load_file(path)
    else:
        weights = torch.load(path, map_location="cpu", weights_only=True)
    if "conv1.weight" not in weights:
        raise ValueError(f"{path} holds no encoder; write one with: m2t export RUN --to encoder.pth")
    blocks = {tuple(name.split(".")[:2]) for name in weights if name.startswith("layer")}
    depths = [sum(stage == f"layer{number}" for stage, _ in blocks) for number in range(1, 5)]
    block = Bottleneck if "layer1.0.conv3.weight" in weights else BasicBlock
    encoder = ResNet(block, depths)
    width, _, kernel, _ = weights["conv1.weight"].shape
    if kernel == 3:  # stem = "small"
        encoder.conv1 = nn.Conv2d(3, width, 3, padding=1, bias=False)
        encoder.maxpool = nn.Identity()
    if width != 64:  # channels = 8, as in the demo
        encoder.conv1 = nn.Conv2d(3, width, kernel, encoder.conv1.stride, encoder.conv1.padding, bias=False)
        encoder.bn1 = nn.BatchNorm2d(width)
        encoder.inplanes = width
        for stage, depth in enumerate(depths):
            layer = encoder._make_layer(block, width << stage, depth, stride=1 if stage == 0 else 2)
            setattr(encoder, f"layer{stage + 1}", layer)
    encoder.fc = nn.Identity()
    encoder.load_state_dict(weights)
    return encoder.eval()


def read_metrics(run: str | os.PathLike[str]) -> dict[str, list[Any]]:
    """Returns the metrics of a run's output folder by name, each with one value per step.

    `pandas.DataFrame(read_metrics(run))` makes a table of them. A value that a step lacks is None. The reference
    page on JSON output (MetricsLine) has their meanings and units.
    """
    lines = (Path(run) / "metrics.jsonl").read_text().splitlines(keepends=True)
    steps = [json.loads(line) for line in lines if line.endswith("\n")]  # the last line may be incomplete
    names = dict.fromkeys(name for step in steps for name in step)
    return {name: [step.get(name) for step in steps] for name in names}


def load_image(
    path: str | os.PathLike[str],
    *,
    integer_range: Sequence[float] | None = None,
    float_range: Sequence[float] | None = None,
    background: Sequence[float] = (1.0, 1.0, 1.0),
) -> Image.Image:
    """Returns the RGB picture that m2t makes of a file: upright, over the background, and scaled to 8 bits.

    The options are the recipe's keys in [images]; `image_options` returns those of a run. Pillow decodes JPEG, WebP
    and PNG of up to 8 bits. The program m2t decodes all other files, because Pillow clips or refuses many of them.

    Warns if the file needs a range and none is given. Raises OSError if it cannot be decoded.
    """
    with open(path, "rb") as file:
        head = file.read(25)
    is_plain_png = head.startswith(b"\x89PNG") and head[24:] != b"\x10"  # the last byte is the bit depth
    if is_plain_png or head.startswith(b"\xff\xd8\xff") or head[8:12] == b"WEBP":
        return _decode_by_pillow(path, background)
    keys = {"integer_range": integer_range, "float_range": float_range, "background": background}
    return _decode_by_m2t(path, {key: value for key, value in keys.items() if value is not None})


def image_options(source: str | os.PathLike[str]) -> dict[str, list[float]]:
    """Returns the options of `load_image` with which an encoder was trained.

    `source` is a run's output folder, one of its checkpoints, or an export in safetensors. A .pth file holds no
    options; the card beside it names them.
    """
    path = Path(source)
    if path.suffix == ".safetensors":
        with path.open("rb") as file:
            (length,) = struct.unpack("<Q", file.read(8))
            about = json.loads(file.read(length)).get("__metadata__", {})
        return {key: json.loads(about[key]) for key in ("integer_range", "float_range", "background") if key in about}
    manifests = sorted(path.glob("checkpoints/step-*[0-9]/manifest.json")) or list(path.glob("manifest.json"))
    if not manifests:
        raise ValueError(f"{source} is neither a run with a checkpoint, nor a .safetensors file")
    recipe = json.loads(manifests[-1].read_text())["recipe"]
    measured = {f"{kind}_range": values for kind, values in recipe.get("measured", {}).items()}
    return measured | {key: value for key, value in recipe.get("images", {}).items() if isinstance(value, list)}


def is_image(path: str | os.PathLike[str]) -> bool:
    """Returns whether m2t takes a file of this name for an image; for `is_valid_file` of torchvision's ImageFolder."""
    file = Path(path)
    return not file.name.startswith(".") and file.suffix[1:].lower() in _EXTENSIONS.split()


def _decode_by_pillow(path: str | os.PathLike[str], background: Sequence[float]) -> Image.Image:
    with Image.open(path) as stored:
        image = stored.convert("RGBA" if stored.has_transparency_data else "RGB")
        turn = _TO_UPRIGHT.get(_orientation(stored.info.get("exif", b"")))
    if image.mode == "RGBA":
        ground = Image.new("RGBA", image.size, (*(int(255 * share + 0.5) for share in background), 255))
        image = Image.alpha_composite(ground, image).convert("RGB")
    image.info.clear()  # so that nobody turns it again
    return image if turn is None else image.transpose(turn)


def _orientation(block: bytes) -> int:
    """Reads the EXIF block alone. ImageOps.exif_transpose also obeys XMP, which browsers and m2t ignore."""
    exif = Image.Exif()
    try:
        exif.load(block)
        return int(exif.get(_ORIENTATION_TAG, 1))
    except (SyntaxError, TypeError, ValueError, struct.error):
        return 1


def _decode_by_m2t(path: str | os.PathLike[str], keys: dict[str, Sequence[float]]) -> Image.Image:
    # The package installs the program among its scripts, which need not be in PATH.
    program = shutil.which("m2t", path=sysconfig.get_path("scripts")) or "m2t"
    sets = [f"--set=images.{key}={[float(value) for value in values]}" for key, values in keys.items()]
    command = [program, "data", "decode", "--to", "-", *sets, "--", os.fspath(path)]
    done = subprocess.run(command, capture_output=True, check=False)
    said = done.stderr.decode(errors="replace").strip()
    if done.returncode != 0:
        raise OSError(said)
    if said:
        warnings.warn(f"{said}; pass **m2t.image_options(RUN)", stacklevel=3)
    return Image.open(io.BytesIO(done.stdout)).convert("RGB")
