"""Writes unusual and damaged image files into a folder, and their fates into its expected.json.

    hostile_images.py FOLDER
"""

import io
import json
import random
import sys
from pathlib import Path

from PIL import Image

DECODES = "decodes to RGB"
REPLACED = "replaced and counted"
EITHER = "decodes or is replaced; never crashes"


def picture():
    """Smooth colours under fine grain, so that most of a JPEG's bytes are its scan."""
    numbers = random.Random(0)
    size = (160, 120)
    colours = Image.frombytes("RGB", (8, 6), numbers.randbytes(8 * 6 * 3)).resize(size, Image.Resampling.BICUBIC)
    grain = Image.frombytes("RGB", size, numbers.randbytes(size[0] * size[1] * 3))
    return Image.blend(colours, grain, 0.15)


def encoded(image, kind="JPEG", **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def overwritten(data, at, new):
    return data[:at] + new + data[at + len(new) :]


def files():
    image = picture()
    jpeg = encoded(image, quality=90)
    middle = len(jpeg) // 2
    # The marker of the frame header is followed by its length, the precision, the height and the width.
    size_at = jpeg.index(b"\xff\xc0") + 5
    return {
        "cmyk": (encoded(image.convert("CMYK")), DECODES),
        "grey": (encoded(image.convert("L")), DECODES),
        "png_named": (encoded(image, "PNG"), DECODES),
        "progressive": (encoded(image, progressive=True), DECODES),
        "tiny_1x1": (encoded(image.resize((1, 1))), DECODES),
        "thin_2000x3": (encoded(image.resize((2000, 3))), DECODES),
        "rgba_palette": (encoded(image.convert("P"), "PNG", transparency=0), DECODES),
        "truncated_half": (jpeg[:middle], REPLACED),
        "truncated_header": (jpeg[:100], REPLACED),
        "empty": (b"", REPLACED),
        "text": (b"<html><body>404 Not Found</body></html>\n", REPLACED),
        "corrupt_middle": (overwritten(jpeg, middle, random.Random(1).randbytes(200)), EITHER),
        "claims_65535x65535": (overwritten(jpeg, size_at, b"\xff" * 4), REPLACED),
    }


def main(folder):
    folder.mkdir(parents=True, exist_ok=True)
    fates = {}
    for stem, (data, fate) in files().items():
        (folder / f"{stem}.JPEG").write_bytes(data)
        fates[f"{stem}.JPEG"] = fate
    (folder / "expected.json").write_text(json.dumps(fates, indent=1))


main(Path(sys.argv[1]))
