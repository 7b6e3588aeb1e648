"""State that no run could keep must be refused wherever it hides, and what only looks like state must not be.

losses.py calls `mistakes`.
"""

import collections
import dataclasses
import enum
import functools
import itertools
import logging
import random
import sys
import types
import warnings

import m2t
import numpy
import torch
from torch import nn

PACKAGE = types.ModuleType("package")
PACKAGE.inner = types.ModuleType("package.inner")
PACKAGE.inner.n_calls = 0
# A notebook's global, which has the name of an attribute that the losses use.
square = [object() for _ in range(1_000_001)]


@dataclasses.dataclass(slots=True)
class Slots:
    value: object = 0


class Shared:
    n_calls = 0

    @classmethod
    def count(cls):
        cls.n_calls += 1

    @property
    def next(self):
        PACKAGE.inner.n_calls += 1


class Kind(enum.Flag):
    SQUARE = enum.auto()
    MEAN = enum.auto()


@dataclasses.dataclass(frozen=True)
class Config:
    kind: Kind = Kind.SQUARE
    weights: numpy.ndarray = dataclasses.field(default_factory=lambda: numpy.linspace(0, 1, 4))

    @functools.cached_property
    def weight(self):
        return float(self.weights.sum())


class Holder(nn.Module):
    """Calls `act` with itself and the projections, and holds the keywords."""

    def __init__(self, act, **attributes):
        super().__init__()
        self.act = act
        self.weight = nn.Parameter(torch.ones(()))
        self.register_buffer("centre", torch.zeros(3))
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, projections):
        self.act(self, projections)
        return (projections[..., :3] * self.weight - self.centre).square().mean()


def increment(owner, name="value"):
    setattr(owner, name, getattr(owner, name) + 1)


def closure():
    n_calls = 0

    @torch.no_grad()
    def count(*_):
        nonlocal n_calls
        n_calls += 1

    return count


def counting(*_):
    global CREATED
    CREATED = globals().get("CREATED", 0) + 1


def sharing():
    memory = torch.zeros(6)
    return Holder(lambda own, x: own.whole.add_(1), whole=memory, centre=memory[:3])


def twice_held():
    centre = torch.zeros(3)
    return Holder(lambda own, x: setattr(own, "centre", own.centre + own.first), centre=centre, first=centre)


def with_scheduler():
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
    return Holder(lambda own, x: own.scheduler.step(), scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 100))


def refused():
    """Returns the losses by the words of their refusal."""
    deep = {"a": [(types.SimpleNamespace(b=Slots()),)]}
    cached = functools.cache(Slots)
    return {
        "changes": [
            Holder(lambda own, x: own.queue.append(x.detach()), queue=collections.deque(maxlen=16)),
            Holder(lambda own, x: own.seen.add(len(own.seen)), seen=set()),
            Holder(lambda own, x: own.ring.move_to_end(next(iter(own.ring))), ring=collections.OrderedDict(a=1, b=2)),
            Holder(lambda own, x: increment(own.inner[0], "n"), inner=nn.ModuleList([Holder(None, n=0)])),
            Holder(lambda own, x: increment(own.deep["a"][0][0].b), deep=deep),
            Holder(lambda own, x: increment(cached())),
            Holder(lambda own, x: setattr(own, "n", own.n + x.shape[1]), n=0),
            Holder(lambda own, x: Shared.count()),
            Holder(lambda own, x: own.shared.next, shared=Shared()),
            Holder(lambda own, x: own.push(1), push=[].append),
            Holder(lambda own, x: next(own.numbers), numbers=itertools.count()),
            Holder(lambda own, x: next(own.once, None), once=iter([1])),
            Holder(lambda own, x: next(own.steps), steps=(step for step in range(1000))),
            Holder(lambda own, x: own.array.__iadd__(1), array=numpy.zeros(2)),
            Holder(lambda own, x: own.generator.random(), generator=random.Random(0)),
            Holder(lambda own, x: own.generator.random(), generator=numpy.random.default_rng(0)),
            Holder(functools.partial(lambda slots, *_: increment(slots), Slots())),
            Holder(closure()),
            Holder(counting),
            with_scheduler(),
        ],
        "keeps state": [
            Holder(lambda own, x: setattr(own, "n", own.n + x.mean().detach()), n=torch.tensor(0)),
            Holder(lambda own, x: setattr(own, "all", torch.cat([own.all, own.centre])), all=torch.zeros(0)),
            Holder(lambda own, x: torch.from_numpy(own.array).add_(1), array=numpy.zeros(2)),
        ],
        "clone() one": [
            sharing(),
            twice_held(),
            Holder(lambda own, x: setattr(own, "last", own.weight.detach()), last=torch.zeros(())),
            Holder(lambda own, x: setattr(own, "centre", own.moving.add_(1)), moving=torch.zeros(3)),
        ],
        "changes a parameter": [
            Holder(lambda own, x: own.weight.data.clamp_(0, 1)),
            Holder(lambda own, x: setattr(own.weight, "data", own.weight.data / 2)),
        ],
        "with a gradient into a buffer": [Holder(lambda own, x: own.centre[0].add_(own.weight))],
        "sets requires_grad": [Holder(lambda own, x: own.weight.requires_grad_(False))],
        "the backward pass": [
            Holder(lambda own, x: (own.weight * x).register_hook(torch.neg)),
            Holder(lambda own, x: x.grad_fn is None),
        ],
    }


def warn_once(own, x):
    if not own.has_warned:
        warnings.warn("once", stacklevel=1)
        own.has_warned = True


def healthy():
    """Returns losses that must have the file of one that does nothing."""
    logger = logging.getLogger("loss")
    logger.addHandler(logging.StreamHandler(sys.stdout))
    logger.setLevel(logging.INFO)
    return [
        Holder(lambda own, x: own.logger.info("%s", x.shape), logger=logging.LoggerAdapter(logger)),
        Holder(lambda own, x: print(x.shape, file=own.file), file=sys.stdout),
        Holder(lambda own, x: own.config.weight and own.config.kind | Kind.MEAN, config=Config()),
        Holder(lambda own, x: setattr(own, "last", {"inputs": x, "shape": x.shape})),
        Holder(warn_once, has_warned=False),
    ]


def appearance(loss):
    tensors = [(id(x), x.tolist(), x.requires_grad, x.grad_fn) for x in (*loss.parameters(), *loss.buffers())]
    plain = {name: x for name, x in vars(loss).items() if not isinstance(x, numpy.ndarray | itertools.count)}
    return repr((tensors, plain, PACKAGE.inner.n_calls, Shared.n_calls, "CREATED" in globals()))


def mistakes():
    def outcome(loss):
        before = appearance(loss)
        try:
            text = m2t.save_loss(loss, "one.loss").read_text()
        except m2t.InputError as error:
            text = str(error)
        return text if appearance(loss) == before else "is another module now"

    wrong = []
    warnings.simplefilter("ignore", UserWarning)
    for words, losses in refused().items():
        for place, loss in enumerate(losses):
            if words not in (text := outcome(loss)):
                wrong.append(f"{words} {place}: {text[:300]}")

    plain = outcome(Holder(lambda own, x: None))
    assert plain.startswith("m2t-loss 2"), plain
    texts = map(outcome, healthy())
    return wrong + [f"healthy {place}: {text[:300]}" for place, text in enumerate(texts) if text != plain]
