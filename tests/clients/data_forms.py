"""Gives m2t data that could be misread without a word: masks, folders that are no classes, bands and tables."""

import io
import json
import os
import re
import shutil
import sys
import tarfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import m2t
import numpy
from checks import run_card, shell
from numpy.testing import assert_raises_regex
from PIL import Image, ImageDraw

PHOTOGRAPHS = [Image.open(file).convert("RGB") for file in sorted(Path("set/train").glob("*/*"))[::2]]
TINY: dict[str, Any] = {
    "experiment": "tiny.toml",
    "world": 1,
    "devices": "cpu:1",
    "arguments": ["--listen=127.0.0.1:0", "--set=run.heartbeat_timeout=30s", "--set=steps=1", "--set=batch=8"],
}


def warned(line: str, code: int = 0) -> str:
    return "\n".join(said for said in shell(line, code).splitlines() if said.startswith("warning"))


def caught(call: Callable[..., Any], *arguments: Any, **options: Any) -> tuple[Any, str]:
    """Returns the result of a call, and its warnings."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        result = call(*arguments, **options)
    assert all(warning.filename == __file__ for warning in said), said
    return result, "\n".join(str(warning.message) for warning in said)


def mask(number: int) -> Image.Image:
    picture = Image.new("L", PHOTOGRAPHS[0].size)
    ImageDraw.Draw(picture).ellipse([number // 2, 5, number // 2 + 20, 30], fill=255)
    return picture


def put(pattern: str, picture: Callable[[int], Image.Image] = PHOTOGRAPHS.__getitem__) -> None:
    """Writes 24 pictures. In the pattern, `n` is their number, and `c` and `d` are it modulo 2 and 3."""
    for n in range(len(PHOTOGRAPHS)):
        path = Path(pattern.format(n=n, c=n % 2, d=n % 3))
        path.parent.mkdir(parents=True, exist_ok=True)
        picture(n).save(path)


def masks() -> None:
    layouts = {
        "pair": ("images/{n}.jpg", "masks/{n}.png"),
        "lossy": ("images/{n}.jpg", "masks/{n}.jpg"),
        "voc": ("JPEGImages/{n}.jpg", "SegmentationClass/{n}.png"),
        "city": ("leftImg8bit/ulm/u_{n}_leftImg8bit.png", "gtFine/ulm/u_{n}_gtFine_labelIds.png"),
        "inside": ("c{c}/{n}.png", "c{c}/{n}_mask.png"),
        "unnamed": ("{n}.png", "{n}_L.png"),
        "foreign": ("bilder/{n}.png", "umrisse/{n}.png"),
        "loose": ("{n}.jpg", "{n}.seg.png"),
    }
    for name, (of_photographs, of_masks) in layouts.items():
        put(f"{name}/{of_photographs}")
        put(f"{name}/{of_masks}", mask)
    put("rgbd/rgb/{n}.png")
    put("rgbd/depth/{n}.png", lambda n: PHOTOGRAPHS[n].convert("L"))
    for n in range(len(PHOTOGRAPHS)):
        Path(f"loose/{n}.cls").write_text(str(n % 2))
    shell("tar -cf shard-0001.tar -C loose .")
    for data in ["pair", "lossy", "voc", "city", "inside", "loose", "shard-0001.tar"]:
        report = json.loads(shell(f"m2t data check {data} --json").splitlines()[-1])
        assert report["n_samples"] == report["annotations"]["n_training"] == 24, (data, report)
        assert [found["name"] for found in report["annotations"]["classes"]] == ["0", "255"], (data, report)
    assert not warned("m2t data pack pair pair-pack --without-masks")
    Path("pair/masks/3.png").write_text("damaged")
    said = shell("m2t data check pair", 1)
    assert "masks for 23 training" in said and re.search(r"^invalid +masks/3.png", said, re.M), said
    put("pair/masks/again/{n}.png", mask)
    assert "--annotations" in warned("m2t data check pair")
    assert "masks for 24 training" in shell("m2t data check pair --annotations pair/masks/again")

    for data in ["unnamed", "foreign", "rgbd"]:
        said = warned(f"m2t data check {data}")
        assert "24 of 48 images" in said and "masks" in said, (data, said)
        cure = re.search(r"only the photographs: (.+)|(m2t data pack \S+ (\S+) --without-masks)", said)
        assert cure, said
        if cure[2]:
            shell(cure[2])
        said = shell(f"m2t data check {cure[1] or cure[3]}")
        assert ": 24 images" in said and "warning" not in said, (data, said)

    with assert_raises_regex(m2t.InputError, "look like masks.*run.images_like_masks=24"):
        m2t.train("foreign", output="of masks", **TINY)


def described_masks() -> None:
    """Each doubt is in the plan and in the verdict, and the option that it names settles it."""

    def numbered(n: int) -> Image.Image:
        picture = Image.new("L", PHOTOGRAPHS[0].size)
        for value in range(1, 2 + n % 3) if n < 9 else []:
            ImageDraw.Draw(picture).rectangle([12 * value - 10, n, 12 * value - 2, n + 20], fill=value)
        return picture

    def train(data: str, output: str, n_like_masks: int = 0, **options: Any) -> tuple[str, str]:
        keys = {"channels": 2, "pixels": 32, "hidden_dim": 8, "low_dim": 4, "steps": 1, "run.heartbeat_timeout": "30s"}
        keys |= {"run.images_like_masks": n_like_masks} if n_like_masks else {}
        small: dict[str, Any] = {"devices": "cpu:1", "set": keys, "arguments": ["--listen=127.0.0.1:0"]}
        _, said = caught(m2t.train, data, output=output, **small, **options)
        return said, json.loads(shell(f"m2t status {output} --json").splitlines()[-1])["miou_comparison"]["text"]

    put("nn/imagesTr/case_{n}_0000.png")
    put("nn/labelsTr/case_{n}.png", numbered)
    put("nn/imagesTr/more/part{n}.jpg")
    put("nn/imagesTr/more/part{n}.png", mask)
    for text in train("nn/imagesTr", "doubted", 24, annotations="nn/labelsTr"):
        assert all(words in text for words in ["15 of 24", "--skip-empty", "--instance-masks", "like masks"]), text

    shell("rm -r nn/imagesTr/more")
    options: dict[str, Any] = {"annotations": "nn/labelsTr", "instance_masks": True, "skip_empty": True}
    said, verdict = train("nn", "settled", **options)
    assert "mIoU" in verdict and "9 images" in verdict and "so add" not in said + verdict, (said, verdict)
    assert train("nn", "settled")[1] == verdict
    probed = m2t.probe("settled", "nn", ignore_classes=["background"], **options)
    assert [found["iou"] for found in probed["classes"]] == [None, 1.0], probed

    assert re.search(r"evaluate_masks += true", shell("m2t recipe tiny.toml --skip-empty"))
    assert "no class 7" in shell("m2t recipe nn -d cpu:1 --annotations nn/labelsTr --ignore-class 7", 2)
    put("apart/images/{n}.png")
    put("apart/masks/{n}.png", mask)
    for recipe in ["", "-f tiny.toml"]:
        assert "name it with --annotations" in shell(f"m2t recipe apart/images apart/masks -d cpu:1 {recipe}", 2)


def ordinary_classes() -> None:
    put("faces/mask/{n}.png")
    put("faces/no_mask/{n}.png", lambda n: PHOTOGRAPHS[n - 1])
    put("drawings/mask/{n}.png", mask)
    put("drawings/moon/{n}.png", mask)
    put("digits/{d}/{n}.png")
    put("tiny/n0144376{d}/images/{n}.jpg")
    put("clips/c{c}/clip{d}/{n}.jpg")
    for data in ["set", "faces", "drawings", "digits", "tiny", "clips"]:
        assert not warned(f"m2t data check {data}"), data


def other_folders() -> None:
    put("letters/h/hat/{n}.jpg")
    put("letters/s/shoes/{n}.jpg")
    put("letters/s/skirt/{n}.jpg")
    assert "shoes, skirt count as the one class s" in warned("m2t data check letters")
    for name, folder, words in [
        ("years", "202{d}", "dates"),
        ("cameras", "cam{d}", "cameras"),
        ("shards", "0000{d}", "shards"),
        ("single", "{n}", "a single image"),
    ]:
        put(f"{name}/{folder}/{{n}}.jpg")
        assert words in warned(f"m2t data check {name}"), name
    options = " ".join(TINY["arguments"]) + " --set run.evaluate=light --set run.evaluate_on=."
    ending = shell(f"m2t train years -f tiny.toml -d cpu:1 --world 1 -o of-years {options}").split("\n\n")[-1]
    assert re.match(r"classes   3, the folders in \S+years: 2020, 2021, 2022\nwarning   .*dates", ending), ending
    assert re.search("WARN.*dates", shell("m2t knn of-years --data years --folds 2 --k 3"))


def rows() -> None:
    trained = m2t.Run("run")
    put("album/{n}.jpg")
    put("album/c{c}/{n}.jpg")
    for data, n_usual, n_all in [("album", 24, 48), ("set", 48, 64)]:
        features, said = caught(m2t.embed, trained, data)
        assert len(features) == n_usual and f"no row for {n_all - n_usual} images" in said, said
        (features, files), said = caught(m2t.embed, trained, data, all_images=True, return_files=True)
        assert len(features) == n_all and all(Path(data, file).is_file() for file in files) and not said, said
    usual, said = caught(m2t.embed, trained, "set/val")
    assert not said, said
    assert not numpy.allclose(m2t.embed(trained, "set/val", pixels=48), usual)
    PHOTOGRAPHS[0].resize((200, 40)).save("panorama.jpg")
    with Image.open("panorama.jpg") as strip:
        strip.save("strip.png")
        strip.paste("white", (0, 0, 60, 40))
        strip.save("painted.png")
    PHOTOGRAPHS[0].save("square.png")
    rows = m2t.embed(trained, ["square.png", "strip.png", "painted.png"])
    assert not numpy.array_equal(rows[1], rows[2])
    assert numpy.allclose(rows[0], m2t.embed(trained, ["square.png"])[0], atol=1e-5)


def bands() -> None:
    import tifffile

    put("plain/{n:02}.png")
    for name in ["four", "deep", "five", "veiled"]:
        Path(name).mkdir()
    for n, photograph in enumerate(PHOTOGRAPHS):
        rgb = numpy.asarray(photograph)
        four = numpy.dstack([rgb, 200 - rgb[..., 0] // 2])
        tifffile.imwrite(f"four/{n:02}.tif", four, photometric="rgb")
        tifffile.imwrite(f"deep/{n:02}.tif", four.astype("u2") * 16, photometric="rgb")
        Image.fromarray(four).save(f"veiled/{n:02}.png")
        five = numpy.dstack([four[..., 3], rgb[..., ::-1], four[..., 3]])
        tifffile.imwrite(f"five/{n:02}.tif", five, photometric="minisblack", planarconfig="contig")
    for data in ["four", "deep", "veiled"]:
        said = warned(f"m2t data check {data}")
        assert "images.bands" in said and "range" not in said, said
        assert not warned(f"m2t data check {data} --bands 1,2,3")
    said = shell("m2t data check five", 1)
    assert "--bands 1,2,3" in said and "damaged" not in said, said
    assert "no band 6" in shell("m2t data check five --bands 6", 1)
    put("cut/{n}.png", lambda n: Image.composite(PHOTOGRAPHS[n].convert("RGBA"), Image.new("RGBA", (40, 40)), mask(n)))
    assert not warned("m2t data check cut")
    for file in ["four/00.tif", "veiled/00.png"]:
        shell(f"m2t data decode {file} --to seen.{file[0]}.png")
        assert Image.open(f"seen.{file[0]}.png").tobytes() == m2t.load_image(file).tobytes() == PHOTOGRAPHS[0].tobytes()

    faded = PHOTOGRAPHS[0].copy()
    faded.putalpha(Image.radial_gradient("L").resize(faded.size))
    faded.save("faded.png")
    shell("m2t data decode faded.png --to seen.png")
    assert Image.open("seen.png").tobytes() == m2t.load_image("faded.png").tobytes() != PHOTOGRAPHS[0].tobytes()

    planes = numpy.asarray(PHOTOGRAPHS[0]).transpose(2, 0, 1)
    stacks = [
        ("imagej", "CYX", planes, 3),
        ("ome", "CYX", planes[:2], 2),
        ("ome", "CZYX", numpy.stack([planes, 255 - planes], 1), 3),
        ("ome", "TYX", planes, 1),
    ]
    for kind, axes, stack, n_used in stacks:
        Path(kind + axes).mkdir()
        options = {kind: True, "metadata": {"axes": axes}}
        tifffile.imwrite(f"{kind}{axes}/0.tif", stack, photometric="minisblack", **options)
        assert ("frames" in warned(f"m2t data check {kind}{axes}")) == (axes != "CYX")
        shell(f"m2t data decode {kind}{axes}/0.tif --to {kind}{axes}.png")
        seen = numpy.asarray(Image.open(f"{kind}{axes}.png")).transpose(2, 0, 1)
        assert numpy.array_equal(seen[:n_used], planes[:n_used])
    Path("stains").mkdir()
    tifffile.imwrite("stains/0.tif", planes[[0, 1, 2, 0]], imagej=True, metadata={"axes": "CYX"})
    assert "--bands 1,2,3" in shell("m2t data check stains", 1)
    shell("m2t data check stains --bands 2,3,4")

    # A warning that Python would raise does not stop a run.
    shutil.copytree("five", "damaged")
    Path("damaged/00.tif").write_text("no picture")
    options = TINY | {"arguments": [*TINY["arguments"], "--set=steps=3"], "set": {"images.bands": [4, 3, 2]}}
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("error")
        trained = m2t.train("damaged", output="of bands", progress=False, **options)
    assert len(trained.metrics()["loss"]) == 3 and any("00.tif" in str(each.message) for each in said), said

    export = trained.export("bands.safetensors")
    assert numpy.allclose(m2t.embed(export, "five"), m2t.embed(trained, "plain", bands=[]), rtol=1e-4, atol=1e-5)
    for source in (trained, export):
        assert m2t.load_image("five/00.tif", **m2t.image_options(source)).tobytes() == PHOTOGRAPHS[0].tobytes()

    m2t.Run("run").export("colours.onnx", preprocess=True)
    card = run_card("colours.md", r"(?m)^( *import numpy\n.*?\[None\])")
    for file in ["four/00.tif", "faded.png", "cut/0.png"]:
        assert card["read"](file).tobytes() == m2t.load_image(file).tobytes(), file


def tables() -> None:
    Path("flat").mkdir()
    for n in range(4):
        PHOTOGRAPHS[n].save(f"flat/s{n}.jpg")

    def arrange(header: str, cells: str, code: int = 0, options: str = "") -> tuple[list[str], str]:
        lines = [f"s{n},{cell}" for n, cell in enumerate(cells.split("/"))]
        Path("t.csv").write_text("\n".join([f"image,{header}", *lines]))
        shutil.rmtree("out", ignore_errors=True)
        # The second call continues the first.
        said = [shell(f"m2t data arrange flat --labels t.csv --to out {options}", code) for _ in range(2)]
        files = sorted(Path("out").rglob("*.jpg"), key=lambda file: file.name)
        return [str(file.parent.relative_to("out")) for file in files], said[1]

    assert arrange("a,b", "1.0,0.0/0.0,1.0/1,0/0,0", 1)[0] == ["a", "b", "a"]
    assert "several classes" in arrange("a,b", "1,0/1,1/1,0/0,1", 2)[1]
    assert "warning: the table has a column for" in arrange("a,b", "1,0/0,1/1,0/0,1", 0, "--class-column a")[1]
    for missing in ["NA", "nan", "", "NULL", "?"]:
        folders, said = arrange("label", f"a/b/{missing}/a", 1)
        assert folders == ["a", "b", "a"] and "warning: lines without a class" in said, said
    assert arrange("label", "+/-/+/-")[0] == ["+", "-", "+", "-"]
    assert 'warning: "None"' in arrange("label", "a/b/None/a")[1]
    assert "several labels" in arrange("label", "a/b/a b/a")[1]
    parts = ["train/a", "train/b", "val/a", "val/b"]
    assert arrange("kind,set", "a,train/b,Train/a,val/b,val")[0] == parts
    assert arrange("label,is_valid", "a,False/b,False/a,True/b,True", 0, "--copy")[0] == parts
    assert arrange("a,b,split", "1,0,train/0,1,train/1,0,val/0,1,val")[0] == parts
    assert arrange("label,split", "a,train/b,train/a,val/b,val", 0, "--ignore-split")[0] == ["a", "b", "a", "b"]
    assert "warning: column 3 (fold) may split" in arrange("label,fold", "a,0/b,0/a,1/b,1")[1]
    assert arrange("vehicle", "train/train/bus/bus")[0] == ["train", "train", "bus", "bus"]


def hugging_face() -> None:
    import datasets
    import pyarrow
    import pyarrow.parquet

    def column(picture: Callable[[int], Image.Image]) -> list[dict[str, Any]]:
        files = [io.BytesIO() for _ in PHOTOGRAPHS]
        for n, file in enumerate(files):
            picture(n).save(file, "PNG")
        return [{"bytes": file.getvalue(), "path": None} for file in files]

    def pack(name: str, compression: str, options: str = "", code: int = 0, **columns: Any) -> str:
        pyarrow.parquet.write_table(pyarrow.table(columns), f"{name}.parquet", compression=compression)
        said = shell(f"m2t data pack {name}.parquet {name}-pack {options}", code)
        return said if code else said + shell(f"m2t data check {name}-pack")

    photographs, of_masks = column(PHOTOGRAPHS.__getitem__), column(mask)
    fingerprints = {
        re.findall(r"fingerprint (\w+)", pack("rows", "zstd", image=photographs))[0],
        re.findall(r"fingerprint (\w+)", pack("rows", "none", label=of_masks, pixel_values=photographs))[0],
        re.findall(r"fingerprint (\w+)", pack("rows", "none", "--image-column b", a=of_masks, b=photographs))[0],
    }
    assert len(fingerprints) == 1
    assert "--image-column" in pack("two", "none", "", 2, left=photographs, right=photographs)
    assert "brotli" in pack("brotli", "brotli", "", 2, image=photographs)

    with tarfile.open("set.tar", "w") as archive:
        archive.add("set/train", "photographs")
    Path("all.tar.zst").write_bytes(pyarrow.compress(Path("set.tar").read_bytes(), "zstd", asbytes=True))
    assert ": 48 images" in shell("m2t data pack all.tar.zst zstd-pack")

    table = datasets.table.InMemoryTable.from_pydict({"image": photographs, "label": [0, 1] * 12})
    datasets.Dataset(table, fingerprint="rows").save_to_disk("saved")
    cure = shell("m2t data check saved", 2).split("instead: python3", 1)[1]
    assert ": 24 images" in shell(sys.executable + cure)


if __name__ == "__main__":
    # A run warns that it ignores such variables.
    for variable in [name for name in os.environ if name.endswith("_NUM_THREADS")]:
        del os.environ[variable]
    for check in [masks, described_masks, ordinary_classes, other_folders, rows, bands, tables, hugging_face]:
        check()
