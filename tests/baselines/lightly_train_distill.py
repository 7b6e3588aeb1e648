"""Distils DINOv2-S into a pretrained MobileNetV3 with lightly-train 0.18, and saves the student as a folder for timm.

Arguments: a folder of images, a new folder, and the number of epochs. The method is the one that lightly-train
advises for dense tasks, with its defaults apart from batch and precision, which are m2t's. The teacher comes from
the Hugging Face hub, and no telemetry is sent.
"""

import os
import sys
from pathlib import Path

os.environ["LIGHTLY_TRAIN_EVENTS_DISABLED"] = "1"
os.environ["NO_ALBUMENTATIONS_UPDATE"] = "1"

import lightly_train
import timm
import torch
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from timm.models._hub import save_for_hf

IN_METAS_CODE = {
    "embeddings.position_embeddings": "pos_embed",
    "embeddings.patch_embeddings.projection": "patch_embed.proj",
    "embeddings.": "",
    "encoder.layer": "blocks",
    "attention.attention.query": "attn.qkv",
    "attention.output.dense": "attn.proj",
    "layer_scale": "ls",
    "lambda1": "gamma",
    "layernorm": "norm",
}


def teacher_weights():
    published = load_file(hf_hub_download("facebook/dinov2-small", "model.safetensors"))
    for name in [name for name in published if "query" in name]:
        published[name] = torch.cat([published.pop(name.replace("query", role)) for role in ("query", "key", "value")])

    for old, new in IN_METAS_CODE.items():
        published = {name.replace(old, new): tensor for name, tensor in published.items()}
    return published


out = Path(sys.argv[2])
out.mkdir()
os.environ["LIGHTLY_TRAIN_MODEL_CACHE_DIR"] = str(out)
torch.save(teacher_weights(), out / "dinov2_vits14_pretrain.pth")
student = timm.create_model("hf-hub:timm/mobilenetv3_large_100.ra_in1k", pretrained=True)

lightly_train.pretrain(
    out=out / "run",
    data=sys.argv[1],
    model=student.to(memory_format=torch.channels_last),
    method="distillationv2",
    method_args={"teacher": "dinov2/vits14-noreg"},
    epochs=int(sys.argv[3]),
    batch_size=16,
    num_workers=0,
    accelerator="cpu",
    precision="bf16-mixed",
)
save_for_hf(student.to(memory_format=torch.contiguous_format), out / "student", safe_serialization=True)
