"""The losses of lightly in thin wrappers, and the methods of m2t.losses as lightly computes them. See loss_steps.py."""

import torch
from lightly import loss as lightly
from lightly.loss.hypersphere_loss import HypersphereLoss
from lightly.models.modules import SwaVPrototypes
from torch import nn
from torch.nn import functional as F


class OfPair(nn.Module):
    def __init__(self, criterion):
        super().__init__()
        self.criterion = criterion

    def forward(self, projection, target):
        return self.criterion(projection, target)


class OfViews(OfPair):
    """`call` gets the wrapper, the projections and the targets."""

    def __init__(self, criterion, call, **attributes):
        super().__init__(criterion)
        self.call = call
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, projections, targets):
        return self.call(self, projections, targets)


class Dino(nn.Module):
    def __init__(self, low_dim, temperature=0.04):
        super().__init__()
        self.criterion = lightly.DINOLoss(low_dim, teacher_temp=temperature)

    def forward(self, projections, targets):
        return self.criterion(list(targets), list(projections))


class Swav(nn.Module):
    def __init__(self, low_dim):
        super().__init__()
        self.prototypes = SwaVPrototypes(low_dim, 80)
        self.criterion = lightly.SwaVLoss()

    def forward(self, projections, large_views):
        scores = [self.prototypes(F.normalize(view)) for view in projections]
        return self.criterion(scores[:large_views], scores[large_views:])


def of_two(own, projections, targets):
    return own.criterion(projections[0], projections[1])


def of_local_and_global(own, projections, targets):
    return own.criterion(global_proj=projections[:2], local_proj=projections[2:])


def of_prototypes(own, projections, targets):
    return own.criterion(projections.flatten(0, 1), targets[0], own.prototypes)


def of_each_image(own, projections, targets):
    return own.criterion(projections[:2].transpose(0, 1), targets.transpose(0, 1))


def tico():
    criterion = lightly.TiCoLoss()
    # It would make this matrix in its first call.
    del criterion.C
    criterion.register_buffer("C", torch.zeros(16, 16))
    return OfViews(criterion, of_two)


def with_prototypes(criterion):
    return OfViews(criterion, of_prototypes, prototypes=nn.Parameter(torch.randn(10, 16)))


# Each makes a module, or is the class that m2t constructs.
WRAPPED = {
    "dino_class": Dino,
    "dino_module": lambda: Dino(16),
    "swav_module": lambda: Swav(16),
    "tico": tico,
    "msn": lambda: with_prototypes(lightly.MSNLoss()),
    "pmsn": lambda: with_prototypes(lightly.PMSNLoss()),
    "ibot": lambda: OfViews(lightly.IBOTPlusPlusPatchLoss(16), lambda own, x, y: own.criterion(y, x[:2])),
    "lejepa": lambda: OfViews(lightly.LeJEPALoss(sigreg_num_vectors=8), of_local_and_global),
    "visreg": lambda: OfViews(lightly.VISRegLoss(num_slices=8), of_local_and_global),
    "emp_ssl": lambda: OfViews(lightly.EMPSSLLoss(), lambda own, x, y: own.criterion(list(x))),
    "mmcr": lambda: OfViews(lightly.MMCRLoss(), of_each_image),
    "koleo": lambda: OfViews(lightly.KoLeoLoss(), lambda own, x, y: own.criterion(x[0])),
    "cosine": lambda: OfPair(lightly.NegativeCosineSimilarity()),
    "barlow_twins": lambda: OfPair(lightly.BarlowTwinsLoss()),
    "vicreg": lambda: OfPair(lightly.VICRegLoss()),
    "nt_xent": lambda: OfPair(lightly.NTXentLoss()),
    "direct_clr": lambda: OfPair(lightly.DirectCLRLoss(8)),
    "dcl": lambda: OfPair(lightly.DCLLoss()),
    "dclw": lambda: OfPair(lightly.DCLWLoss()),
    "macl": lambda: OfPair(lightly.MACLLoss()),
    "hypersphere": lambda: OfPair(HypersphereLoss()),
}


class PublishedDino(nn.Module):
    def __init__(self, low_dim, n_prototypes):
        super().__init__()
        self.prototypes = nn.Parameter(F.normalize(torch.randn(n_prototypes, low_dim)) / 3**0.5)
        self.register_buffer("teacher_prototypes", self.prototypes.detach().clone())
        self.criterion = lightly.DINOLoss(n_prototypes)
        self.register_buffer("centre", self.criterion.center)

    def forward(self, projections, targets, progress):
        prototypes = self.prototypes if progress > 0 else self.prototypes.detach()
        student = [F.normalize(view) @ F.normalize(prototypes).T for view in projections]
        self.teacher_prototypes = 0.75 * self.teacher_prototypes + 0.25 * self.prototypes.detach()
        teacher = [F.normalize(view) @ F.normalize(self.teacher_prototypes).T for view in targets]
        return self.criterion(teacher, student)


class PublishedSwav(nn.Module):
    def __init__(self, low_dim, n_prototypes):
        super().__init__()
        self.prototypes = nn.Parameter(F.normalize(torch.randn(n_prototypes, low_dim)))

    def forward(self, projections, progress):
        prototypes = self.prototypes if progress > 0 else self.prototypes.detach()
        scores = [F.normalize(view) @ F.normalize(prototypes).T for view in projections]
        return lightly.SwaVLoss()(scores[:2], scores[2:])


class PublishedMocoV3(nn.Module):
    """Algorithm 1 of the paper, because lightly has none."""

    def forward(self, predictions, targets):
        def contrast(q, k):
            return 2 * 0.2 * F.cross_entropy(F.normalize(q) @ F.normalize(k).T / 0.2, torch.arange(len(q)))

        return contrast(predictions[0], targets[1]) + contrast(predictions[1], targets[0])


# By name: the reference, the number of small views, and the keys.
NAMED = {
    "simclr": (lambda: OfViews(lightly.NTXentLoss(0.1), of_two), 0, {}),
    "moco_v3": (PublishedMocoV3, 0, {}),
    "dino": (PublishedDino, 2, {"n_prototypes": 24}),
    "swav": (PublishedSwav, 2, {"n_prototypes": 24}),
    "barlow_twins": (lambda: OfViews(lightly.BarlowTwinsLoss(0.0051), of_two), 0, {}),
    "vicreg": (lambda: OfViews(lightly.VICRegLoss(), of_two), 0, {}),
    "lejepa": (lambda: OfViews(lightly.LeJEPALoss(sigreg_num_vectors=8), of_local_and_global), 2, {"n_directions": 8}),
}
