"""Every family, in every layout that m2t reads, comes back from a run at another resolution as it came."""

import json
import shutil
from pathlib import Path

import m2t
import timm
import torch
import torchvision
import transformers as t
from checks import assert_close, draw_images
from safetensors.torch import load_file, save_file
from tools import IMAGENET, embed, import_run, run, shaken

PIXELS = 48
VIT = {"hidden_size": 24, "num_hidden_layers": 2, "num_attention_heads": 3, "patch_size": 8, "image_size": PIXELS}
MLP = {"intermediate_size": 40}
MAE = {"decoder_hidden_size": 16, "decoder_num_hidden_layers": 1, "decoder_num_attention_heads": 2, "mask_ratio": 0.0}
CONVNEXT = {"hidden_sizes": [8, 16, 16, 24], "depths": [1, 1, 1, 1], "image_size": PIXELS}
RESNET = {"embedding_size": 4, "hidden_sizes": [4, 8, 16, 32], "depths": [2] * 4, "layer_type": "basic"}
TIMM_VIT = {"embed_dim": 64, "depth": 2, "num_heads": 1, "img_size": PIXELS, "patch_size": 8, "num_classes": 5}
TIMM_DINOV3 = TIMM_VIT | {"num_classes": 0, "global_pool": "token"}
SQUEEZED = t.ViTImageProcessor(size={"height": PIXELS, "width": PIXELS})
CROPPED = t.BitImageProcessor(size={"shortest_edge": 64}, crop_size=PIXELS)
OF_CONVNEXT = t.ConvNextImageProcessor(size={"shortest_edge": PIXELS}, crop_pct=0.75)

OF_TRANSFORMERS = {
    "pooler": (t.ViTModel, t.ViTConfig(**VIT, **MLP), SQUEEZED),
    "classifier": (t.ViTForImageClassification, t.ViTConfig(**VIT, **MLP), SQUEEZED),
    "mae": (t.ViTMAEForPreTraining, t.ViTMAEConfig(**VIT, **MLP, **MAE, decoder_intermediate_size=8), SQUEEZED),
    "dinov2": (t.Dinov2Model, t.Dinov2Config(**VIT), CROPPED),
    "registers": (t.Dinov2WithRegistersModel, t.Dinov2WithRegistersConfig(**VIT, use_swiglu_ffn=True), CROPPED),
    "dinov3": (t.DINOv3ViTModel, t.DINOv3ViTConfig(**VIT, **MLP, use_gated_mlp=True), SQUEEZED),
    "convnext": (t.ConvNextForImageClassification, t.ConvNextConfig(**CONVNEXT), OF_CONVNEXT),
    "convnextv2": (t.ConvNextV2Model, t.ConvNextV2Config(**CONVNEXT), OF_CONVNEXT),
    "resnet": (t.ResNetForImageClassification, t.ResNetConfig(**RESNET), CROPPED),
}
OF_TIMM = {
    "vit_tiny_patch16_224": TIMM_VIT | {"reg_tokens": 2},
    "vit_giant_patch14_reg4_dinov2": TIMM_VIT | {"mlp_ratio": 3},
    "vit_small_patch16_dinov3": TIMM_DINOV3,
    "vit_small_plus_patch16_dinov3_qkvb": TIMM_DINOV3,
    "convnext_atto": {"dims": [8, 16, 16, 24], "depths": [1, 1, 1, 1], "num_classes": 5},
    "mobilenetv3_small_100": {"num_classes": 5},
}


def begin(source, name):
    """Returns the folder of a run that began with `source`."""
    return import_run(source, f"{name}-run", {"pixels": 32})


def assert_same(found, expected, what):
    assert found.keys() == expected.keys(), (what, found.keys() ^ expected.keys())
    for name, tensor in expected.items():
        assert torch.equal(found[name], tensor), (what, name)


def without(tensors, *prefixes):
    return {name: tensor for name, tensor in tensors.items() if not name.startswith(prefixes)}


def read_json(path):
    return json.loads(Path(path).read_text())


def token_of(source):
    """Returns m2t's features of the square, the encoder in Python, and its input."""
    encoder = m2t.load_encoder(source)
    return embed(source), encoder, encoder.preprocessing(SQUARE)[None]


def check_transformers(name, kind, config, processor):
    model = shaken(kind(config))
    model.save_pretrained(name)
    processor.save_pretrained(name)
    folder = begin(name, name)

    # Only the export of a ResNet needs its source.
    if name == "resnet":
        run("export", folder, "--format=transformers", "--like-source", "--to", "resnet-whole")
        Path(name).rename("resnet-moved")
        Path("resnet-whole").rename(name)
    else:
        Path(name).rename(f"{name}-moved")
        run("export", folder, "--format=transformers", "--to", name)

    assert_same(load_file(f"{name}/model.safetensors"), load_file(f"{name}-moved/model.safetensors"), name)
    for file in ["config.json", "preprocessor_config.json"]:
        assert read_json(f"{name}/{file}") == read_json(f"{name}-moved/{file}"), (name, file)

    order = {"noise": torch.arange(36.0)[None]} if name == "mae" else {}
    before, after = (
        (own if name == "dinov3" else own.base_model)(IMAGES, **order) for own in [model, kind.from_pretrained(name)]
    )
    assert_close(after.last_hidden_state, before.last_hidden_state, name)

    # The run has the framing of the processor.
    augment = read_json(f"{folder}/recipe.json")["augment"]
    expected = (True, 1.0) if processor is SQUEEZED else (False, 0.875 if name == "resnet" else 0.75)
    assert (augment.get("evaluation_squeezed", False), augment.get("evaluation_crop", 0.875)) == expected, name
    if name == "mae":
        found, _, images = token_of(name)
        assert_close(found, model.base_model(images, **order).last_hidden_state[:, 0], name)


def check_timm(name, arguments):
    model = shaken(timm.create_model(name, **arguments))
    model.pretrained_cfg |= {"input_size": (3, PIXELS, PIXELS), "crop_pct": 0.96}
    timm.models._hub.save_for_hf(model, name, model_args=arguments, safe_serialization=True)
    folder = begin(name, name)
    source = load_file(f"{name}/model.safetensors")

    run("export", folder, "--format=timm", "--like-source", "--to", f"{name}-whole")
    assert_same(load_file(f"{name}-whole/model.safetensors"), source, name)
    assert read_json(f"{name}-whole/config.json") == read_json(f"{name}/config.json"), name
    if "mobilenet" in name:
        return

    # By default, the model still returns features.
    run("export", folder, "--format=timm", "--to", f"{name}-encoder")
    assert_same(
        load_file(f"{name}-encoder/model.safetensors"), without(source, "head.weight", "head.bias", "head.fc"), name
    )
    exported = timm.create_model(f"local-dir:{name}-encoder", pretrained=True).eval()
    found, expected = (json.dumps(timm.data.resolve_model_data_config(own)) for own in [exported, model])
    assert found == expected, name
    assert_close(exported.forward_features(IMAGES), model.forward_features(IMAGES), name)
    assert exported(IMAGES).shape == (1, model.num_features), name

    if "dinov3" in name or "convnext" in name:
        found, encoder, images = token_of(f"{name}-encoder")
        assert_close(found, model.forward_head(model.forward_features(images), pre_logits=True), name)
        assert_close(found, encoder(images), name)


def in_dinov2s_code():
    model = shaken(timm.create_model("vit_giant_patch14_dinov2", **TIMM_VIT | {"mlp_ratio": 3, "num_classes": 0}))
    tensors = {name.replace("fc1", "w12").replace("fc2", "w3"): own for name, own in model.state_dict().items()}
    return tensors | {"mask_token": torch.randn(1, 64), "register_tokens": torch.randn(1, 4, 64)}


def in_dinov3s_code(model):
    """The bias of the keys is masked, so its values must not count."""
    names = {"reg_token": "storage_tokens", "gamma_1": "ls1.gamma", "gamma_2": "ls2.gamma"}
    names |= {"fc1_g": "w1", "fc1_x": "w2", "fc2": "w3"}
    tensors = {"mask_token": torch.randn(1, 64), "rope_embed.periods": 100 ** (torch.arange(16) / 16)}
    for name, tensor in model.state_dict().items():
        if name.endswith("q_bias"):
            bias = name.replace("q_bias", "qkv.bias")
            tensors[bias] = torch.cat([tensor, torch.randn(64), model.get_parameter(name.replace("q_bias", "v_bias"))])
            tensors[f"{bias}_mask"] = torch.tensor([1.0, 0.0, 1.0]).repeat_interleave(64)
        elif not name.endswith("v_bias"):
            tensors[".".join(names.get(part, part) for part in name.split("."))] = tensor
    return tensors


def check_file(name, tensors, options="", saved=None, encoder=None):
    """`saved` is the whole file, and `encoder` what a default export has."""
    torch.save(saved or tensors, f"{name}.pth")
    folder = begin(f"{name}.pth{options}", name)

    run("export", folder, "--like-source", "--to", f"{name}-whole.pth")
    assert_same(torch.load(f"{name}-whole.pth"), tensors, name)
    if encoder:
        run("export", folder, "--to", f"{name}-encoder.pth")
        assert_same(torch.load(f"{name}-encoder.pth"), encoder, name)
        before, after = (embed(own, pixels=32) for own in [folder, f"{name}-encoder.pth"])
        assert_close(after, before, name)


def check_files():
    dinov2 = in_dinov2s_code()
    check_file("meta-dinov2", dinov2, encoder=dinov2)

    plain = without(dinov2, "register_tokens")
    wrapped = {f"backbone.{name}": tensor for name, tensor in plain.items()} | {"dino_head.last": torch.randn(3).half()}
    check_file("wrapped", wrapped, saved={"teacher": wrapped, "iteration": 7}, encoder=plain)

    model = shaken(timm.create_model("vit_small_plus_patch16_dinov3_qkvb", **TIMM_DINOV3))
    dinov3 = in_dinov3s_code(model)
    check_file("meta-dinov3", dinov3, encoder=dinov3)
    images = m2t.Preprocessing(PIXELS, PIXELS, *IMAGENET.values())(SQUARE)
    assert_close(embed("meta-dinov3-encoder.pth", pixels=PIXELS), model(images[None]), "DINOv3")

    classless = shaken(timm.create_model("deit3_small_patch16_224", **TIMM_VIT | {"num_heads": 2})).state_dict()
    check_file("classless", classless, "#heads=2", encoder=without(classless, "head."))

    mobilenet = torchvision.models.mobilenet_v3_small(width_mult=0.5, num_classes=5)
    check_file("mobilenet", shaken(mobilenet).state_dict())
    narrow = shaken(t.ResNetModel(t.ResNetConfig(**RESNET))).state_dict()
    check_file("bgr", {f"module.{name}": tensor for name, tensor in narrow.items()}, "#input=caffe")
    before, after = (embed(own, pixels=32) for own in ["bgr-run", "bgr-whole.pth#input=caffe"])
    assert_close(after, before, "BGR")

    assert not list(Path("bgr-run").glob("source-*"))
    torch.save(narrow, "bgr.pth")
    assert "has changed" in run("export", "bgr-run", "--like-source", "--to", "other.pth", code=2)

    t.ResNetModel(t.ResNetConfig(**RESNET)).save_pretrained("bgr-folder")
    folder = begin("bgr-folder#input=caffe", "bgr-folder")
    assert "takes BGR" in run("export", folder, "--like-source", "--format=transformers", "--to", "other", code=2)


def check_config_without_arguments():
    """The configuration names another width, no registers, no gate, and a position for the class token."""
    model = shaken(timm.create_model("vit_giant_patch14_reg4_dinov2", **TIMM_VIT | {"mlp_ratio": 4, "num_classes": 0}))
    Path("terse").mkdir()
    save_file(model.state_dict(), "terse/model.safetensors")
    inputs = {"input_size": [3, PIXELS, PIXELS], "mean": [0.5] * 3, "std": [0.25] * 3}
    Path("terse/config.json").write_text(
        json.dumps({"architecture": "vit_giant_patch14_224", "pretrained_cfg": inputs})
    )

    assert "#heads=1" in run("import", "terse", "--set=hidden_dim=8", "--to", "terse-run")
    run("export", "terse-run", "--format=timm", "--to", "terse-encoder")
    exported = timm.create_model("local-dir:terse-encoder", pretrained=True).eval()
    assert_close(exported.forward_features(IMAGES), model.forward_features(IMAGES), "terse")


def check_later_runs():
    """The form passes from run to run. Without it, nothing has other names or positions in silence."""
    source = torch.load("meta-dinov2.pth")
    for number, earlier in enumerate(["meta-dinov2-run", "meta-dinov2-encoder.pth"]):
        run("import", earlier, "--set=hidden_dim=8", "--to", f"later{number}")
        run("export", f"later{number}", "--to", "later.pth")
        assert_same(torch.load("later.pth"), source, earlier)

    shutil.copytree("pooler-run/checkpoints/step-000000000", "alone")
    assert "position embeddings are resized to 4 × 4" in run("export", "alone", "--to", "alone.pth")
    assert "give the output folder" in run("export", "alone", "--like-source", "--to", "alone.pth", code=2)

    (form,) = Path("pooler-run").glob("source-*.safetensors")
    form.write_bytes(form.read_bytes()[:-1] + b"x")
    assert "export with --pixels 32" in run("export", "pooler-run", "--to", "damaged.pth", code=2)
    run("export", "pooler-run", "--pixels=32", "--to", "damaged.pth")


IMAGES = torch.randn(1, 3, PIXELS, PIXELS)
[SQUARE] = draw_images("images", [(PIXELS, PIXELS)])

for key, parts in OF_TRANSFORMERS.items():
    check_transformers(key, *parts)
for key, parts in OF_TIMM.items():
    check_timm(key, parts)
check_files()
check_config_without_arguments()
check_later_runs()
