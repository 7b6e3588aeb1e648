"""Modules for the tests and benchmarks of backbones.

    backbone_modules.py FOLDER NAME...

saves each as NAME.safetensors, and its own features and gradients in float64 as NAME.reference. `tiny` and `published`
stand for their tables. YOLO needs ultralytics.
"""

import os
import sys
import warnings
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional

os.environ.update(YOLO_OFFLINE="true", YOLO_AUTOINSTALL="false", HF_HUB_DISABLE_TELEMETRY="1")
sys.path.append(str(Path(__file__).parents[2] / "python"))


class Mixed(nn.Module):
    """Has a block of EfficientNet, of ConvNeXt and of a ViT, and tensors that are frozen, tied, empty or unused."""

    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(3, 8, 3, 2, 1, bias=False), nn.BatchNorm2d(8, eps=1e-3), nn.SiLU())
        self.gate = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Conv2d(8, 8, 1), nn.Sigmoid())
        self.project = nn.Sequential(nn.Conv2d(8, 8, 1), nn.BatchNorm2d(8).requires_grad_(False))
        self.depthwise = nn.Conv2d(8, 8, 7, padding=3, groups=8)
        self.mlp = nn.Sequential(nn.LayerNorm(8), nn.Linear(8, 8), nn.GELU(), nn.Linear(8, 8))
        self.mlp[3].weight = self.mlp[1].weight
        self.patches = nn.Conv2d(8, 16, 4, 4)
        self.token = nn.Parameter(torch.randn(1, 1, 16))
        self.registers = nn.Parameter(torch.empty(1, 0, 16))
        self.positions = nn.Parameter(torch.randn(1, 16, 3, 3))
        self.block = nn.TransformerEncoderLayer(16, 2, 16, dropout=0, batch_first=True)
        self.fc = nn.Sequential(nn.Linear(16, 2))

    def forward(self, images):
        x = self.stem(images)
        x = x + self.project(x * self.gate(x))
        x = x + self.mlp(self.depthwise(x).permute(0, 2, 3, 1)).permute(0, 3, 1, 2)

        x = self.patches(x)
        x = x + functional.interpolate(self.positions, x.shape[2:], mode="bicubic")
        learnt = [each.expand(len(x), -1, -1) for each in (self.token, self.registers)]
        tokens = torch.cat([*learnt, x.flatten(2).mT], 1)
        return self.block(tokens).mean(1)


class Rare(nn.Module):
    """Has the operators and patterns that `Mixed` lacks."""

    def __init__(self):
        super().__init__()
        self.first = nn.BatchNorm2d(3, affine=False)
        self.oblong = nn.Conv2d(3, 8, (1, 3), padding=(0, 2), dilation=2, padding_mode="reflect")
        self.grouped = nn.Conv2d(8, 8, 1, 2, groups=2)
        self.norms = nn.ModuleList(nn.BatchNorm2d(8) for _ in range(3))
        self.group = nn.GroupNorm(2, 8)
        self.slopes = nn.PReLU(4)
        self.exponent = nn.Parameter(torch.tensor(2.5))
        self.table = nn.Parameter(torch.randn(3))
        self.register_buffer("places", torch.arange(16).view(4, 4) % 3)

    def forward(self, images):
        x = self.grouped(self.oblong(self.first(images) + images))
        x = (self.norms[0](x) + self.norms[1](x.flip(3))).relu() + functional.hardswish(self.norms[2](x)) + x
        left, right = self.group(x).chunk(2, 1)
        x = functional.max_pool2d(self.slopes(left), 3, 2, ceil_mode=True) + functional.avg_pool2d(right, 3, 2, 1)

        rows = functional.pad(x.roll(1, 2), (1, 0, 0, 2))[..., ::2].flatten(2)[:, None]
        mixed = (rows @ rows.mT).softmax(-1) @ rows
        attended = functional.scaled_dot_product_attention(rows, mixed, rows, self.table[self.places])
        pooled = x.clamp(min=0.1).pow(self.exponent).sum((2, 3))
        y = attended.amax((1, 3)) + functional.normalize(pooled) - x.std((2, 3)) + torch.ones(len(x), 4)

        parts = [getattr(y, name)() for name in ["tanh", "sin", "cos", "erf", "abs", "neg", "exp", "square", "detach"]]
        activations = ["elu", "mish", "softplus", "hardsigmoid", "hardswish", "relu6", "silu"]
        parts += [getattr(functional, name)(y) for name in activations]
        parts += [getattr(pooled, name)() for name in ["log", "sqrt", "rsqrt", "reciprocal"]]
        parts += [functional.leaky_relu(y - 2, 0.2), functional.hardtanh(y - 1), functional.gelu(y, approximate="tanh")]
        return torch.cat([*parts, y.maximum(pooled), y.minimum(pooled)], 1)


def of_timm(name, pixels=64, **options):
    def create():
        import timm

        return timm.create_model(name, num_classes=0, **options)

    return create, [pixels]


def of_torchvision(name, head, **options):
    def create():
        import torchvision

        module = getattr(torchvision.models, name)(**options)
        setattr(module, head, nn.Identity())
        return module

    return create, [64]


def of_transformers(name, pixels, **options):
    def create():
        import transformers

        config = getattr(transformers, f"{name}Config")(hidden_size=384, num_attention_heads=6, **options)
        return getattr(transformers, f"{name}Model")(config)

    return create, [pixels]


def of_ultralytics(name):
    def create():
        from ultralytics.nn.tasks import DetectionModel

        detector = DetectionModel(f"{name}.yaml", verbose=False)
        return nn.Sequential(*detector.model[: len(detector.yaml["backbone"])], nn.AdaptiveAvgPool2d(1), nn.Flatten())

    return create, [64]


TINY = {"mixed": (Mixed, [32, 16]), "rare": (Rare, [16])}
VIT = {"image_size": 64, "patch_size": 16, "num_layers": 12, "num_heads": 3, "hidden_dim": 192, "mlp_dim": 768}
PUBLISHED = {
    "resnet50": of_timm("resnet50"),
    "resnext50": of_timm("resnext50_32x4d"),
    "regnety": of_timm("regnety_008"),
    "efficientnet_b0": of_timm("efficientnet_b0"),
    "tf_efficientnetv2_s": of_timm("tf_efficientnetv2_s"),
    "mobilenetv4": of_timm("mobilenetv4_conv_small"),
    "convnext_tiny": of_timm("convnext_tiny", drop_path_rate=0.1),
    "convnextv2": of_timm("convnextv2_atto"),
    "vit_tiny": of_timm("vit_tiny_patch16_224", dynamic_img_size=True),
    "deit3_small": of_timm("deit3_small_patch16_224", img_size=64, drop_path_rate=0.1),
    "dinov2_small": of_timm("vit_small_patch14_dinov2", 56, dynamic_img_size=True),
    "dinov3_small": of_timm("vit_small_patch16_dinov3"),
    "eva02_tiny": of_timm("eva02_tiny_patch14_224", 56, img_size=56),
    "swin_tiny": of_timm("swin_tiny_patch4_window7_224", 128, img_size=128, window_size=4),
    "densenet121": of_timm("densenet121"),
    "efficientvit_b0": of_timm("efficientvit_b0"),
    "hgnetv2_b0": of_timm("hgnetv2_b0"),
    "tv_efficientnet_b0": of_torchvision("efficientnet_b0", "classifier"),
    "tv_swin_t": of_torchvision("swin_t", "head"),
    "tv_vit": of_torchvision("VisionTransformer", "heads", **VIT),
    "hf_dinov2": of_transformers("Dinov2", 56, image_size=518),
    "hf_dinov3": of_transformers("DINOv3ViT", 64),
    **{name: of_ultralytics(name) for name in ["yolov8n", "yolo11n", "yolo26n"]},
}
ALL = TINY | PUBLISHED | {"convnext_atto": of_timm("convnext_atto"), "resnet18": of_torchvision("resnet18", "fc")}


def build(name):
    torch.manual_seed(0)
    module = ALL[name][0]().train()
    # No zero may hide a branch.
    with torch.no_grad():
        for tensor in module.parameters():
            if tensor.dim() == 1 or not tensor.any():
                tensor += 0.1 * torch.randn_like(tensor)
    return module


def reference(module, sizes):
    from m2t_backbone._tracer import InFloat64

    def features(images):
        # Some modules cast to float32 in places.
        with InFloat64():
            output = module(images)
        return getattr(output, "pooler_output", output)

    module.double().eval()
    norms = [layer for layer in module.modules() if isinstance(layer, nn.BatchNorm2d)]
    tensors = {}
    for case, n_images, pixels in [("fixed", 1, sizes[0]), ("few", 3, sizes[0]), ("more", 7, sizes[-1])]:
        for layer in norms:
            layer.training = case != "fixed"
        images = torch.randn(n_images, 3, pixels, pixels, dtype=torch.float64)
        output = features(images)
        direction = torch.randn_like(output)
        module.zero_grad()
        output.backward(direction)

        found = {f"module.{name}": each.grad for name, each in module.named_parameters() if each.grad is not None}
        found |= {"images": images, "features": output.detach(), "direction": direction}
        tensors |= {f"{case}.{name}": tensor.contiguous() for name, tensor in found.items() if tensor.numel()}
    return tensors


if __name__ == "__main__":
    import m2t_backbone

    warnings.simplefilter("ignore")
    folder, *words = sys.argv[1:]
    for word in words:
        for name in {"tiny": TINY, "published": PUBLISHED}.get(word, [word]):
            module, sizes = build(name), ALL[name][1]
            m2t_backbone.save(module, Path(folder, f"{name}.safetensors"), pixels=sizes)
            save_file(reference(module, sizes), Path(folder, f"{name}.reference"))
