"""A user's module is a network for every command, or the exporter refuses it."""

from pathlib import Path

import m2t
import m2t_backbone
import onnxruntime
import timm
import torch
from backbone_modules import Mixed, Rare
from checks import assert_close, caught, draw_images, refusal, run_card
from safetensors.torch import save_file
from tools import embed, import_run, narrow_resnet, run, shaken
from torch import nn


def any_graph_exports_to_onnx():
    for module in [Rare().eval(), Mixed().eval()]:
        m2t_backbone.save(module, "any.safetensors", pixels=16)
        run("export", "any.safetensors", "--to", "any.onnx")
        session = onnxruntime.InferenceSession("any.onnx")
        for images in [torch.randn(1, 3, 16, 16), torch.randn(5, 3, 16, 16)]:
            assert_close(session.run(None, {"images": images.numpy()})[0], module(images).detach(), type(module))


def the_export_of_a_run_serves_every_command():
    draw_images("images", [(20, 20)] * 2)
    run("step", import_run("any.safetensors", "run"))
    for file in ["out.safetensors", "out.pth"]:
        run("export", "run", "--to", file)
        assert_close(embed(file), embed("run"), file)
    assert_close(embed(import_run("out.pth", "again")), embed("run"), "imported again")

    assert m2t.predict("out.safetensors", "../set/val", labels="../set/train").accuracy > 0
    assert m2t.probe("out.pth", "../set")["n"] == m2t.knn("out.pth", "../set")["n"] == 16
    assert "not among the image sizes of Mixed (16)" in run("knn", "run", "--data=../set", "--pixels=40", code=2)
    assert "state dict" in run("export", "run", "--to=out", "--format=timm", code=2)


def only_a_plain_vit_of_timm_is_exported_for_timm():
    def saved(name="vit_tiny_patch16_224", **options):
        sizes = {"img_size": 16, "patch_size": 4, "embed_dim": 12, "depth": 2, "num_heads": 2}
        with torch.no_grad():
            m2t_backbone.save(shaken(timm.create_model(name, **sizes, **options)), "vit.safetensors", pixels=16)
        return "vit.safetensors"

    trained = import_run(saved(), "vit-run")
    run("step", trained)
    for source in [trained, saved("vit_small_patch14_reg4_dinov2")]:
        run("export", source, "--to=for-timm", "--format=timm")
        assert_close(run_card("for-timm/README.md")["embed"]("images/00.png"), embed(source)[0], source)
        assert_close(embed("for-timm"), embed(source), f"{source} in m2t")

    # Their tensors are those of a plain ViT.
    for options in [{"act_layer": "relu"}, {"global_pool": "avg", "fc_norm": False}]:
        assert "plain ViT" in run("export", saved(**options), "--to=other", "--format=timm", code=2)


def resnet18_has_the_losses_of_the_built_in_network():
    module = narrow_resnet(4).train()
    save_file(module.state_dict(), "plain.safetensors")
    m2t_backbone.save(module, "own.safetensors", pixels=32)

    losses = []
    for name in ["plain", "own"]:
        import_run(f"{name}.safetensors", name, {"pixels": 32, "dtype": "float64", "encoder_statistics": "batch"})
        losses.append([float(run("step", name)) for _ in range(3)])
    assert_close(*losses, "losses", 1e-9)


class Reversed(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, gradient: -gradient)


class Odd(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.norm = nn.BatchNorm2d(4)
        self.scale = nn.Parameter(torch.ones(1))
        self.register_buffer("count", torch.ones(1))

    def forward(self, x):
        return self.function(self, x)


def what_would_train_as_something_else_is_refused():
    for function, words in [
        (lambda _, x: x.cumsum(1), "1 (Odd) uses aten.cumsum"),
        (lambda _, x: x if x.sum() > 0 else -x, "reads the values"),
        (lambda _, x: x - x.mean(0), "across the images"),
        (lambda _, x: x / len(x), "depends on the batch size"),
        (lambda _, x: x.relu() if len(x) > 64 else x, "depends on the batch size"),
        (lambda _, x: x + torch.randn_like(x), "random numbers"),
        (lambda _, x: Reversed.apply(x), "another gradient"),
        (lambda own, x: own.norm(own.norm(x)), "a second time"),
        (lambda own, x: x * own.count.add_(1), "changes 1.count"),
        (lambda own, x: x.relu() if own.training else x, "in training than in evaluation"),
        (lambda own, x: x * own.scale if x.shape[2] > 8 else x, "1.scale"),
    ]:
        module = nn.Sequential(nn.Conv2d(3, 4, 1), Odd(function))
        said = refusal(m2t_backbone.save, module, "odd.safetensors", pixels=[16, 8])
        assert words in said, (words, said)
        assert not Path("odd.safetensors").exists()

    module = nn.Sequential(nn.Conv2d(3, 4, 1), nn.Dropout())
    assert "without dropout" in caught(m2t_backbone.save, module, "dropout.safetensors", pixels=8)[1]


torch.set_grad_enabled(True)
what_would_train_as_something_else_is_refused()
any_graph_exports_to_onnx()
the_export_of_a_run_serves_every_command()
only_a_plain_vit_of_timm_is_exported_for_timm()
resnet18_has_the_losses_of_the_built_in_network()
