"""Repeats three steps of each published method with lightly's heads, losses, optimizers and schedules.

NAME.npz in the current folder has m2t's first state, inputs and last state; see integration/presets.rs. The settings
below are those of the sources that docs/imagenet.md names, at that test's sizes.
"""

import copy
import sys
from dataclasses import dataclass, field
from pathlib import Path

import numpy
import torch
from lightly import loss as losses
from lightly.models.modules import heads
from lightly.models.utils import update_momentum
from lightly.utils.lars import LARS
from lightly.utils.scheduler import cosine_schedule, linear_warmup_schedule
from loss_steps import Noise
from torch import nn
from torch.nn import functional as F
from torchvision.models.resnet import Bottleneck, ResNet

sys.path.insert(0, str(Path(__file__).parents[1] / "parity"))
import dropping  # noqa: E402

BATCH, HIDDEN, LOW, N_PROTOTYPES, N_STEPS = 16, 24, 8, 12, 4


@dataclass
class Method:
    projector: nn.Module
    loss: object
    """Takes the student's outputs, the teacher's, and the method."""
    optimizer: type
    lr256: float
    decay: float
    final_lr_share: float = 0.001
    final_decay: float | None = None
    vectors: dict = field(default_factory=lambda: {"weight_decay": 0.0})
    """What differs for biases and norms."""
    momentum: float | None = None
    predictor: nn.Module | None = None
    criterion: nn.Module | None = None
    clip: object = None


def resnet50():
    network = ResNet(Bottleneck, [1, 1, 1, 1], width_per_group=1)
    network.conv1, network.bn1, network.fc = nn.Conv2d(3, 4, 7, 2, 3, bias=False), nn.BatchNorm2d(4), nn.Identity()
    network.inplanes, network.base_width = 4, 64
    for stage, n_blocks in enumerate([3, 4, 6, 3]):
        setattr(network, f"layer{stage + 1}", network._make_layer(Bottleneck, 4 << stage, n_blocks, 1 + (stage > 0)))
    return network


class Vit(nn.Module):
    def __init__(self, state):
        super().__init__()
        self.names = [name for name in state if name.startswith("module.")]
        self.weights = nn.ParameterList(state[name].clone() for name in self.names)

    def forward(self, images, is_kept=None):
        rates = torch.linspace(0, 0.1, 12).repeat_interleave(2)
        factors = torch.ones(len(images), 24) if is_kept is None else is_kept / (1 - rates)
        is_seen = torch.ones(len(images), (images.shape[-1] // 16) ** 2, dtype=torch.bool)
        return dropping.encode(images, dict(zip(self.names, self.weights, strict=True)), is_seen, factors)


class SwavHead(heads.SwaVProjectionHead):
    def __init__(self, width):
        super().__init__(width, HIDDEN, LOW)
        self.last_layer = nn.utils.weight_norm(nn.Linear(LOW, N_PROTOTYPES, bias=False))
        self.last_layer.weight_g.requires_grad_(False).fill_(1)

    def forward(self, x):
        return self.last_layer(F.normalize(super().forward(x)))


def byol(student, teacher, _):
    return sum(2 * losses.NegativeCosineSimilarity()(teacher[1 - view], student[view]) for view in (0, 1))


def moco_v3(student, teacher, _):
    """Algorithm 1 of the paper, at a temperature of 1."""
    scores = [F.normalize(student[view]) @ F.normalize(teacher[1 - view]).T for view in (0, 1)]
    return sum(2 * F.cross_entropy(own, torch.arange(BATCH)) for own in scores)


def dino(student, teacher, method):
    return method.criterion(teacher, student, teacher_temp=0.04)


def clip_each(parameters):
    for parameter in parameters:
        nn.utils.clip_grad_norm_(parameter, 3.0)


def methods():
    def dino_with(width, optimizer, lr256, decay, **more):
        head = heads.DINOProjectionHead(width, HIDDEN, LOW, N_PROTOTYPES)
        criterion = losses.DINOLoss(N_PROTOTYPES)
        return Method(head, dino, optimizer, lr256, decay, momentum=0.996, criterion=criterion, **more)

    def of_pair(criterion, factor=1):
        return lambda student, *_: factor * criterion(*student)

    def lejepa(student, *_):
        views = torch.stack(student)
        return losses.LeJEPALoss(sigreg_num_vectors=12).double()(global_proj=views[:2], local_proj=views[2:])

    def swav(student, *_):
        return losses.SwaVLoss()(student[:2], student[2:])

    sizes, of_predictor = (128, HIDDEN, LOW), heads.BYOLPredictionHead(LOW, HIDDEN, LOW)
    simclr, barlow_twins = of_pair(losses.NTXentLoss(0.1), 2), of_pair(losses.BarlowTwinsLoss(5e-3))
    slow_vectors = {"weight_decay": 0.0, "lr": 0.0048 * BATCH / 256}
    return {
        "byol_resnet50": Method(
            heads.BYOLProjectionHead(*sizes), byol, LARS, 0.45, 1e-6, momentum=0.99, predictor=of_predictor
        ),
        "simclr_resnet50": Method(heads.SimCLRProjectionHead(*sizes), simclr, LARS, 0.3, 1e-4, 0.0),
        "moco_v3_resnet50": Method(
            heads.MoCoProjectionHead(*sizes, batch_norm=True),
            *(moco_v3, LARS, 0.6, 1e-6, 0.0),
            momentum=0.99,
            predictor=copy.deepcopy(of_predictor),
        ),
        "swav_resnet50": Method(SwavHead(128), swav, LARS, 4.8 / 16, 1e-6, vectors={}),
        "barlow_twins_resnet50": Method(
            heads.BarlowTwinsProjectionHead(*sizes), barlow_twins, LARS, 0.2, 1.5e-6, vectors=slow_vectors
        ),
        "vicreg_resnet50": Method(
            heads.VICRegProjectionHead(*sizes, num_layers=2), of_pair(losses.VICRegLoss()), LARS, 0.5, 1e-6, 0.01
        ),
        "dino_resnet50": dino_with(128, torch.optim.SGD, 0.03, 1e-4, clip=lambda all: nn.utils.clip_grad_norm_(all, 3)),
        "dino_vit_small": dino_with(192, torch.optim.AdamW, 5e-4, 0.04, final_decay=0.4, clip=clip_each),
        "lejepa_vit_small": Method(
            heads.LeJEPAProjectionHead(192, HIDDEN, LOW), lejepa, torch.optim.AdamW, 5e-4 / 2, 0.05, vectors={}
        ),
    }


def named(encoder, projector, predictor=None):
    """Returns the tensors by m2t's names. Its linear layers have a bias even before a norm."""
    is_vit = isinstance(encoder, Vit)
    tensors = dict(zip(encoder.names, encoder.weights, strict=True)) if is_vit else encoder.state_dict(keep_vars=True)
    linears = [layer for layer in projector.layers if isinstance(layer, nn.Linear)]
    norms = [layer for layer in projector.layers if isinstance(layer, nn.BatchNorm1d)]

    names = [("fc.0", "fc.1"), *[("fc.middle.0", "fc.middle.1")] * (len(linears) - 2), ("fc.3", "fc.last_norm")]
    layers = {name: layer for (name, _), layer in zip(names, linears, strict=True)}
    layers |= {name: layer for (_, name), layer in zip(names, norms, strict=False)}
    if predictor:
        layers |= {f"fc.{4 + number}": layer for number, layer in enumerate(predictor.layers)}
    for name, layer in layers.items():
        if isinstance(layer, nn.Linear) and layer.bias is None:
            layer.bias = nn.Parameter(torch.zeros(layer.out_features))
        tensors |= layer.state_dict(prefix=f"{name}.", keep_vars=True)
    return {name: x for name, x in tensors.items() if x.is_floating_point()}


def outputs(modules, views, is_kept, are_joined):
    """Only the large views change the running statistics."""
    encoder, *later = modules
    results = []
    for numbers in filter(None, (range(2), range(2, len(views)))):
        for norm in (layer for module in modules for layer in module.modules()):
            norm.momentum = 0.1 if 0 in numbers else 0.0
        for batch in [list(numbers)] if are_joined else [[number] for number in numbers]:
            draws = [] if is_kept is None else [is_kept[batch].flatten(0, 1)]
            features = encoder(torch.cat([views[number] for number in batch]), *draws)
            results += nn.Sequential(*later)(features).chunk(len(batch))
    return results


def train(name, method, arrays, noise):
    """Returns the last state."""
    first = {key.removeprefix("first.student."): x for key, x in arrays.items() if key.startswith("first.student.")}
    encoder = Vit(first) if "vit" in name else resnet50()
    student = [encoder, method.projector, *filter(None, [method.predictor])]
    tensors = named(*student)
    last_layer = getattr(method.projector, "last_layer", None)
    if last_layer:
        tensors[f"loss.{name.split('_')[0]}.prototypes"] = last_layer.weight_v
        last_layer.weight = last_layer.weight.detach()
    with torch.no_grad():
        for key, x in tensors.items():
            x.copy_(first[key])
    teacher = copy.deepcopy(student[:2])

    parameters = [x for x in tensors.values() if x.requires_grad]
    groups = [{"params": [x for x in parameters if x.ndim > 1]}, {"params": [x for x in parameters if x.ndim == 1]}]
    groups[1] |= method.vectors
    peak = method.lr256 * BATCH / 256
    own = {} if method.optimizer is torch.optim.AdamW else {"momentum": 0.9}
    optimizer = method.optimizer(groups, lr=peak, weight_decay=method.decay, **own)
    shares = [group["lr"] / peak for group in optimizer.param_groups]

    for step in range(3):
        views = [x for key, x in arrays.items() if key.startswith(f"input.{step}.")]
        is_kept = views.pop() if "vit" in name else None

        # lightly's cosines end one step earlier than those of the methods' authors.
        rate = cosine_schedule(step - 1, N_STEPS, peak, peak * method.final_lr_share) if step else None
        for group, share in zip(optimizer.param_groups, shares, strict=True):
            group["lr"] = share * (rate or linear_warmup_schedule(step, 1, 1e-6, peak))
        decay = cosine_schedule(step, N_STEPS + 1, method.decay, method.final_decay or method.decay)
        optimizer.param_groups[0]["weight_decay"] = decay

        with torch.no_grad():
            targets = outputs(teacher, views[:2], None, False) if method.momentum else None
        predictions = outputs(student, views, is_kept, not method.momentum)
        optimizer.zero_grad()
        with Noise(noise[str(step)]):
            loss = method.loss(predictions, targets, method)
        loss.backward()
        if last_layer and step == 0:
            last_layer.weight_v.grad.zero_()
        if method.clip:
            method.clip(parameters)
        optimizer.step()

        if method.momentum:
            with torch.no_grad():
                if last_layer:
                    # m2t moves these at the start of the next step.
                    used = teacher[1].last_layer.weight_v.clone()
                momentum = cosine_schedule(step + 1, N_STEPS + 1, method.momentum, 1.0)
                update_momentum(nn.ModuleList(student[:2]), nn.ModuleList(teacher), momentum)

    state = {f"student.{key}": x for key, x in tensors.items()}
    if method.momentum:
        state |= {f"teacher.{key}": x for key, x in named(*teacher).items()}
    if method.criterion:
        state["student.loss.dino.centre"] = method.criterion.center[0, 0]
        state["student.loss.dino.teacher_prototypes"] = used
    return state


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    torch.set_num_threads(1)
    every = methods()
    assert {file.stem for file in Path().glob("*_*.npz")} == every.keys()

    wrong = []
    for name, method in every.items():
        arrays = {key: torch.from_numpy(x) for key, x in numpy.load(f"{name}.npz").items()}
        expected = train(name, method, arrays, numpy.load("noise.npz"))
        sides = ("last.student.", "last.teacher.") if method.momentum else "last.student."
        assert {key.removeprefix("last.") for key in arrays if key.startswith(sides)} == expected.keys(), name

        errors = {}
        for key, x in expected.items():
            change = (x - arrays[f"first.{key}"]).norm()
            errors[key] = ((arrays[f"last.{key}"] - x).norm() / (change + 1e-7)).item()
        worst = max(errors, key=errors.get)
        print(f"{name}: {errors[worst]:.1e} of the change of {worst}")
        wrong += [f"{name} {key}: {error:.1e}" for key, error in errors.items() if not error < 1e-4][:3]
    assert not wrong, "\n".join(wrong)
