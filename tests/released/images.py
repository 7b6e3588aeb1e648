"""Adds files to the classes of a data folder that a later release may list or decode in another way.

Usage: images.py DIR, where DIR has the class folders of `m2t data synth`.
"""

import sys
from pathlib import Path

from PIL import ExifTags, Image

TURNED_CLOCKWISE = 6


def add_listed(picture: Image.Image, folder: Path) -> None:
    """Writes eight files that the rules of 0.1.0 count as images."""
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = TURNED_CLOCKWISE
    picture.crop((0, 0, picture.width, picture.height * 2 // 3)).save(folder / "turned.jpg", exif=exif)
    twelve_bits = picture.convert("I").point(lambda value: value * 16)
    twelve_bits.convert("I;16").save(folder / "grey16.png")
    clear = picture.copy()
    clear.putalpha(Image.linear_gradient("L").resize(picture.size))
    clear.save(folder / "clear.png")
    picture.quantize(4).save(folder / "clear_palette.png", transparency=0)
    picture.save(folder / "lossy.webp")
    picture.convert("CMYK").save(folder / "cmyk.jpg")
    (folder / "below").mkdir()
    picture.save(folder / "below/plain.bmp")
    cut = folder / "cut.jpg"
    picture.save(cut, quality=95)
    cut.write_bytes(cut.read_bytes()[:900])


def add_left_out(picture: Image.Image, folder: Path) -> None:
    """Writes files that the rules of 0.1.0 leave out."""
    for name in ("scan.tif", "still.gif", "raw.ppm"):
        picture.save(folder / name)
    (folder / "@eaDir").mkdir()
    picture.save(folder / "@eaDir/thumbnail.jpg")


if __name__ == "__main__":
    first, *_, last = sorted(Path(sys.argv[1]).iterdir())
    add_listed(Image.open(min(first.iterdir())).convert("RGB"), first)
    add_left_out(Image.open(min(last.iterdir())).convert("RGB"), last)
