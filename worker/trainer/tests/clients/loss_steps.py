"""Saves losses with state, and writes what PyTorch computes for them in three steps of SGD in float64.

Works in the current folder, where noise.npz has the uniform numbers that the trainer will draw. Writes NAME.loss,
cases.json and expected.npz; see integration/losses.rs.
"""

import inspect
import json
import math
import re
import warnings
from pathlib import Path

import lightly_losses
import m2t
import numpy
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode

N_IMAGES, LOW_DIM, FEATURE_DIM = 6, 16, 32


def wave(*shape):
    """Returns numbers that no release of PyTorch changes."""
    return (torch.arange(math.prod(shape), dtype=torch.float64).square().sin().view(shape) * 256).round().float() / 256


class Queue(nn.Module):
    """MoCo's, with a pointer that wraps around in the second step, and a counter beyond the integers of float32."""

    def __init__(self):
        super().__init__()
        self.register_buffer("queue", wave(80, LOW_DIM))
        self.register_buffer("pointer", torch.tensor(70))
        self.register_buffer("n_seen", torch.tensor([2**24 - 7, -(2**33) - 1]))

    def forward(self, predictions, targets, temperature=0.2):
        q, k = F.normalize(predictions[0]), F.normalize(targets[1])
        logits = torch.cat([(q * k).sum(1, keepdim=True), q @ self.queue.clone().T], 1) / temperature
        self.queue[(self.pointer + torch.arange(k.shape[0])) % 80] = k.detach()
        self.pointer = (self.pointer + k.shape[0]) % 80
        self.n_seen += k.shape[0]
        return {"contrast": -logits.log_softmax(1)[:, 0].mean(), "odd": (self.n_seen % 4).sum() * q.mean()}


class Neighbours(nn.Module):
    """NNCLR's support set, whose length is a key, and whose first values are random."""

    def __init__(self, low_dim, length=4096):
        super().__init__()
        self.register_buffer("support", torch.randn(length, low_dim))
        self.scale = nn.Parameter(torch.tensor(1.5))

    def forward(self, projections, predictions, progress, margin=1, shift=0.5):
        z = F.normalize(projections[0]).detach()
        nearest = self.support[(z @ F.normalize(self.support).T).argmax(1)]
        self.support = torch.cat([z, self.support[: -z.shape[0]]])
        return F.relu(margin + shift * progress - self.scale * (nearest * predictions[1]).sum(1)).mean()


class Centres(nn.Module):
    """Each buffer changes in another way."""

    def __init__(self):
        super().__init__()
        for name in ("in_place", "rebound", "by_data", "assigned", "if_learning", "one", "other", "reset"):
            self.register_buffer(name, wave(LOW_DIM) * len(name))
        self.register_buffer("zeros", torch.zeros(LOW_DIM))
        self.register_buffer("is_even", torch.tensor(True))
        self.norm = nn.BatchNorm1d(LOW_DIM)
        self.head = nn.Linear(FEATURE_DIM, LOW_DIM)
        self.head.weight.data, self.head.bias.data = wave(LOW_DIM, FEATURE_DIM), wave(LOW_DIM)

    def move(self, x):
        if x.requires_grad:
            self.if_learning += x.detach().mean(0)

    def forward(self, features, projections, targets):
        x = self.norm(projections[0]) + self.head(features[1])
        before = self.assigned.data
        centre = self.in_place + self.rebound + self.by_data.data + self.if_learning + self.one + self.reset
        mean = x.detach().mean(0)

        self.in_place.lerp_(mean, 0.25)
        self.rebound = self.rebound * 0.5 + mean
        self.by_data.data[::2] += mean[1::2]
        self.assigned.data = self.assigned + mean
        self.assigned.mul_(0.5)
        self.one, self.other = self.other, self.one
        self.reset = self.zeros.clone()
        self.is_even = ~self.is_even
        copy = torch.zeros_like(x)
        copy[:] = projections[1]
        for view in (copy, targets[0], 2 * projections[2].detach()):
            self.move(view)

        return (x - centre - before * self.assigned * self.is_even + self.head.bias.data).square().mean()


class Replaced(nn.Module):
    """Gets a tensor that was made outside the call, and keeps a batch."""

    def __init__(self):
        super().__init__()
        self.register_buffer("weights", wave(LOW_DIM))
        self.register_buffer("later", wave(LOW_DIM).flip(0))
        self.register_buffer("last", torch.zeros(N_IMAGES, LOW_DIM))

    def forward(self, projections):
        table = torch.as_tensor(numpy.arange(2048.0).reshape(-1, LOW_DIM) / 2048, dtype=projections.dtype)
        loss = ((projections[0] - self.last) * self.weights @ table.T).square().sum() / len(projections[0])
        self.weights = self.later
        self.last = projections[1].detach()
        return loss


class Layers(nn.Module):
    """Has DINO's last layer, and a BatchNorm with frozen statistics."""

    def __init__(self):
        super().__init__()
        self.last = nn.utils.weight_norm(nn.Linear(LOW_DIM, 8, bias=False))
        self.last.weight_g.requires_grad = False
        self.norm = nn.BatchNorm1d(LOW_DIM).eval()
        self.norm.running_mean, self.norm.running_var = wave(LOW_DIM), wave(LOW_DIM) + 2

    def forward(self, projections):
        return self.last(self.norm(projections.mT).mT).logsumexp(2).mean()


PRETRAINED = wave(80, LOW_DIM)
OFFSETS = {torch.float32: wave(80), torch.float64: wave(80).double()}


class Constructed(nn.Module):
    """Starts from large tensors that its constructor has not made, and from layers."""

    def __init__(self, low_dim, feature_dim, gain=2.0):
        super().__init__()
        self.prototypes = nn.Parameter(PRETRAINED.to(torch.get_default_dtype(), copy=True))
        self.offsets = nn.Parameter(OFFSETS[torch.get_default_dtype()])
        self.head = nn.Linear(feature_dim, low_dim)
        self.head.bias.data = torch.ones(low_dim) * gain
        self.register_buffer("unused", torch.empty(0))

    def forward(self, features, projections):
        return ((self.head(features) - projections) @ self.prototypes.T + self.offsets).logsumexp(2).mean()


class Draws(nn.Module):
    def forward(self, projection, target, noise=0.5, n_drawn=3):
        n = projection.shape[0]
        kept = torch.empty_like(projection).bernoulli_(0.5) + torch.empty(n, 1).uniform_(1, 3).normal_(1, 2)
        noisy = projection * kept + noise * torch.randn_like(projection) * torch.rand(n, 1)
        return (noisy - target[torch.randperm(n)])[torch.randint(n, (n_drawn,))].square().mean()


# By name: the loss, and the keys that differ from its defaults.
OWN = {
    "queue": (lambda: Queue(), {"temperature": 0.5}),
    "neighbours": (Neighbours, {"length": 80, "margin": 2.5}),
    "centres": (lambda: Centres(), {}),
    "replaced": (lambda: Replaced(), {}),
    "layers": (lambda: Layers(), {}),
    "constructed": (Constructed, {"gain": 3.0}),
    "draws": (lambda: Draws(), {"noise": 2.0, "n_drawn": 5}),
}


class Noise(TorchDispatchMode):
    """Makes PyTorch's random operators take the given uniform numbers, in their order."""

    def __init__(self, numbers):
        super().__init__()
        self.numbers = torch.from_numpy(numbers)

    def uniform(self, shape):
        drawn, self.numbers = self.numbers[: math.prod(shape)], self.numbers[math.prod(shape) :]
        return drawn.view(shape).clone()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        uniform = self.uniform
        draws = {
            "rand": uniform,
            "randn": lambda shape: torch.special.ndtri(uniform(shape)),
            "randn_like": lambda x: torch.special.ndtri(uniform(x.shape)),
            "randperm": lambda n: uniform([n]).argsort(),
            "randint": lambda n, shape: (uniform(shape) * n).long(),
            "bernoulli_": lambda x, p=0.5: x.copy_(uniform(x.shape) < p),
            "uniform_": lambda x, low, high: x.copy_(low + (high - low) * uniform(x.shape)),
            "normal_": lambda x, mean, std: x.copy_(mean + std * torch.special.ndtri(uniform(x.shape))),
        }
        if torch.Tag.nondeterministic_seeded in operator.tags:
            return draws[operator.overloadpacket.__name__](*args)
        return operator(*args, **(kwargs or {}))


def call(function, available):
    return function(**{name: available[name] for name in inspect.signature(function).parameters if name in available})


def state_of(module):
    """Returns the tensors as a run names and keeps them."""
    state = {}
    for name, x in (*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)):
        kept = torch.stack([x // 2**24, x % 2**24]) if x.dtype == torch.int64 else x
        state[name.lower().replace(".", "_")] = kept.detach().double().flatten().clone()
    return state


def steps(loss, n_views, keys, noise):
    """Returns the arrays of each step, and the names of the tensors that have changed."""
    torch.set_default_dtype(torch.float64)
    with Noise(noise["start"]):
        sizes = {"low_dim": LOW_DIM, "feature_dim": FEATURE_DIM}
        module = call(loss, sizes | keys) if inspect.isclass(loss) else loss.double()
    first = state_of(module)

    arrays = {}
    for step in range(3):
        widths = {"features": FEATURE_DIM, "projections": LOW_DIM, "predictions": LOW_DIM}
        views = {name: torch.randn(n_views, N_IMAGES, width, requires_grad=True) for name, width in widths.items()}
        inputs = views | {"targets": torch.randn(2, N_IMAGES, LOW_DIM)}
        pair = {"projection": views["projections"][0], "target": inputs["targets"][1]}
        with Noise(noise[str(step)]):
            terms = call(module.forward, inputs | pair | keys | {"large_views": 2, "progress": torch.tensor(step / 4)})

        terms = torch.stack([term.sum() for term in (terms.values() if isinstance(terms, dict) else [terms])])
        parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        leaves = [*views.values(), *parameters]
        gradients = torch.autograd.grad(terms.sum(), leaves, materialize_grads=True)
        with torch.no_grad():
            for parameter, gradient in zip(parameters, gradients[3:], strict=True):
                parameter -= 0.125 * gradient

        own = inputs | {"terms": terms, "gradients": torch.cat([gradient.flatten() for gradient in gradients[:3]])}
        own |= {f"state.{name}": x for name, x in state_of(module).items()}
        arrays |= {f"{step}.{name}": x.detach().numpy() for name, x in own.items()}
    torch.set_default_dtype(torch.float32)
    return arrays, {name for name, x in state_of(module).items() if not torch.equal(x, first[name])}


def save(loss, name):
    """Returns the names of the file's state."""
    before = {} if inspect.isclass(loss) else state_of(loss)
    generator = torch.get_rng_state()
    sizes = {"batch_size": N_IMAGES} if name in ("replaced", "lightly_macl") else {}
    file = m2t.save_loss(loss, f"{name}.loss", low_dim=LOW_DIM, feature_dim=FEATURE_DIM, views=4, **sizes)

    torch.testing.assert_close({} if inspect.isclass(loss) else state_of(loss), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), generator), name
    return set(re.findall(r"\n(?:buffer|parameter) (\w+)", file.read_text(errors="replace")))


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    torch.manual_seed(0)
    noise = dict(numpy.load("noise.npz"))
    saved = OWN | {f"lightly_{name}": (make, {}) for name, make in lightly_losses.WRAPPED.items()}
    every = {name: (make, 2, keys) for name, (make, keys) in saved.items()} | lightly_losses.NAMED

    cases, expected, wrong = [], {}, []
    for name, (make, n_small, keys) in every.items():
        loss = make if inspect.isclass(make) else make()
        try:
            declared = save(loss, name) if name in saved else None
        except m2t.InputError as error:
            wrong.append(f"{name}: {error}")
            continue
        arrays, changed = steps(loss, 2 + n_small, keys, noise)
        if declared is not None and not changed <= declared:
            wrong.append(f"{name} loses {changed - declared}")
        cases.append({"name": name, "n_small_views": n_small, "keys": keys})
        expected |= {f"{name}.{key}": array for key, array in arrays.items()}

    Path("cases.json").write_text(json.dumps(cases))
    numpy.savez("expected.npz", **expected)
    assert not wrong, "\n".join(wrong)
