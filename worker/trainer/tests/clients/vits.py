"""Compares the features of vision transformers in each layout with those of their own library, from the image on."""

import json
import shutil
from pathlib import Path

import m2t
import numpy
import timm
import torch
import transformers as t
from checks import assert_close, caught, draw_images, refusal, run_card
from PIL import Image
from safetensors.torch import load_file, save_file
from tools import IMAGENET, embed, run, shaken

TINY = {"hidden_size": 24, "num_hidden_layers": 3, "num_attention_heads": 3, "patch_size": 8, "image_size": 48}
OF_TIMM = {"embed_dim": 64, "depth": 2, "num_heads": 1, "img_size": 56}
BILINEAR = Image.Resampling.BILINEAR


def views(pixels, resize, inputs=IMAGENET):
    return torch.stack([m2t.Preprocessing(pixels, resize, *inputs.values())(file) for file in FILES])


def compare(source, expected, **options):
    assert_close(embed(source, **options), expected, (source, options))


def compare_export(source, expected, *options, tolerance=1e-4):
    """The code of the card leads from each file to its features."""
    run("export", source, "--to", "vit.onnx", *options)
    assert_close(numpy.stack([*map(run_card("vit.md")["embed"], FILES)]), expected, (source, options), tolerance)


def class_tokens(model, images):
    resizing = {"interpolate_pos_encoding": True} if model.config.model_type == "vit" else {}
    network = model if isinstance(model, t.DINOv3ViTModel) else model.base_model
    return network(images, **resizing).last_hidden_state[:, 0]


def processed(folder, **changes):
    """Only Pillow rounds as m2t does."""
    processor = t.AutoImageProcessor.from_pretrained(folder, backend="pil", resample=BILINEAR, **changes)
    return processor([Image.open(file) for file in FILES], return_tensors="pt").pixel_values


def of_transformers():
    squeezing = t.ViTImageProcessor(size={"height": 48, "width": 48}, crop_size=32)
    cropping = t.BitImageProcessor(size={"shortest_edge": 64}, crop_size=48)
    vit = t.ViTConfig(**TINY, intermediate_size=40, encoder_stride=8)
    gated = t.Dinov2Config(**TINY, use_swiglu_ffn=True, qkv_bias=False, layer_norm_eps=0.01)
    third = TINY | {"intermediate_size": 40}
    plus = {"use_gated_mlp": True, "hidden_act": "silu", "num_register_tokens": 4, "rope_theta": 50.0}
    models = {
        "vit": (t.ViTModel(vit), squeezing),
        "classifier": (t.ViTForImageClassification(vit), squeezing),
        "masked": (t.ViTForMaskedImageModeling(vit), squeezing),
        "dino": (t.Dinov2Model(t.Dinov2Config(**TINY)), cropping),
        "gated": (t.Dinov2ForImageClassification(gated), cropping),
        "registers": (t.Dinov2WithRegistersModel(t.Dinov2WithRegistersConfig(**TINY)), cropping),
        "third": (t.DINOv3ViTModel(t.DINOv3ViTConfig(**third)), squeezing),
        "plus": (t.DINOv3ViTModel(t.DINOv3ViTConfig(**third, **plus, key_bias=True, mlp_bias=False)), squeezing),
    }
    for folder, (model, processor) in models.items():
        shaken(model).save_pretrained(folder), processor.save_pretrained(folder)
        compare(folder, class_tokens(model, processed(folder)))
    for folder in ["dino", "registers"]:
        smaller = processed(folder, size={"shortest_edge": 32}, crop_size=24)
        compare(folder, class_tokens(models[folder][0], smaller), pixels=24)
        compare_export(folder, class_tokens(models[folder][0], smaller), "--pixels=24")
    for folder in ["gated", "plus"]:
        compare_export(folder, class_tokens(models[folder][0], processed(folder)))
    compare_export("vit", class_tokens(models["vit"][0], processed("vit")), "--preprocess", tolerance=0.02)
    for folder in ["vit", "plus"]:
        larger = processed(folder, size={"height": 64, "width": 64})
        compare(folder, class_tokens(models[folder][0], larger), pixels=64)
    for folder in ["vit", "gated", "plus"]:
        # The names in memory are not those of save_pretrained.
        shutil.copytree(folder, f"{folder}-state", ignore=shutil.ignore_patterns("*.safetensors"))
        torch.save(models[folder][0].state_dict(), f"{folder}-state/pytorch_model.bin")
        compare(f"{folder}-state", class_tokens(models[folder][0], processed(folder)))
    in_other_files(models["dino"][0], cropping)


def in_other_files(model, processor):
    expected = class_tokens(model, processed("dino"))
    snapshot = f"models--a--b/snapshots/{'0' * 40}"
    for folder, options in [("shards", {"max_shard_size": "20KB"}), ("variant", {"variant": "fp16"}), (snapshot, {})]:
        model.save_pretrained(folder, **options), processor.save_pretrained(folder)
    shutil.copytree("dino", "nested")
    Path("nested/processor_config.json").write_text(json.dumps({"image_processor": processor.to_dict()}))
    t.ViTImageProcessor().save_pretrained("nested")
    for source in ["shards", min(Path("shards").glob("model-*")), "variant", "models--a--b", "nested"]:
        compare(source, expected)
    large = shaken(t.Dinov2Model(t.Dinov2Config(**TINY | {"image_size": 518, "patch_size": 14})))
    large.save_pretrained("bare")
    assert "assumes 224 pixels" in caught(compare, "bare", class_tokens(large, views(224, 256)))[1]


def by_timm(model, **changes):
    inputs = timm.data.resolve_model_data_config(model) | {"interpolation": "bilinear"} | changes
    transform = timm.data.create_transform(**inputs)
    return model.forward_head(model.forward_features(torch.stack([transform(Image.open(f)) for f in FILES])), True)


def of_timm():
    for name, more in [
        ("vit_small_patch14_dinov2", {}),
        ("vit_giant_patch14_reg4_dinov2", {"num_heads": 4, "mlp_ratio": 3}),
        ("vit_huge_patch14_224", {"reg_tokens": 2, "num_classes": 5, "qkv_bias": False}),
        ("deit3_small_patch16_224", {"img_size": 64}),
    ]:
        arguments = OF_TIMM | more
        model = shaken(timm.create_model(name, dynamic_img_size=True, **arguments))
        model.pretrained_cfg["input_size"] = (3, arguments["img_size"], arguments["img_size"])
        timm.models._hub.save_for_hf(model, name, model_args=arguments, safe_serialization=True)
        compare(name, by_timm(model))
        if name.endswith("dinov2"):
            compare(name, by_timm(model, input_size=(3, 28, 28)), pixels=28)


def of_dinov2s_own_code():
    model = shaken(timm.create_model("vit_giant_patch14_dinov2", mlp_ratio=3, **OF_TIMM))
    tensors = {name.replace("fc1", "w12").replace("fc2", "w3"): one for name, one in model.state_dict().items()}
    tensors["mask_token"] = torch.zeros(1, 64)
    torch.save(tensors, "published.pth")
    compare("published.pth#input=imagenet", model(views(56, 64)))
    trained = {"backbone." + name.replace("blocks.", "blocks.0."): one for name, one in tensors.items()}
    student = {name: one + 1 for name, one in trained.items()}
    torch.save({"student": student, "teacher": trained | {"dino_head.last": torch.zeros(3)}}, "own.pth")
    # That code resizes the positions as if the grid had 0.1 patches more.
    first, grid = model.pos_embed[:, :1], model.pos_embed[:, 1:].unflatten(1, (4, 4)).movedim(3, 1)
    grid = torch.nn.functional.interpolate(grid, scale_factor=3.1 / 4, mode="bicubic").flatten(2).mT
    smaller = timm.create_model("vit_giant_patch14_dinov2", mlp_ratio=3, **OF_TIMM | {"img_size": 42}).eval()
    smaller.load_state_dict(model.state_dict() | {"pos_embed": torch.cat([first, grid], 1)})
    compare("own.pth#input=imagenet", smaller(views(42, 48)), pixels=42)

    plain = shaken(timm.create_model("vit_tiny_patch16_224", **OF_TIMM | {"num_heads": 2, "img_size": 64}))
    save_file(plain.state_dict(), "plain.safetensors")
    compare("plain.safetensors#input=imagenet#heads=2", plain.forward_features(views(64, 73))[:, 0])
    assert "#heads=1" in caught(embed, "plain.safetensors#input=imagenet")[1]
    wide = timm.models.VisionTransformer(16, 16, embed_dim=1088, depth=1, num_heads=16, mlp_ratio=0.125, num_classes=0)
    save_file(wide.state_dict(), "wide.safetensors")
    assert "does not state its attention heads" in refusal(embed, "wide.safetensors#input=imagenet")
    assert embed("wide.safetensors#input=imagenet#heads=16").shape[1] == 1088
    save_file(load_file("plain.safetensors") | {"norm_pre.weight": torch.ones(64)}, "other.safetensors")
    assert "does not know: norm_pre.weight; m2t computes" in refusal(embed, "other.safetensors")

    # The file of MoCo v3 does not state its heads, which are twice as many as usual.
    moco = timm.create_model("vit_small_patch16_224", depth=1, num_heads=12, img_size=32, num_classes=0).eval()
    torch.save({f"module.base_encoder.{name}": value for name, value in moco.state_dict().items()}, "moco.pth")
    run("export", "moco.pth", "--to", "moco.safetensors")
    assert_close(m2t.load_encoder("moco.safetensors")(views(32, 32)), moco(views(32, 32)), "MoCo")


# Both orientations, so that a wrong resize or crop shows.
FILES = draw_images("images", [(96, 96), (128, 64), (64, 96)])
of_transformers()
of_timm()
of_dinov2s_own_code()
