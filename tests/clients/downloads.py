"""Stores the images of SOURCE/{train,val}/CLASS/ in OUT, with the programs that people use for it.

Usage: downloads.py SOURCE OUT. Classes get numbers in the reverse order of their names, so that a reader which takes
numbers for positions fails.
"""

import io
import lzma
import os
import sys
import tarfile
import zipfile
from pathlib import Path

os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["HF_HOME"] = str(Path(sys.argv[2]) / ".cache")

import datasets  # noqa: E402
import numpy as np  # noqa: E402
import scipy.io  # noqa: E402
import webdataset  # noqa: E402


def images(part: Path) -> list[Path]:
    return sorted(part.glob("*/*"))


def write_shards(part: Path, classes: list[str], out: Path) -> None:
    out.mkdir(exist_ok=True)
    with webdataset.ShardWriter(str(out / f"{part.name}-%06d.tar"), maxcount=7, verbose=0) as shards:
        for image in images(part):
            label = classes.index(image.parent.name)
            shards.write({"__key__": image.stem, "jpg": image.read_bytes(), "cls": label, "json": {"label": label}})


def write_parquet(part: Path, classes: list[str], out: Path) -> None:
    files = images(part)
    rows = {
        "image": [{"bytes": image.read_bytes(), "path": image.name} for image in files],
        "label": [classes.index(image.parent.name) for image in files],
    }
    features = datasets.Features({"image": datasets.Image(), "label": datasets.ClassLabel(names=classes)})
    stored = datasets.table.InMemoryTable.from_pydict(rows, schema=features.arrow_schema)
    # Without a fingerprint, the package pickles the table, which fails unless pyarrow is in a site-packages folder.
    table = datasets.Dataset(stored, info=datasets.DatasetInfo(features=features), fingerprint=part.name)
    name = {"val": "validation"}.get(part.name, part.name)
    for shard in range(2):
        table.shard(2, shard).to_parquet(str(out / "data" / f"{name}-{shard:05}-of-00002.parquet"), batch_size=3)


def add(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(content)
    archive.addfile(member, io.BytesIO(content))


def write_imagenet(source: Path, classes: list[str], out: Path) -> None:
    out.mkdir()
    with tarfile.open(out / "ILSVRC2012_img_train.tar", "w", format=tarfile.GNU_FORMAT) as outer:
        for name in classes:
            inner = io.BytesIO()
            with tarfile.open(fileobj=inner, mode="w") as archive:
                archive.add(source / "train" / name, ".")
            add(outer, f"{name}.tar", inner.getvalue())
    held_out = images(source / "val")
    with tarfile.open(out / "ILSVRC2012_img_val.tar", "w") as archive:
        for number, image in reversed(list(enumerate(held_out, 1))):
            archive.add(image, f"ILSVRC2012_val_{number:08}.JPEG")
    fields = [(field, object) for field in ["ILSVRC2012_ID", "WNID", "words", "children"]]
    synsets = np.array([(float(i), name, "a thing", np.zeros((1, 0))) for i, name in enumerate(classes, 1)], fields)
    meta = io.BytesIO()
    scipy.io.savemat(meta, {"cost": np.eye(3), "synsets": synsets.reshape(-1, 1)}, do_compression=True)
    truth = "".join(f"{classes.index(image.parent.name) + 1}\n" for image in held_out)
    with tarfile.open(out / "ILSVRC2012_devkit_t12.tar.gz", "w:gz") as archive:
        add(archive, "ILSVRC2012_devkit_t12/data/meta.mat", meta.getvalue())
        add(archive, "ILSVRC2012_devkit_t12/data/ILSVRC2012_validation_ground_truth.txt", truth.encode())


def write_archives(source: Path, out: Path) -> None:
    with tarfile.open(out / "set.tar", "w") as archive:
        archive.add(source, "photographs")
    (out / "set.tar.xz").write_bytes(lzma.compress((out / "set.tar").read_bytes(), preset=0))
    # A lower limit makes zipfile write what it writes for archives beyond 4 GB.
    zipfile.ZIP64_LIMIT = 1000  # type: ignore[misc]
    with zipfile.ZipFile(out / "set.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for path in sorted(source.rglob("*")):
            archive.write(path, path.relative_to(source))


def main() -> None:
    source, out = map(Path, sys.argv[1:])
    out.mkdir(exist_ok=True)
    classes = sorted((folder.name for folder in (source / "train").iterdir()), reverse=True)
    for part in [source / "train", source / "val"]:
        write_shards(part, classes, out / "shards")
        write_parquet(part, classes, out / "hub")
    write_imagenet(source, classes, out / "imagenet")
    write_archives(source, out)


main()
