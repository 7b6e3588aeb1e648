"""Gives m2t one set of labelled images in the forms in which people have ImageNet, and checks the resulting classes.

Works in the current folder, which has tiny.toml; see tests/commands/python.rs. The argument names the check.
"""

import io
import json
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import m2t
import numpy
import pyarrow.parquet
import torch
from PIL import Image
from safetensors.torch import load_file, save_file

CLASSES = [f"n0{1440000 + 1000 * number}" for number in range(12)]
WORDS = ["tench", "springer", "player", "saw", "church", "horn", "truck", "pump", "ball", "parachute", "shoe", "shirt"]
HERE = "-d cpu:1 --listen 127.0.0.1:0 --set threads_per_device=1"


def run(line, code=0):
    done = subprocess.run(line, shell=True, text=True, capture_output=True)
    assert done.returncode == code, f"{line}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def paint():
    random = numpy.random.default_rng(0)
    for name in CLASSES:
        look = random.normal(128, 20, (1, 1, 3)) + random.normal(0, 15, (6, 6, 3))
        for split, count in ("train", 8), ("val", 4):
            Path("set", split, name).mkdir(parents=True)
            for number in range(count):
                pixels = (look + random.normal(0, 35, look.shape)).clip(0, 255).astype("uint8")
                Image.fromarray(pixels).resize((32, 32)).save(f"set/{split}/{name}/{name}_{split}{number}.JPEG")


def pretrain(more=""):
    run(f"m2t train -f tiny.toml --data set/train {HERE} --world 1 --set steps=1 -o run {more}")


def rows(folder):
    classes = sorted(Path(folder).iterdir())
    return [(file, label) for label, path in enumerate(classes) for file in sorted(path.iterdir())]


def archive(members):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        for name, data in members:
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return content.getvalue()


def write(file, content):
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    Path(file).write_bytes(content)


def shard(folder, to):
    pairs = [[(f"{file.stem}.cls", b"%d" % n), (f"{file.stem}.jpg", file.read_bytes())] for file, n in rows(folder)]
    write(to, archive(member for pair in pairs for member in pair))


def parquet(folder, to):
    images = [{"bytes": file.read_bytes(), "path": f"{file.stem}_{file.parent.name}.JPEG"} for file, _ in rows(folder)]
    table = pyarrow.table({"image": images, "label": [label for _, label in rows(folder)]})
    about = {"huggingface": json.dumps({"info": {"features": {"label": {"names": WORDS, "_type": "ClassLabel"}}}})}
    Path(to).parent.mkdir(exist_ok=True)
    pyarrow.parquet.write_table(table.replace_schema_metadata(about), to)


def top1(options):
    return json.loads(run(f"m2t knn run --side pixels {options}").splitlines()[0])["top1"]


def last_line(head):
    return m2t.Run(head).evaluations()[-1]


def forms():
    from torchvision.datasets import ImageFolder

    pretrain()
    for split in "train", "val":
        folders = sorted(Path("set", split).iterdir())
        inner = [(f"{at.name}.tar", archive((file.name, file.read_bytes()) for file in at.iterdir())) for at in folders]
        write(f"tars/{split}.tar", archive(inner))
        shard(f"set/{split}", f"shards/imagenet1k-{split}-0000.tar")
        parquet(f"set/{split}", f"tables/{split}-00000-of-00001.parquet")
    run("m2t data pack tables pack")

    names = "".join(f"{file.name}\n" for file, _ in rows("set/train")[::2])
    own, in_torchvision, of_subset = set(), set(), set()
    for form, classes in ("set", CLASSES), ("tars", CLASSES), ("shards", list(map(str, range(12)))), ("pack", WORDS):
        run(f"m2t eval run --head grid --data {form} --epochs 20 -b 16 {HERE} -o {form}-head")
        model = m2t.load_classifier(m2t.Run(f"{form}-head").export(f"{form}.pth"))
        assert model.classes == classes

        images = ImageFolder("set/val", model.preprocessing)
        x, y = next(iter(torch.utils.data.DataLoader(images, batch_size=48)))
        own.add(last_line(f"{form}-head")["n_correct"])
        in_torchvision.add(int((model(x).argmax(1) == y).sum()))

        write(f"{form}/50percent.txt", names.encode())
        of_subset.add(top1(f"--data {form}/50percent.txt"))
    # Pillow decodes a JPEG a few levels differently.
    assert len(own) == len(in_torchvision) == 1 and abs(min(own) - min(in_torchvision)) <= 2, (own, in_torchvision)
    assert min(own) > 12, own
    assert len(of_subset) == 1 and of_subset != {top1("--data set")}, of_subset

    # Two lists, which together lack the third class.
    for number, kept in enumerate([CLASSES[:2], CLASSES[3:]]):
        write(f"{number}.txt", "".join(f"{x.name}\n" for x, _ in rows("set/train") if x.parent.name in kept).encode())
    for form, classes in ("set", CLASSES), ("shards", list(map(str, range(12)))):
        run(f"m2t eval run --head grid --data {form} --data 0.txt --data 1.txt --epochs 1 -b 16 {HERE} -o {form}-part")
        assert m2t.load_classifier(m2t.Run(f"{form}-part").export(f"{form}.pth")).classes == classes

    write("wrong.txt", b"n01440000_train0.JPEG\nn01440000_train99.JPEG\n")
    assert "n01440000_train99.JPEG" in run("m2t knn run --data shards --data wrong.txt", 2)


def two_sets():
    pretrain()
    for number, name in enumerate(CLASSES):
        shutil.copytree(f"set/val/{name}", f"v2/{number}")
    assert top1("--data set/train --val v2") == top1("--data set")

    for name in CLASSES[3:]:
        shutil.copytree(f"set/val/{name}", f"few/{name}")
    shard("set/train", "all/train-0000.tar")
    shard("few", "rendition/test/0.tar")
    assert "their numbers may mean different classes" in run("m2t knn run --data all --val rendition", 2)
    write("all/classnames.txt", "\n".join(WORDS).encode())
    write("rendition/classnames.txt", "\r\n".join(WORDS[3:]).encode("utf-8-sig"))
    assert top1("--data all --val rendition") == top1("--data set/train --val few")

    Path("set/train", CLASSES[5]).rename("set/train/n00004475")
    said = run(f"m2t train -f tiny.toml --data set/train --val set/val {HERE} --world 1 --set steps=1 -o lacking")
    assert CLASSES[5] in said and last_line("lacking")["n_images"] == 44, said


def patches():
    import onnxruntime

    pretrain("--set arch=vit_tiny --set channels=64 --set stem=imagenet --set pixels=32")
    run(f"m2t eval run --head grid --epochs 2 -b 16 --set 'linear.rates=[0.05]' {HERE} -o head")

    # Either head may have won, and only the second is new here.
    line = last_line("head")
    assert len(line["test"]["choice"]["n_correct"]) == 2
    line["test"]["choice"]["head"] = 1
    Path("head/evaluations.jsonl").write_text(json.dumps(line) + "\n")

    assert "m2t.load_classifier" in run("m2t export head --to head.safetensors")
    assert "mean of the patches" in run("m2t export head --format timm --to folder", 2)
    assert load_file("head.safetensors")["head.weight"].shape == (12, 384)
    model = m2t.load_classifier("head.safetensors")
    files = [file for file, _ in rows("set/val")]
    images = torch.stack([model.preprocessing(Image.open(file)) for file in files])
    logits = model(images).detach()

    session = onnxruntime.InferenceSession(m2t.Run("head").export("head.onnx"))
    [of_onnx] = session.run(None, {"images": images.numpy()})
    torch.testing.assert_close(torch.from_numpy(of_onnx), logits, atol=1e-2, rtol=0)
    expected = [CLASSES[number] for number in logits.argmax(1)]
    for source in "head", "head.safetensors":
        run(f"m2t predict {source} set/val --to {source}.csv")
        found = [row.split(",")[1].strip('"') for row in Path(f"{source}.csv").read_text().splitlines()[1:]]
        assert sum(own != other for own, other in zip(found, expected, strict=True)) <= 2, found


def foreign():
    import timm

    pretrain()
    online = load_file(m2t.Run("run").export("encoder.safetensors"))
    state = {f"backbone.{name}": value for name, value in online.items()}
    state |= {f"teacher_backbone.{name}": value + 1 for name, value in online.items()}
    save_file(state | {"prediction_head.layers.0.weight": torch.ones(4, 4)}, "byol.safetensors")

    said = run(f"m2t train -f linear_grid --init byol.safetensors --data set --epochs 1 --set pixels=32 {HERE} -o head")
    assert "takes the one with the prefix backbone." in said, said
    m2t.Run("head").export("classifier.pth")
    card = Path("classifier.md").read_text()
    assert "pretrained without labels by" not in card and "from imported weights" in card, card

    vit = timm.create_model("vit_small_patch16_224", depth=1, num_heads=12, img_size=32, num_classes=0).eval()
    torch.save({f"module.base_encoder.{name}": value for name, value in vit.state_dict().items()}, "moco.pth")
    run("m2t export moco.pth --to moco.safetensors")
    images = torch.randn(2, 3, 32, 32)
    torch.testing.assert_close(m2t.load_encoder("moco.safetensors")(images), vit(images))


paint()
globals()[sys.argv[1]]()
