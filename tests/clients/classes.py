"""Trains a grid of heads on a foreign ViT and a table of Hugging Face. Every export has its classes and predictions."""

import json
from pathlib import Path

import m2t
import numpy
import onnxruntime
import pyarrow.parquet
import timm
import torch
from checks import assert_close, shell
from PIL import Image
from torchvision.datasets import ImageFolder

CLASSES = [f"n0{1440000 + 1000 * number}" for number in range(12)]
WORDS = ["tench", "springer", "player", "saw", "church", "horn", "truck", "pump", "ball", "parachute", "shoe", "shirt"]
HERE = "-d cpu:1 --listen 127.0.0.1:0 --set threads_per_device=1"


def paint():
    random = numpy.random.default_rng(0)
    for name in CLASSES:
        look = random.normal(128, 20, (1, 1, 3)) + random.normal(0, 15, (6, 6, 3))
        for split, count in ("train", 8), ("val", 4):
            Path("painted", split, name).mkdir(parents=True)
            for number in range(count):
                pixels = (look + random.normal(0, 35, look.shape)).clip(0, 255).astype("uint8")
                Image.fromarray(pixels).resize((32, 32)).save(f"painted/{split}/{name}/{name}_{split}{number}.JPEG")


def rows(folder):
    classes = sorted(Path(folder).iterdir())
    return [(file, label) for label, path in enumerate(classes) for file in sorted(path.iterdir())]


def parquet(folder, to):
    images = [{"bytes": file.read_bytes(), "path": f"{file.stem}_{file.parent.name}.JPEG"} for file, _ in rows(folder)]
    table = pyarrow.table({"image": images, "label": [label for _, label in rows(folder)]})
    about = {"huggingface": json.dumps({"info": {"features": {"label": {"names": WORDS, "_type": "ClassLabel"}}}})}
    Path(to).parent.mkdir(exist_ok=True)
    pyarrow.parquet.write_table(table.replace_schema_metadata(about), to)


def the_classifier_has_the_classes_of_the_table_and_credits_its_encoder():
    model = m2t.load_classifier(RUN.export("head.pth"))
    assert model.classes == WORDS
    x, y = next(iter(torch.utils.data.DataLoader(ImageFolder("painted/val", model.preprocessing), batch_size=48)))
    own = RUN.evaluations()[-1]["n_correct"]
    # Pillow decodes a JPEG a few levels differently.
    assert own > 12 and abs(own - int((model(x).argmax(1) == y).sum())) <= 2, own

    card = Path("head.md").read_text()
    assert "pretrained without labels by" not in card and "from imported weights" in card, card


def a_head_on_the_patches_predicts_alike_in_every_export():
    # Either head may have won, and only the second is new here.
    line = RUN.evaluations()[-1]
    assert len(line["test"]["choice"]["n_correct"]) == 2
    line["test"]["choice"]["head"] = 1
    Path("head/evaluations.jsonl").write_text(json.dumps(line) + "\n")

    assert "m2t.load_classifier" in shell("m2t export head --to head.safetensors")
    assert "mean of the patches" in shell("m2t export head --format timm --to folder", 2)
    model = m2t.load_classifier("head.safetensors")
    images = torch.stack([model.preprocessing(file) for file, _ in rows("painted/val")])
    logits = model(images).detach()

    [of_onnx] = onnxruntime.InferenceSession(RUN.export("head.onnx")).run(None, {"images": images.numpy()})
    assert_close(of_onnx, logits, "ONNX", 1e-2)
    for source in "head", "head.safetensors":
        found = m2t.predict(source, "painted/val").classes
        assert sum(own != WORDS[best] for own, best in zip(found, logits.argmax(1), strict=True)) <= 2, found


paint()
for split in "train", "val":
    parquet(f"painted/{split}", f"tables/{split}-00000-of-00001.parquet")
shell("m2t data pack tables pack")

torch.manual_seed(0)
vit = timm.create_model("vit_tiny_patch16_224", embed_dim=64, depth=1, num_heads=1, img_size=32, num_classes=0)
torch.save({f"backbone.{name}": value for name, value in vit.state_dict().items()}, "vit.pth")
keys = "--set pixels=32 --set 'linear.rates=[0.05]'"
shell(f"m2t train -f linear_grid --init vit.pth --data pack --epochs 20 -b 16 {keys} {HERE} -o head")
RUN = m2t.Run("head")
the_classifier_has_the_classes_of_the_table_and_credits_its_encoder()
a_head_on_the_patches_predicts_alike_in_every_export()
