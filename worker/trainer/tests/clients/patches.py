"""Patch features equal those of the libraries, on the whole of images of any proportions."""

from pathlib import Path

import m2t_backbone
import numpy
import timm
import torch
import transformers as t
from checks import assert_close, draw_images
from PIL import Image
from safetensors.numpy import load_file
from safetensors.torch import save_file
from tools import IMAGENET, narrow_resnet, run, shaken
from torchvision.transforms import functional

VIT = {"hidden_size": 24, "num_hidden_layers": 2, "num_attention_heads": 3, "patch_size": 8, "image_size": 64}
# Two have one size, and the last is squeezed to four times its height.
FILES = draw_images("images", [(150, 100), (70, 70), (45, 90), (150, 100), (400, 20)])
WIDTHS_AND_HEIGHTS = [(96, 64), (64, 64), (64, 128), (96, 64), (256, 64)]


def patches(source):
    run("features", source, "--data=images", "--patches", "--pixels=64", "--to=out.npy")
    cells, grids = numpy.load("out.npy"), numpy.load("out.grids.npy")
    parts = numpy.split(cells, grids.prod(1).cumsum()[:-1])
    return [part.reshape(*grid, -1) for part, grid in zip(parts, grids, strict=True)]


def check(source, expected, sizes=WIDTHS_AND_HEIGHTS):
    """`expected` maps an image [1, 3, H, W] to its map [1, rows, columns, d]."""
    for found, file, size in zip(patches(source), FILES, sizes, strict=True):
        image = functional.to_tensor(Image.open(file).resize(size, Image.Resampling.BILINEAR))
        assert_close(found, expected(functional.normalize(image, *IMAGENET.values())[None])[0], (source, size))


def as_grid(tokens, images):
    rows, columns = (side // 8 for side in images.shape[2:])
    return tokens[:, -rows * columns :].unflatten(1, (rows, columns))


def vits_leave_out_their_class_token_and_registers():
    for name, model in {
        "dinov2": t.Dinov2Model(t.Dinov2Config(**VIT)),
        "registers": t.Dinov2WithRegistersModel(t.Dinov2WithRegistersConfig(**VIT)),
        "dinov3": t.DINOv3ViTModel(t.DINOv3ViTConfig(**VIT, intermediate_size=40, num_register_tokens=2)),
    }.items():
        shaken(model).save_pretrained(name)
        t.BitImageProcessor(size={"shortest_edge": 80}, crop_size=64, **IMAGENET).save_pretrained(name)
        check(name, lambda images, model=model: as_grid(model(images).last_hidden_state, images))


def convnets_give_their_last_stage():
    resnet = narrow_resnet(8)
    save_file(resnet.state_dict(), "resnet.safetensors")
    stages = torch.nn.Sequential(*list(resnet.children())[:-2])
    check("resnet.safetensors", lambda images: stages(images).permute(0, 2, 3, 1))

    arguments = {"dims": [8, 16, 16, 24], "depths": [1] * 4}
    convnext = shaken(timm.create_model("convnext_atto", **arguments))
    timm.models._hub.save_for_hf(convnext, "convnext", model_args=arguments, safe_serialization=True)
    check("convnext", lambda images: convnext.forward_features(images).permute(0, 2, 3, 1))


def a_module_sees_a_square_and_needs_a_map():
    module = torch.nn.Sequential(torch.nn.Conv2d(3, 6, 8, 8), torch.nn.Tanh())
    m2t_backbone.save(module, "module.safetensors", pixels=64)
    check("module.safetensors", lambda images: module(images).permute(0, 2, 3, 1), [(64, 64)] * len(FILES))

    m2t_backbone.save(module, "flat.safetensors", pixels=64, feature_map=[])
    assert "no feature map" in run("features", "flat.safetensors", "--data=images", "--patches", "--to=x.npy", code=2)


def both_formats_leave_out_a_damaged_image():
    expected = patches("dinov2")
    FILES[1].write_bytes(FILES[1].read_bytes()[:40])
    del expected[1]

    said = run("features", "dinov2", "--data=images", "--patches", "--to=out.safetensors")
    assert "4 grids, as patch features [576, 24]" in said and "leaving out images/01.png" in said, said
    table = load_file("out.safetensors")
    assert table["grids"].tolist() == [[8, 12], [16, 8], [8, 12], [8, 32]] and len(table["labels"]) == 4
    assert_close(table["patches"], numpy.concatenate([grid.reshape(-1, 24) for grid in expected]), "safetensors")
    assert len(patches("dinov2")) == 4 and "01.png" not in Path("out.files.txt").read_text()


vits_leave_out_their_class_token_and_registers()
convnets_give_their_last_stage()
a_module_sees_a_square_and_needs_a_map()
both_formats_leave_out_a_damaged_image()
