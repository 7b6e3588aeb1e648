"""Trains ViTs and ConvNeXts for a step, and loads each export in its library and in onnxruntime."""

import re

import m2t
import onnxruntime
import timm
import torch
import transformers as t
from checks import assert_close, caught, draw_images, run_card
from safetensors import safe_open
from safetensors.torch import load_file
from tools import embed, import_run, run, shaken

VIT = {"hidden_size": 24, "num_hidden_layers": 4, "num_attention_heads": 3, "patch_size": 8, "image_size": 48}
CONVNEXT = {"hidden_sizes": [8, 16, 16, 24], "depths": [1, 2, 1, 2], "image_size": 48}
TIMM_VIT = {"embed_dim": 64, "depth": 3, "num_heads": 2, "img_size": 48, "patch_size": 8}
TIMM_CONVNEXT = {"dims": [8, 16, 16, 24], "depths": [1, 2, 1, 2]}
TINY = {
    "vit": lambda: t.ViTForImageClassification(t.ViTConfig(**VIT, intermediate_size=40)),
    "dinov2": lambda: t.Dinov2Model(t.Dinov2Config(**VIT)),
    "registers": lambda: t.Dinov2WithRegistersModel(t.Dinov2WithRegistersConfig(**VIT, use_swiglu_ffn=True)),
    "dinov3": lambda: t.DINOv3ViTModel(t.DINOv3ViTConfig(**VIT, intermediate_size=40, num_register_tokens=2)),
    "convnext": lambda: t.ConvNextForImageClassification(t.ConvNextConfig(**CONVNEXT)),
    "convnextv2": lambda: t.ConvNextV2Model(t.ConvNextV2Config(**CONVNEXT)),
    "vit_tiny_patch16_224": TIMM_VIT,
    "vit_giant_patch14_reg4_dinov2": TIMM_VIT | {"mlp_ratio": 3},
    "convnext_atto": TIMM_CONVNEXT,
    "convnextv2_tiny": TIMM_CONVNEXT,
}
# It trains at another size than its own, and its teacher follows at once.
KEYS = {"pixels": 32, "optimizer": "adamw", "lr256": 1.0, "parameter_momentum": 0.5}
FILES = draw_images("images", [(96, 96)] * 2)


def saved(name):
    made = TINY[name]
    model = shaken(made() if callable(made) else timm.create_model(name, **made))
    if callable(made):
        model.save_pretrained(name)
        t.BitImageProcessor(size={"shortest_edge": 64}, crop_size=48).save_pretrained(name)
    else:
        model.pretrained_cfg["input_size"] = (3, 48, 48)
        timm.models._hub.save_for_hf(model, name, model_args=made, safe_serialization=True)
    return model


def features(model, images):
    if not isinstance(model, t.PreTrainedModel):
        return model.forward_head(model.forward_features(images), pre_logits=True)
    output = (model if isinstance(model, t.DINOv3ViTModel) else model.base_model)(images)
    return output.pooler_output if "convnext" in model.config.model_type else output.last_hidden_state[:, 0]


def views_of(export):
    return torch.stack([*map(m2t.Preprocessing.of_metadata(safe_open(export, "pt").metadata()), FILES)])


def loaded(folder, library, kind=t.AutoModel):
    if library == "timm":
        return timm.create_model(f"local-dir:{folder}", pretrained=True).eval()
    return kind.from_pretrained(folder)


def exports_agree(source, library, out, *options):
    """Returns a batch, and m2t's features of it."""
    run("export", source, "--to", f"{out}.safetensors", *options)
    images, expected = views_of(f"{out}.safetensors"), embed(source)
    assert_close(features(run_card(f"{out}.md")["encoder"].eval(), images), expected, f"{out}.safetensors")
    assert_close(embed(f"{out}.safetensors"), expected, f"{out}.safetensors in m2t")

    run("export", source, "--to", out, "--format", library, *options)
    assert_close(features(loaded(out, library), images), expected, out)

    run("export", source, "--to", f"{out}.onnx")
    assert_close(onnxruntime.InferenceSession(f"{out}.onnx").run(None, {"images": images.numpy()})[0], expected, out)
    return images, expected


def source_form_agrees(folder, library, out):
    """A default export has the size of the source, and the trained weights in the source's tensors."""
    run("export", folder, "--to", f"{out}.safetensors")
    run("export", folder, "--to", out, "--format", library)
    expected = embed(folder, pixels=48)
    found, said = caught(embed, out)
    assert_close(found, expected, f"{out} in m2t")
    assert "at its source's 48 pixels" in said, said
    assert_close(features(run_card(f"{out}.md")["encoder"].eval(), views_of(f"{out}.safetensors")), expected, out)

    encoder = m2t.load_encoder(folder)
    assert_close(encoder(torch.stack([*map(encoder.preprocessing, FILES)])), embed(folder), f"{folder} in Python")


def classifiers_agree(folder, library, images):
    out = f"{folder}-classifier"
    run("export", folder, "--to", f"{out}.onnx", "--labels", "../set/val")
    [expected] = onnxruntime.InferenceSession(f"{out}.onnx").run(["logits"], {"images": images.numpy()})

    run("export", folder, "--to", out, "--labels", "../set/val", "--format", library)
    logits = loaded(out, library, t.AutoModelForImageClassification)(images)
    probabilities = getattr(logits, "logits", logits).softmax(1)
    assert_close(probabilities, torch.from_numpy(expected).softmax(1), out)
    assert_close(m2t.load_classifier(out)(images).softmax(1), probabilities, f"{out} in Python")


def check(name):
    model = saved(name)
    library = "transformers" if isinstance(model, t.PreTrainedModel) else "timm"
    images, found = exports_agree(name, library, f"{name}-before")
    assert_close(found, features(model, images), name)

    folder = import_run(name, f"{name}-run", KEYS)
    run("step", folder)
    images, _ = exports_agree(folder, library, f"{name}-after", "--pixels", "32")
    source_form_agrees(folder, library, f"{name}-returned")

    before, after = (load_file(f"{name}-{when}.safetensors") for when in ["before", "after"])
    # The first layers of pretrained weights are frozen.
    is_kept = {key: torch.equal(before[key], after[key]) for key in after}
    assert {kept for key, kept in is_kept.items() if re.search("patch_embed|stem", key)} == {True}, is_kept
    assert sum(is_kept.values()) < len(is_kept) - 8, is_kept
    if name != "dinov3":
        classifiers_agree(folder, library, images)


for each in TINY:
    check(each)
