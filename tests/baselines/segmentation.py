"""Measures an encoder for segmentation in plain PyTorch, without any code of m2t, and prints a line of JSON.

DATA has images/ and masks/, each with train/ and val/. Masks hold class numbers, and 255 is ignored. ENCODER is a
model of timm or of transformers on the hub, or an export in their format. Images are squeezed to 224 pixels. The
feature map is a ViT's patch tokens, or a convnet's last two stages joined at stride 16.
"""

import argparse
import json
from pathlib import Path

import numpy
import timm
import torch
from PIL import Image
from torch import nn
from torch.nn import functional

PIXELS = 224
IGNORED = 255
MEAN = torch.tensor(timm.data.IMAGENET_DEFAULT_MEAN).view(3, 1, 1)
STD = torch.tensor(timm.data.IMAGENET_DEFAULT_STD).view(3, 1, 1)


class FeatureMap(nn.Module):
    def __init__(self, name):
        super().__init__()
        self.is_vit = name.startswith("facebook/") or Path(name, "preprocessor_config.json").exists()
        if self.is_vit:
            import transformers

            self.model = transformers.AutoModel.from_pretrained(name)
        else:
            self.model = timm.create_model(("local-dir:" if Path(name).is_dir() else "hf-hub:") + name, pretrained=True)

    def forward(self, images):
        if self.is_vit:
            side = PIXELS // self.model.config.patch_size
            return self.model(images).last_hidden_state[:, -side * side :].mT.unflatten(2, (side, side))

        images = images.contiguous(memory_format=torch.channels_last)
        fine, coarse = self.model.forward_intermediates(images, indices=2, intermediates_only=True)
        return torch.cat([fine, enlarged(coarse, fine.shape[-1])], 1)


def enlarged(maps, side):
    return functional.interpolate(maps, side, mode="bilinear")


def read(data, split, most):
    """Returns images and masks in a fixed random order."""
    files = sorted((data / "images" / split).iterdir())
    images, masks = [], []
    for number in numpy.random.default_rng(0).permutation(len(files))[:most]:
        images.append(Image.open(files[number]).convert("RGB").resize((PIXELS, PIXELS), Image.BILINEAR))
        masks.append(
            Image.open(data / "masks" / split / f"{files[number].stem}.png").resize((PIXELS, PIXELS), Image.NEAREST)
        )

    levels = torch.from_numpy(numpy.stack(images)).permute(0, 3, 1, 2)
    return (levels / 255 - MEAN) / STD, torch.from_numpy(numpy.stack(masks)).long()


@torch.no_grad()
def apply(model, images):
    return torch.cat([model.eval()(batch) for batch in images.split(4)])


def mean_iou(logits, masks):
    n_classes = logits.shape[1]
    predicted = torch.cat([enlarged(one, PIXELS).max(1).indices for one in logits.split(1)])
    pairs = (masks * n_classes + predicted)[masks != IGNORED]
    table = pairs.bincount(minlength=n_classes**2).view(n_classes, n_classes)
    ious = table.diag() / (table.sum(0) + table.sum(1) - table.diag())
    return round(100 * ious[table.sum(1) > 0].mean().item(), 2)


def probe(maps, masks, n_classes, held_out):
    """Fits a logistic regression from standardised patches to their shares of each class. Returns held-out logits."""
    planes = torch.stack([masks == number for number in range(n_classes)], 1).float()
    shares = functional.adaptive_avg_pool2d(planes, maps.shape[-1]).movedim(1, 3).flatten(0, 2)
    rows = maps.movedim(1, 3).flatten(0, 2)
    mean, std = rows.mean(0), rows.std(0) + 1e-6
    rows = (rows - mean) / std

    layer = nn.Linear(rows.shape[1], n_classes)
    optimizer = torch.optim.LBFGS(layer.parameters(), max_iter=100, line_search_fn="strong_wolfe")

    def loss():
        optimizer.zero_grad()
        value = functional.cross_entropy(layer(rows), shares) + 1e-3 * layer.weight.square().sum()
        value.backward()
        return value

    optimizer.step(loss)
    return apply(layer, (held_out.movedim(1, 3) - mean) / std).movedim(3, 1)


def fine_tune(encoder, images, masks, n_classes, n_steps):
    """Trains all layers and a linear head on batches of four, with flips."""
    width = apply(encoder, images[:1]).shape[1]
    head = nn.Sequential(nn.BatchNorm2d(width), nn.Conv2d(width, n_classes, 1))
    groups = [{"params": encoder.parameters(), "lr": 3e-4}, {"params": head.parameters(), "lr": 3e-3}]
    optimizer = torch.optim.AdamW(groups, fused=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, n_steps)

    model = nn.Sequential(encoder, head).train()
    for step in range(n_steps):
        chosen = torch.randperm(len(images))[:4]
        batch, wanted = (whole[chosen].flip([-1] * (step % 2)) for whole in (images, masks))
        optimizer.zero_grad()
        functional.cross_entropy(
            enlarged(model(batch), PIXELS // 2), wanted[:, ::2, ::2], ignore_index=IGNORED
        ).backward()
        optimizer.step()
        schedule.step()
    return model


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("encoder")
    parser.add_argument("--fine-tune", type=int, default=0, metavar="STEPS", help="also fine-tune on twenty masks")
    parser.add_argument("--draw", type=int, default=0, choices=range(3), help="which twenty masks to fine-tune on")
    given = parser.parse_args()

    torch.manual_seed(0)
    images, masks = read(given.data, "train", 100)
    held_out, truth = read(given.data, "val", None)
    n_classes = 1 + max(int(own[own != IGNORED].max()) for own in (masks, truth))

    encoder = FeatureMap(given.encoder)
    maps, held_out_maps = apply(encoder, images), apply(encoder, held_out)
    draws = [slice(0, 20), slice(20, 40), slice(40, 60), slice(None)]
    *with_20, with_100 = (mean_iou(probe(maps[own], masks[own], n_classes, held_out_maps), truth) for own in draws)
    line = {
        "data": given.data.name,
        "encoder": given.encoder,
        "frozen_20": round(sum(with_20) / 3, 2),
        "frozen_100": with_100,
    }

    if given.fine_tune:
        model = fine_tune(encoder, images[draws[given.draw]], masks[draws[given.draw]], n_classes, given.fine_tune)
        line["fine_tuned_20"] = mean_iou(apply(model, held_out), truth)
    print(json.dumps(line))


main()
