"""Trains ViTs and ConvNeXts by name, and loads each export in its library and in onnxruntime.

Works in the current folder, which has photographs in set/; see tests/commands/python.rs. Arguments are the names of
`TINY`, or of models such as facebook/dinov2-small or timm/convnext_atto.d2_in1k.
"""

import re
import subprocess
import sys
import warnings
from pathlib import Path

import m2t
import numpy
import onnxruntime
import timm
import torch
import transformers as t
from safetensors import safe_open
from safetensors.torch import load_file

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
KEYS = {"steps": 3, "frozen_steps": 0, "lr256": 0.02, "hidden_dim": 16, "run.measured_images": 0, "run.evaluate": "off"}
FILES = sorted(Path("set/val").glob("*/*"))[:2]


def saved(name):
    """Biases, scales and tokens begin as constants, which would hide a mix-up."""
    made = TINY[name]
    model = made() if callable(made) else timm.create_model(name, **made)
    for parameter in model.parameters():
        parameter.add_(0.2 * torch.randn_like(parameter))

    if callable(made):
        model.save_pretrained(name)
        t.BitImageProcessor(size={"shortest_edge": 64}, crop_size=48).save_pretrained(name)
    else:
        model.pretrained_cfg["input_size"] = (3, 48, 48)
        timm.models._hub.save_for_hf(model, name, model_args=made, safe_serialization=True)
    return model.eval()


def published(name):
    if name.startswith("timm/"):
        return timm.create_model(f"hf-hub:{name}", pretrained=True).eval()
    return t.AutoModel.from_pretrained(name).eval()


def features(model, images):
    if not isinstance(model, t.PreTrainedModel):
        return model.forward_head(model.forward_features(images), pre_logits=True)
    output = (model if isinstance(model, t.DINOv3ViTModel) else model.base_model)(images)
    return output.pooler_output if "convnext" in model.config.model_type else output.last_hidden_state[:, 0]


def export(source, to, *options):
    subprocess.run(["m2t", "export", source, "--to", to, *options], check=True, stdout=subprocess.DEVNULL)


def run_card(path):
    names = {}
    exec("\n".join(re.findall(r"```python\n(.*?)```", Path(path).read_text(), re.DOTALL)), names)
    return names


def assert_equal(found, expected, what):
    print(what, "differs by", abs(numpy.asarray(found) - numpy.asarray(expected)).max())
    numpy.testing.assert_allclose(found, expected, atol=1e-4, rtol=0, err_msg=what)


def exports_agree(source, library, out, *options):
    """Returns a batch, and m2t's features of it."""
    export(source, f"{out}.safetensors", *options)
    preprocess = m2t.Preprocessing.of_metadata(safe_open(f"{out}.safetensors", "pt").metadata())
    images = torch.stack([preprocess(file) for file in LOSSLESS])
    expected = m2t.embed(source, LOSSLESS)
    assert_equal(features(run_card(f"{out}.md")["encoder"].eval(), images), expected, f"{out}.safetensors")
    assert_equal(m2t.embed(f"{out}.safetensors", LOSSLESS), expected, f"{out}.safetensors in m2t")

    export(source, out, "--format", library, *options)
    if library == "timm":
        model = timm.create_model(f"local-dir:{out}", pretrained=True).eval()
    else:
        model = t.AutoModel.from_pretrained(out)
    assert_equal(features(model, images), expected, out)

    export(source, f"{out}.onnx")
    assert_equal(onnxruntime.InferenceSession(f"{out}.onnx").run(None, {"images": images.numpy()})[0], expected, "ONNX")
    return images, expected


def source_form_agrees(run, library, out):
    """A default export has the size of the source, and the trained weights in the source's tensors."""
    export(run, f"{out}.safetensors")
    export(run, out, "--format", library)
    expected = m2t.embed(run, LOSSLESS, pixels=48)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert_equal(m2t.embed(out, LOSSLESS), expected, f"{out} in m2t")
    assert any("at its source's 48 pixels" in str(each.message) for each in caught), caught

    card = run_card(f"{out}.md")
    preprocess = m2t.Preprocessing.of_metadata(safe_open(f"{out}.safetensors", "pt").metadata())
    images = torch.stack([preprocess(file) for file in LOSSLESS])
    assert_equal(features(card["encoder"].eval(), images), expected, f"{out}.safetensors")

    encoder = m2t.load_encoder(run)
    images = torch.stack([encoder.preprocessing(file) for file in LOSSLESS])
    assert_equal(encoder(images), m2t.embed(run, LOSSLESS), f"{run} in Python")


def classifiers_agree(run, library, images):
    out = f"{run}-classifier"
    export(run, f"{out}.onnx", "--labels", "set/val")
    expected = onnxruntime.InferenceSession(f"{out}.onnx").run(["logits"], {"images": images.numpy()})[0]

    export(run, out, "--labels", "set/val", "--format", library)
    if library == "timm":
        logits = timm.create_model(f"local-dir:{out}", pretrained=True).eval()(images)
    else:
        logits = t.AutoModelForImageClassification.from_pretrained(out)(images).logits
    assert_equal(logits.softmax(1), torch.from_numpy(expected).softmax(1), out)
    assert_equal(m2t.load_classifier(out)(images).softmax(1), logits.softmax(1), f"{out} in Python")


def check(name):
    model = saved(name) if name in TINY else published(name)
    library = "transformers" if isinstance(model, t.PreTrainedModel) else "timm"
    stem = re.sub(r"\W", "-", name)
    images, found = exports_agree(name, library, f"{stem}-before")
    assert_equal(found, features(model, images), name)
    if name not in TINY:
        return

    # It trains at another size than its own.
    folder = f"{stem}-run"
    options = {"devices": "cpu:1", "batch_size": 8, "progress": False}
    m2t.train("set", init=name, output=folder, set=KEYS | {"pixels": 32}, **options)
    assert "self_distillation = true" in Path(folder, "automatic.toml").read_text()
    images, _ = exports_agree(folder, library, f"{stem}-after", "--pixels", "32")
    source_form_agrees(folder, library, f"{stem}-returned")

    before, after = (load_file(f"{stem}-{when}.safetensors") for when in ["before", "after"])
    is_kept = {key: torch.equal(before[key], after[key]) for key in after}
    assert {kept for key, kept in is_kept.items() if re.search("patch_embed|stem", key)} == {True}, is_kept
    assert sum(is_kept.values()) < len(is_kept) - 8, is_kept
    if name != "dinov3":
        classifiers_agree(folder, library, images)


LOSSLESS = [Path(f"{number}.png") for number in range(len(FILES))]
for original, copy in zip(FILES, LOSSLESS, strict=True):
    m2t.load_image(original).resize((96, 96)).save(copy)

torch.manual_seed(0)
torch.set_grad_enabled(False)
for argument in sys.argv[1:]:
    check(argument)
