"""Fine-tunes a small FCOS detector on boxes in the layout of Pascal VOC, and prints COCO's mAP as a line of JSON.
Needs pycocotools.

Arguments: the data, and a model of timm on the hub or an export in that format. It trains for 400 steps of four
images at 320 pixels, on the first twenty of ImageSets/Main/train.txt, and is tested on test.txt.
"""

import contextlib
import json
import sys
from pathlib import Path
from xml.etree import ElementTree

import timm
import torch
from PIL import Image
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from torch import nn
from torchvision.models.detection import anchor_utils, fcos
from torchvision.ops import FeaturePyramidNetwork, box_convert
from torchvision.transforms.functional import to_tensor

N_STEPS = 400
data, name = Path(sys.argv[1]), sys.argv[2]
classes = {}


class Backbone(nn.Module):
    out_channels = 64

    def __init__(self):
        super().__init__()
        self.encoder = timm.create_model(("local-dir:" if Path(name).is_dir() else "hf-hub:") + name, pretrained=True)
        self.pyramid = FeaturePyramidNetwork(
            [stage["num_chs"] for stage in self.encoder.feature_info[-3:]], self.out_channels
        )

    def forward(self, images):
        images = images.contiguous(memory_format=torch.channels_last)
        stages = self.encoder.forward_intermediates(images, indices=3, intermediates_only=True)
        return self.pyramid(dict(zip("abc", stages, strict=True)))


def read(split):
    for stem in (data / f"ImageSets/Main/{split}.txt").read_text().split():
        objects = ElementTree.parse(data / f"Annotations/{stem}.xml").findall("object")
        boxes = torch.tensor(
            [[float(own.findtext(f"bndbox/{key}")) for key in ("xmin", "ymin", "xmax", "ymax")] for own in objects]
        )
        labels = torch.tensor([classes.setdefault(own.findtext("name"), len(classes)) for own in objects])
        has_area = (boxes[:, 2:] > boxes[:, :2]).all(1)
        yield (
            to_tensor(Image.open(data / f"JPEGImages/{stem}.jpg")),
            {"boxes": boxes[has_area], "labels": labels[has_area]},
        )


def as_coco(targets):
    rows = []
    for image, target in enumerate(targets):
        scores = target.get("scores", torch.ones(len(target["labels"]))).tolist()
        for box, label, score in zip(
            box_convert(target["boxes"], "xyxy", "xywh").tolist(), target["labels"].tolist(), scores, strict=True
        ):
            rows.append(
                {
                    "id": len(rows) + 1,
                    "image_id": image,
                    "category_id": label,
                    "bbox": box,
                    "area": box[2] * box[3],
                    "iscrowd": 0,
                    "score": score,
                }
            )

    found = COCO()
    found.dataset = {
        "annotations": rows,
        "images": [{"id": i} for i in range(len(targets))],
        "categories": [{"id": i} for i in classes.values()],
    }
    found.createIndex()
    return found


training, held_out = list(read("train"))[:20], list(read("test"))
torch.manual_seed(0)
anchors = anchor_utils.AnchorGenerator(((8,), (16,), (32,)), ((1.0,),) * 3)
model = fcos.FCOS(
    Backbone(),
    len(classes),
    min_size=240,
    max_size=320,
    anchor_generator=anchors,
    head=fcos.FCOSHead(64, 1, len(classes), 1),
)
rates = [{"params": [weight], "lr": 3e-4 if "encoder" in key else 3e-3} for key, weight in model.named_parameters()]
optimizer = torch.optim.AdamW(rates, fused=True)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, N_STEPS)

for _ in range(N_STEPS):
    images, targets = zip(*(training[i] for i in torch.randperm(len(training))[:4]), strict=True)
    optimizer.zero_grad()
    sum(model(images, targets).values()).backward()
    optimizer.step()
    schedule.step()

with torch.no_grad(), contextlib.redirect_stdout(sys.stderr):
    predicted = [model.eval()([image])[0] for image, _ in held_out]
    evaluation = COCOeval(as_coco([target for _, target in held_out]), as_coco(predicted), "bbox")
    evaluation.evaluate()
    evaluation.accumulate()
    evaluation.summarize()
print(
    json.dumps(
        {"encoder": name, "map": round(100 * evaluation.stats[0], 1), "map50": round(100 * evaluation.stats[1], 1)}
    )
)
