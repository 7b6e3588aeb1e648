"""Composes small modules at random. Each must be refused for a reason, or keep its features and gradients.

    random_modules.py FIRST_SEED COUNT

The reference is a twin from the same seed, which the exporter has never seen.
"""

import collections
import json
import random
import sys
import tempfile
import warnings
from pathlib import Path

import m2t_backbone
import torch
from m2t_backbone._evaluation import evaluate
from safetensors import safe_open
from safetensors.torch import load_file
from stored_graph import read_node
from torch import nn
from torch.utils.checkpoint import checkpoint

PIXELS = 8


class Calls(nn.Module):
    def __init__(self, function, **owned):
        super().__init__()
        self.function = function
        for name, part in owned.items():
            setattr(self, name, part)

    def forward(self, x):
        return self.function(x)


def conv():
    return nn.Conv2d(4, 4, 1)


def closure(one, other):
    return Calls(lambda x: x + other(one(x).tanh()), one=one, other=other)


def captured_parameter(one, _):
    weight = one.weight
    return Calls(lambda x: nn.functional.conv2d(x, weight), one=one)


def forward_hook(one, other):
    one.register_forward_hook(lambda _, inputs, output: output + other(inputs[0]))
    return Calls(one.__call__, one=one, other=other)


def watching_hook(one, _):
    one.weight.register_hook(lambda gradient: None)
    return one


def tied(one, other):
    other.weight = one.weight
    return nn.Sequential(one, nn.Tanh(), other)


def shared_memory(one, other):
    other.weight.data = one.weight.data
    return nn.Sequential(one, nn.Tanh(), other)


def adjacent_memory(one, other):
    one.bias.data, other.bias.data = torch.randn(4, 2).unbind(1)
    return nn.Sequential(one, other)


def frozen(one, other):
    return nn.Sequential(one.requires_grad_(False), other)


def stopped_gradient(one, _):
    return Calls(lambda x: x + torch.no_grad()(one)(x), one=one)


def batch_norm(one, _):
    norm = nn.BatchNorm2d(4).train(random.random() < 0.5).requires_grad_(random.random() < 0.7)
    norm.running_mean.normal_()
    return nn.Sequential(one, norm)


def dropout(one, _):
    return nn.Sequential(one, nn.Dropout())


def checkpointed(one, _):
    is_reentrant = random.random() < 0.5
    return Calls(lambda x: checkpoint(one, x, use_reentrant=is_reentrant), one=one)


def parametrized(one, _):
    return nn.utils.parametrize.register_parametrization(one, "weight", nn.Tanh())


def unregistered(one, _):
    return Calls(lambda x: one(x))


def transposed_memory(one, other):
    other.weight.data = one.weight.data.transpose(0, 1)
    return nn.Sequential(one, other)


def stored_view(one, _):
    view = one.bias.detach().view(4, 1, 1)
    return Calls(lambda x: one(x) * view, one=one)


def stored_result(one, _):
    result = one.bias.view(4, 1, 1) + 1
    return Calls(lambda x: one(x) * result, one=one)


def gradient_hook(one, _):
    one.weight.register_hook(lambda gradient: gradient / 2)
    return one


def backward_hook(one, _):
    one.register_full_backward_hook(lambda _, of_inputs, __: (-of_inputs[0],))
    return one


def assigned_data(one, _):
    one.register_forward_pre_hook(lambda own, _: setattr(own.weight, "data", own.weight.data.clamp(-0.1, 0.1)))
    return one


ACCEPTED = [closure, captured_parameter, forward_hook, watching_hook, tied, shared_memory, adjacent_memory, frozen]
ACCEPTED += [stopped_gradient, batch_norm, dropout, checkpointed, parametrized]
REFUSABLE = [unregistered, transposed_memory, stored_view, stored_result, gradient_hook, backward_hook, assigned_data]
BLOCKS = ACCEPTED + REFUSABLE
WRAPPERS = [nn.Sequential, nn.DataParallel, lambda inner: Calls(inner.forward, inner=inner, unused=conv())]


def build(seed):
    """Consecutive seeds go through all blocks."""
    random.seed(seed)
    torch.manual_seed(seed)
    kinds = [BLOCKS[seed % len(BLOCKS)], *random.choices(ACCEPTED, k=random.randrange(4))]
    random.shuffle(kinds)

    module = nn.Conv2d(3, 4, 4, 4)
    for kind in kinds:
        module = random.choice(WRAPPERS)(nn.Sequential(module, kind(conv(), conv())))
    return module, kinds


def state_of(module):
    layers = [(list(vars(x)), x.training, len(x._forward_hooks), len(x._forward_pre_hooks)) for x in module.modules()]
    tensors = module.state_dict(keep_vars=True).values()
    return layers, [(id(x), x.data_ptr(), x.requires_grad, x.grad, x.tolist()) for x in tensors]


def assert_trains_alike(twin, file):
    """Takes two steps of SGD, so that weights that should move together show."""
    about = json.loads(safe_open(file, "pt").metadata()["m2t_backbone"])
    graph = [read_node(node, about["constants"]) for node in about["graphs"][0]["nodes"]]
    tensors = {name: x.double().requires_grad_(name in about["parameters"]) for name, x in load_file(file).items()}
    for layer in twin.modules():
        layer.training &= not isinstance(layer, nn.Dropout)

    for _ in range(2):
        images, direction = torch.randn(5, 3, PIXELS, PIXELS), torch.randn(5, 4)
        expected = twin(images).mean((2, 3))
        found = evaluate(graph, images.double(), tensors, is_training=True).float()
        torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4)

        for features, weights in [(expected, twin.parameters()), (found, tensors.values())]:
            features.backward(direction)
            for weight in weights:
                weight.data -= 0 if weight.grad is None else 0.05 * weight.grad
                weight.grad = None
        for name, weight in twin.named_parameters(remove_duplicate=False):
            torch.testing.assert_close(tensors[about["tied"].get(name, name)].float(), weight, rtol=1e-3, atol=1e-4)


def check(seed, file):
    module, kinds = build(seed)
    print(seed, *(kind.__name__ for kind in kinds))
    before = state_of(module)
    try:
        m2t_backbone.save(module, file, pixels=PIXELS)
    except m2t_backbone.UnsupportedModule as refusal:
        assert set(kinds) & set(REFUSABLE) and "cannot trace" not in str(refusal)
        return "refused"
    finally:
        assert state_of(module) == before

    assert unregistered not in kinds, "a tensor that needs a gradient has become a constant"
    assert_trains_alike(build(seed)[0], file)
    return "equal"


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    first, count = map(int, sys.argv[1:])
    with tempfile.TemporaryDirectory() as folder:
        print(collections.Counter(check(seed, Path(folder, "module")) for seed in range(first, first + count)))
