"""Which features, maps, normalisation and BatchNorm modes the exporter finds, also inside wrappers. Trains nothing."""

import json

import m2t_backbone
import timm
import torch
import torchvision
import transformers
from checks import caught
from m2t_backbone._evaluation import evaluate
from safetensors import safe_open
from stored_graph import read_node
from torch import nn

TINY = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
TINY |= {"image_size": 16, "patch_size": 8}


class Task(nn.Module):
    def __init__(self, function, **parts):
        super().__init__()
        self.function = function
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, images):
        return self.function(images)


def saved(module, expected=None, scale=1, pixels=16, **options):
    """Returns the description and the warnings. The graph must give the features of the function `expected`."""
    _, said = caught(m2t_backbone.save, module, "module.safetensors", pixels=pixels, **options)
    about = json.loads(safe_open("module.safetensors", "pt").metadata()["m2t_backbone"])

    if expected:
        images = scale * torch.randn(2, 3, 16, 16)
        graph = [read_node(node, about["constants"]) for node in about["graphs"][0]["nodes"]]
        tensors = {name: tensor.double() for name, tensor in module.eval().state_dict().items()}
        found = evaluate(graph, images.double(), tensors, is_training=False)
        torch.testing.assert_close(found.float(), expected(images), rtol=1e-4, atol=1e-5)
    return about, said


def refusal(module, **options):
    try:
        saved(module, **options)
    except m2t_backbone.UnsupportedModule as error:
        return str(error)
    raise AssertionError(f"{module} was not refused")


def map_layers(module, expected, **options):
    """At every size, the stored map must have the parts [N, C, H, W] that the function `expected` returns."""
    about, _ = saved(module, **options)
    tensors = {name: tensor.double() for name, tensor in module.eval().state_dict().items()}
    for graph in about["graphs"]:
        images = torch.randn(2, 3, graph["pixels"], graph["pixels"])
        nodes = [read_node(node, about["constants"]) for node in graph["nodes"]]

        for part, own in zip(graph["map"], expected(images), strict=True):
            found = evaluate(nodes[: part["node"] + 1], images.double(), tensors, is_training=False).float()
            if "tokens" in part["layout"]:
                found = found[:, part["layout"]["tokens"]["skipped"] :].unflatten(1, own.shape[2:])
            found = found if part["layout"] == "channels_first" else found.permute(0, 3, 1, 2)
            torch.testing.assert_close(found, own, rtol=1e-4, atol=1e-5)
    return about["map_layers"]


def vit(**options):
    sizes = {"img_size": 16, "patch_size": 8, "embed_dim": 8, "depth": 1, "num_heads": 1}
    return timm.create_model("vit_tiny_patch16_224", **sizes, **options)


def stage(n_inputs, n_outputs):
    return nn.Sequential(nn.Conv2d(n_inputs, n_outputs, 3, 2, 1), nn.BatchNorm2d(n_outputs), nn.SiLU())


def a_wrapped_classifier_gives_its_features_and_its_normalisation():
    model = vit(num_classes=7)
    head = nn.Linear(7, 2)
    for module in [
        model,
        nn.DataParallel(model),
        torch.compile(model),
        Task(lambda x: model.forward(x).softmax(1), model=model),
        Task(lambda x: {"logits": head(model(x))}, model=model, head=head),
        Task(lambda x: model.forward_head(model.forward_features(x)), model=model),
        nn.ModuleDict({"without_forward": model}),
    ]:
        about, _ = saved(module, lambda x: model.forward_features(x)[:, 0])
        assert about["mean_and_std"] == [[0.5] * 3] * 2 and about["n_unused"] >= 63

    about, _ = saved(Task(lambda x: model(2 * x - 1), model=model), lambda x: model.forward_features(2 * x - 1)[:, 0])
    assert about["mean_and_std"] == [[0] * 3, [1] * 3]
    assert "may be logits" in saved(nn.Sequential(model, nn.LayerNorm(7)))[1]
    assert saved(model, model, features="")[1] == ""
    assert "no layer 'neck'" in refusal(model, features="neck")


def models_of_transformers_give_their_pooled_features():
    ijepa = transformers.IJepaModel(transformers.IJepaConfig(**TINY))
    saved(nn.Sequential(ijepa), lambda x: ijepa(x).last_hidden_state.mean(1))

    dino = transformers.Dinov2ForImageClassification(transformers.Dinov2Config(**TINY))
    dino.activation_checkpointing_enable()
    saved(Task(lambda x: dino(pixel_values=x).logits, model=dino), lambda x: dino.dinov2(x).pooler_output)

    clip = transformers.CLIPModel(transformers.CLIPConfig(vision_config=TINY, text_config=TINY, projection_dim=4))
    saved(clip, lambda x: clip.visual_projection(clip.vision_model(x).pooler_output))
    assert "ViTModel" in refusal(transformers.ViTMAEModel(transformers.ViTMAEConfig(**TINY)))


def other_heads_are_left_out_or_reported():
    body = nn.Sequential(stage(3, 8), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    head = nn.Linear(8, 3)
    assert "classifier" in saved(Task(lambda x: head(body(x)), body=body, classifier=head), body)[1]
    assert "may be logits" in saved(nn.Sequential(body, head), lambda x: head(body(x)))[1]
    assert "may be logits" in saved(Task(lambda x: body(x) @ head.weight.T, body=body, classes=head.weight))[1]

    model = torchvision.models.VisionTransformer(16, 8, 1, 1, 8, 8)
    assert saved(nn.Sequential(model))[0]["readout"]["layer"] == "0.heads"

    first, gate = stage(3, 8), nn.Conv2d(8, 8, 1)
    gated = Task(lambda x: (y := first(x)) * gate(y).sigmoid(), first=first, fc=gate)
    assert saved(gated, lambda x: gated(x).mean((2, 3)))[1] == ""


def pyramids_and_u_nets_give_their_last_map():
    stages = nn.Sequential(stage(3, 4), stage(4, 8))
    encoder = Task(lambda x: [y := stages[0](x), stages[1](y)], stages=stages)
    decoder = nn.Sequential(nn.ConvTranspose2d(8, 4, 4, 4), nn.Conv2d(4, 1, 1))
    u_net = Task(lambda x: decoder(encoder(x)[-1]), encoder=encoder, decoder=decoder)

    for module in [encoder, u_net, nn.Sequential(stages, decoder)]:
        saved(module, lambda x: stages(x).mean((2, 3)))
    saved(u_net, lambda x: stages[0](x).mean((2, 3)), features="encoder.stages.0")


def only_deliberately_frozen_batch_norms_keep_their_statistics():
    def n_adapting(module):
        return json.dumps(saved(module)[0]).count("batch_norm")

    model = nn.Sequential(stage(3, 4), stage(4, 4), stage(4, 8))
    assert n_adapting(model.eval()[:2]) == 2
    model.train()[0].eval()
    assert n_adapting(model) == 2 and "1 of 3 BatchNorm" in saved(model)[1]
    for part in model.train():
        part[1].eval()
    assert n_adapting(model) == 0
    model.eval()[0].requires_grad_(False)
    assert n_adapting(model) == 2 and saved(model)[0]["n_frozen"] == 120


def channels_and_number_types_are_the_modules_own():
    grey = stage(1, 4)
    saved(grey, lambda x: grey(0.299 * x[:, :1] + 0.587 * x[:, 1:2] + 0.114 * x[:, 2:]).mean((2, 3)))
    assert "4 channels" in refusal(stage(4, 4))

    body = nn.Sequential(nn.Conv2d(3, 8, 1, bias=False), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    normed = nn.Sequential(body, nn.RMSNorm(8))
    saved(normed, normed, scale=1e-3)
    by_hand = Task(lambda x: body(x) * (body(x).square() + torch.finfo(x.dtype).eps).rsqrt(), body=body)
    assert "torch.float32" in refusal(by_hand)
    assert saved(vit(num_classes=0).bfloat16())[0]["n_unused"] == 0


def the_map_is_that_of_timm():
    def last(model, n_parts, norm=True):
        return lambda x: model.forward_intermediates(x, norm=norm, intermediates_only=True)[-n_parts:]

    # At 64 pixels, its stages are [4, 4, 4] and [2, 2, 2] in either layout.
    convnext = timm.models.ConvNeXt(depths=[1] * 4, dims=[2, 2, 4, 2], ls_init_value=1)
    assert map_layers(convnext, last(convnext, 2), pixels=[32, 64]) == ["stages.2", "stages.3"]

    swin = timm.models.SwinTransformer(16, 2, embed_dim=4, depths=[2, 1], num_heads=[1, 1], window_size=4)
    assert map_layers(swin, last(swin, 2)) == ["layers.0", "norm"]

    # With four registers, its nine tokens would also fill a square.
    for model in [vit(reg_tokens=4), vit(class_token=False, global_pool="map")]:
        assert map_layers(model, last(model, 1)) == ["norm"]

    # Only its last stage has its tokens in order.
    hiera = timm.models.Hiera((64, 64), embed_dim=2, stages=[1] * 4)
    assert map_layers(hiera, last(hiera, 1, norm=False), pixels=64) == ["blocks"]
    assert "[N, 16, 8] at 64 pixels, not the image's grid" in refusal(hiera, pixels=64, feature_map="blocks.2")


def positions_out_of_order_are_no_map():
    def module(arrange):
        mlp = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
        return nn.Sequential(nn.Conv2d(3, 4, 4, 4), Task(arrange), mlp, Task(lambda x: x.flatten(1, -2).mean(1)))

    channels_last = module(lambda x: x.permute(0, 2, 3, 1))
    for option in [None, "2"]:
        map_layers(channels_last, lambda x: [channels_last[:3](x).permute(0, 3, 1, 2)], feature_map=option)

    for arrange, pixels in [
        (lambda x: x.permute(0, 3, 2, 1), 16),
        (lambda x: x.reshape(-1, 16, 4), 16),
        (lambda x: x.reshape(-1, 4, 2, 2, 2, 2).transpose(3, 4).flatten(2).mT, 16),
        (lambda x: torch.cat([x.flatten(2).mT, torch.ones(len(x), 1, 4)], 1), 16),
        (lambda x: (x + x.flip(3)).flatten(2).mT, 16),
        (lambda x: x[..., :2, :2].flatten(2).mT, 16),
        (lambda x: (x if x.shape[2] == 4 else x.roll(1, 2)).flatten(2).mT, [16, 8]),
    ]:
        about, _ = saved(module(arrange), pixels=pixels)
        assert about["version"] == 2 and "map" not in about["graphs"][0]
        assert "not the image's grid in row-major order" in refusal(module(arrange), pixels=pixels, feature_map="2")


def named_layers_are_the_map_or_are_refused():
    model = nn.Sequential(stage(3, 4), stage(4, 4), stage(4, 8))
    model[1][2] = model[0][2]
    options = {"features": "1", "feature_map": ["1", "0.1"]}
    assert map_layers(model, lambda x: [model[0][:2](x), model[:2](x)], **options) == ["0.1", "1"]
    assert "map_layers" not in saved(model, feature_map=[])[0]

    for layers, words in [
        ("neck", "'neck', which is no layer"),
        (["0", "1", "2"], "one or two layers"),
        (model[0], "one or two layers"),
        (["1", "1"], "the same output"),
        ("0.2", "more than once"),
        ("2", "no tensor from which the features are computed"),
    ]:
        assert words in refusal(model, features="1", feature_map=layers), layers


torch.manual_seed(0)
the_map_is_that_of_timm()
positions_out_of_order_are_no_map()
named_layers_are_the_map_or_are_refused()
a_wrapped_classifier_gives_its_features_and_its_normalisation()
models_of_transformers_give_their_pooled_features()
other_heads_are_left_out_or_reported()
pyramids_and_u_nets_give_their_last_map()
only_deliberately_frozen_batch_norms_keep_their_statistics()
channels_and_number_types_are_the_modules_own()
