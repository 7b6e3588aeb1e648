"""Saves many losses to losses.txt, and their terms and gradients in float64 to expected.npz. Checks the refusals too.

Works in the current folder; see integration/losses.rs.
"""

import itertools
import math
import random
import types
from pathlib import Path

import hidden_state
import m2t
import numpy
import torch
from torch.nn import functional as F

LOSSES, REFUSED = [], []
# Images, width of the features, and width of the projections.
CASES = [(2, 12, 16), (5, 24, 8), (33, 20, 16)]
WEIGHTS = torch.tensor([0.5, 0.25, 2.0])
LONG = torch.linspace(0, 1, 1024)
QUEUE = types.SimpleNamespace(last=None)
STEP = 0


def loss(function):
    LOSSES.append(function)
    return function


def refused(words):
    return lambda function: REFUSED.append((function, words))


@loss
def byol(prediction, target):
    return {"distance": 2 - 2 * F.cosine_similarity(prediction, target.detach()).mean()}


@loss
def moco(prediction, target, temperature=0.2):
    logits = F.normalize(prediction) @ F.normalize(target).T / temperature
    labels = torch.arange(logits.shape[0], device=logits.device)
    return {"plain": F.cross_entropy(logits, labels), "smooth": F.cross_entropy(logits, labels, label_smoothing=0.1)}


@loss
def simclr(projection, target):
    n = projection.size(0)
    z = F.normalize(torch.cat([projection, target]), dim=-1)
    logits = (z @ z.t() / 0.5).fill_diagonal_(-math.inf)
    labels = torch.cat([torch.arange(n, 2 * n), torch.arange(n)])
    positives = logits[torch.arange(2 * n), labels]
    return {"entropy": F.cross_entropy(logits, labels), "by_hand": (logits.logsumexp(1) - positives).mean()}


@loss
def vicreg(projection, target):
    n, d = projection.shape
    centred = projection - projection.mean(dim=0)
    covariance = centred.T @ centred / (n - 1)
    others = covariance.flatten()[:-1].view(d - 1, d + 1)[:, 1:].flatten()
    return {
        "invariance": 25 * F.mse_loss(projection, target),
        "variance": F.relu(1 - torch.sqrt(projection.var(dim=0) + 1e-4)).mean(),
        "covariance": others.pow_(2).sum().div(d),
        "again": (covariance - torch.diag(covariance.diag())).square().sum() + covariance.trace(),
        "by_torch": torch.cov(target.T).triu(1).square().sum(),
    }


@loss
def barlow(projection, target):
    a, b = (F.batch_norm(x, None, None, training=True) for x in (projection, target))
    c = torch.einsum("ni,nj->ij", a, b)
    c.div_(a.shape[0])
    diagonal = torch.diagonal(c).add_(-1).pow_(2).sum()
    return {"diagonal": diagonal, "others": (c * (1 - torch.eye(c.shape[0]))).square().sum()}


@loss
def koleo(features):
    x = F.normalize(features.float() if features.dtype != torch.float64 else features, eps=1e-8)
    dots = x @ x.t()
    dots.view(-1)[:: x.shape[0] + 1].fill_(-1)
    nearest = torch.max(dots, dim=1).indices
    return -torch.log(F.pairwise_distance(x, x[nearest], eps=1e-8) + 1e-8).mean()


@loss
def coding_rate(projection):
    x = F.normalize(projection)
    n, d = x.shape
    matrix = torch.eye(d, dtype=x.dtype, device=x.device) + d / (n * 0.5) * x.T @ x
    return {
        "cholesky": torch.linalg.cholesky(matrix).diagonal().log().sum(),
        "logdet": torch.logdet(matrix) / 2 + torch.det(matrix).log(),
        "inverse": torch.linalg.inv(matrix).sum() + torch.linalg.solve(matrix, x.T).square().mean(),
        "spectrum": torch.linalg.eigvalsh(matrix)[-1] + torch.linalg.svdvals(x).sum(),
    }


@loss
def sinkhorn(projection, target):
    with torch.no_grad():
        q = torch.exp(target / 2 - target.max()).t()
        for _ in range(3):
            q /= q.sum(dim=1, keepdim=True)
            q /= q.shape[0]
            q /= q.sum(dim=0, keepdim=True)
    log_p = F.log_softmax(projection / 0.1, dim=-1)
    return {
        "swav": -(q.t() * log_p).sum(1).mean(),
        "kl": F.kl_div(log_p, target.softmax(1), reduction="batchmean"),
        "soft": F.cross_entropy(projection, target.data.softmax(1)),
    }


@loss
def uniformity(projection, target):
    x = F.normalize(projection)
    distances = torch.cdist(x, F.normalize(target))
    squares = (x[:, None] - x[None]).square().sum(-1)
    return {
        "alignment": (x - target).norm(p=2, dim=1).pow(2).mean() + torch.linalg.norm(x.T @ x),
        "uniformity": squares.mul(-2).exp().mean().log(),
        "pairs": torch.pdist(x).pow(2).mul(-2).exp().mean().log(),
        "triplet": (distances.diag()[:, None] - distances + 0.2).clamp(min=0).mean(),
        "hardest": distances.topk(2, largest=False).values.mean() + distances.sort(0)[0][-1].sum(),
    }


@loss
def siglip(prediction, target):
    logits = prediction @ target.T / prediction.shape[1] ** 0.5
    same = torch.eye(logits.shape[0], dtype=torch.bool)
    others = logits.clone()
    others[same] = -9.0
    return {
        "sigmoid": -F.logsigmoid(torch.where(same, 1.0, -1.0) * logits).mean(),
        "binary": F.binary_cross_entropy_with_logits(logits, same.to(logits.dtype)),
        "masked": logits.masked_fill(~same, 0).sum() + F.softplus(others).mean(),
        "hot": (F.one_hot(logits.argmax(1), logits.shape[1]) * logits).mean(),
    }


@loss
def masks(projection, target):
    c = projection.T @ target
    logits = projection @ target.T
    n = logits.shape[0]
    return {
        "columns": c[..., ~torch.eye(c.shape[0], dtype=torch.bool)].square().sum(),
        "negatives": logits[~torch.eye(n, dtype=torch.bool)].view(n, -1).logsumexp(1).mean(),
        "upper": logits.masked_select(torch.ones(n, n).triu(1).bool()).mean(),
    }


@loss
def assorted(features, prediction, target):
    halves = prediction.chunk(2, dim=1)
    parts = torch.stack([features.abs().mean(), F.smooth_l1_loss(prediction, target), F.l1_loss(*halves)])
    spread, mean = torch.std_mean(features, 0)
    turned = prediction.T.contiguous()
    turned.view(-1)[::3] = 0
    rows, columns = torch.triu_indices(target.shape[0], target.shape[0], 1)
    written = torch.zeros_like(prediction)
    written[:, 0] = target[:, 1]
    written[torch.arange(target.shape[0]), prediction.argmin(1)] = target.amax(1)
    return {
        "weighted": parts @ WEIGHTS.to(parts) + torch.tensor(0.5) * (spread * mean).sum(),
        "normed": F.huber_loss(F.layer_norm(prediction, prediction.shape[1:]), F.gelu(target).roll(1, 0)),
        "written": (written * prediction).sum() + prediction.flip(0).cumsum(1).tanh().mean(),
        "grouped": prediction.view(prediction.shape[0], 4, -1).softmax(-1).repeat(2, 1, 1).square().mean(),
        "entropy": torch.special.entr(features.sigmoid()).sum() + features.median(0).values.sum(),
        "others": target.kthvalue(2, 0).values.cosh().sum() + target.exp2().mean() * torch.tensor(target.shape[0]),
        "through_view": turned.sum(0).square().sum() + (target @ target.T)[rows, columns].mean(),
        "share": (features > 0).to(features.dtype).mean() * F.silu(target).min(),
    }


@loss
def saturated(projection, target, **unused):
    logits = 1000 * F.normalize(projection) @ F.normalize(target).T
    same = torch.eye(logits.shape[0])
    return {
        "softplus": F.softplus(10 * logits).mean() + F.softplus(projection, 2, 1).mean() + F.mish(10 * logits).mean(),
        "elu": F.elu(10 * logits).mean() + F.selu(projection).mean() + F.celu(projection, 2.0).mean(),
        "binary": F.binary_cross_entropy(logits.sigmoid(), same),
        "soft": F.binary_cross_entropy(projection.sigmoid(), target.sigmoid(), reduction="sum"),
    }


@loss
def far_diagonals(projection, target):
    n = projection.shape[0]
    z = torch.cat([projection, target.square()])
    similar = z @ z.tanh().T
    rows, columns = torch.tril_indices(n, n, -1)
    positives = torch.cat([torch.diag(similar, n), 2 * similar.diagonal(-n)])
    return {"positives": positives.square().mean(), "lower": similar[rows, columns].mean()}


@loss
def corners(projection, target):
    n, width = projection.shape
    x = projection[:, :3]
    standardise = torch.nn.BatchNorm1d(width, affine=False)
    singular = torch.diag(x[0] * torch.tensor([1.0, 1.0, 0.0]))
    return {
        "twins": (standardise(projection).T @ standardise(target) / n - torch.eye(width)).square().sum(),
        "solved": torch.linalg.solve(torch.eye(3) + x[:, :, None] * x[:, None], target[:, :3]).square().mean(),
        "singular": torch.det(singular) + torch.sinc(projection - projection[:1]).mean(),
        "ramp": (torch.linspace(0, 1, n)[:, None] * projection).sum() + projection[0] @ torch.linspace(-1, 2, width),
        "of_numpy": (x @ torch.from_numpy(numpy.arange(3.0)).to(x.dtype)).mean() * numpy.sqrt(2),
        "padded": (F.pad(projection, (2, -2, 1, 0), value=0.5) * F.pad(target, (0, 0, 0, 1))).sum(),
    }


@refused("write x = x.detach()")
def detached_in_place(projection, target):
    fixed = 2 * target
    fixed.detach_()  # here
    return (projection * fixed).mean()


@refused("assign to no x.data")
def binarised(projection):
    projection.data = projection.data.sign()  # here
    return projection.mean()


@refused("return a dict")  # here
def unnamed(projection):
    return projection.mean(), projection.std()


@refused("draws random numbers")
def own_generator(projection):
    return (projection + torch.randn(1, generator=torch.Generator())).mean()  # here


@refused("draws random numbers")  # here
def seeded(projection):
    torch.manual_seed(0)
    return (projection + torch.randn(1)).mean()


@refused("draws random numbers")
def of_python(projection):
    return projection.mean() * random.random()  # here


@refused("draws random numbers")
def of_numpy(projection):
    return projection.mean() * numpy.random.rand()  # here


@refused("reads a tensor's value")
def branching(projection):
    if projection.mean() > 0:  # here
        return projection.sum()
    return projection.mean()


@refused("reads a tensor's value")
def scaled(projection):
    return projection.mean() / projection.max().item()  # here


@refused("shape depends on values")
def selected(projection):
    return projection[projection > 0].mean()  # here


@refused("shape depends on values")
def distinct(projection):
    return projection.argmax(1).unique().sum() * projection.mean()  # here


@refused("instead of len(x)")
def counted(projection):
    return projection.sum() / len(projection)  # here


@refused("fixes the number of images")
def by_size(projection):
    return projection.sum() if projection.shape[0] < 100 else projection.mean()  # here


@refused("keeps state")
def centred(projection):
    WEIGHTS.mul_(0.9)  # here
    return projection.mean()


@refused("keeps state")
def queued(projection):
    last, QUEUE.last = QUEUE.last, projection.detach()
    return projection.mean() if last is None else (projection * last).mean()  # here


@refused("changes STEP")  # here
def scheduled(projection):
    global STEP
    STEP += 1
    return projection.mean() * (STEP > 1000)


@refused("leave out the cast")
def rounded(projection):
    return projection.bfloat16().float().mean()  # here


@refused("unroll fewer iterations")  # here
def unrolled(projection):
    return sum(projection.mean() * LONG.sum() for _ in range(3))


class Reversed(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.view_as(x)  # here

    @staticmethod
    def backward(context, gradient):
        return -gradient


@refused("a backward pass of its own")
def reversed_gradient(projection):
    return Reversed.apply(projection).mean()


@refused("m2t lacks")
def spectral(projection):
    return torch.fft.fft(projection).abs().mean()  # here


@refused("has the parameter z")  # here
def misnamed(z):
    return z.mean()


@refused("take its mean()")  # here
def unreduced(projection):
    return {"rows": projection.sum(1)}


def expected(function, case, sizes):
    n, d, z = sizes
    names = ["features", "projection", "prediction", "target"]
    inputs = {name: torch.randn(n, d if name == "features" else z, requires_grad=True) for name in names}
    terms = function(**{name: inputs[name] for name in names if name in function.__code__.co_varnames})
    terms = torch.stack(list(terms.values()) if isinstance(terms, dict) else [terms])
    gradients = torch.autograd.grad(terms.sum(), list(inputs.values()), materialize_grads=True)
    arrays = inputs | {"terms": terms, "gradients": torch.cat([gradient.flatten() for gradient in gradients])}
    return {f"{function.__name__}.{case}.{name}": array.detach().numpy() for name, array in arrays.items()}


if __name__ == "__main__":
    texts, wrong = [], []
    for function, words in [*zip(LOSSES, itertools.repeat(None)), *REFUSED]:
        try:
            texts.append(m2t.save_loss(function, "one.loss").read_text())
            wrong += [f"{function.__name__} is not refused"] if words else []
        except m2t.InputError as error:
            if not (words and words in str(error) and str(error).endswith("# here")):
                wrong.append(str(error))
    Path("losses.txt").write_text("".join(texts))
    wrong += hidden_state.mistakes()
    assert not wrong, "\n".join(wrong)

    torch.manual_seed(0)
    torch.set_default_dtype(torch.float64)
    arrays = [expected(function, *case) for function in LOSSES for case in enumerate(CASES)]
    numpy.savez("expected.npz", **{name: array for own in arrays for name, array in own.items()})
