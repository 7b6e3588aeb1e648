"""Writes the parity cases of losses on the whole batch: one process runs the slices in turn, and then one loss.

Usage: .python/python worker/trainer/tests/parity/whole_batch.py

The losses are lightly's, or written from their papers. `case.rs` has the format of a case.
"""

import math
import struct

import torch
from lightly.loss import BarlowTwinsLoss, DINOLoss, NTXentLoss, SwaVLoss, VICRegLoss
from more_views import PREDICTORS, SHARED, RunWithViews, linear, project
from torch.nn import functional
from warm_start import COMMON, formula, info_nce, write

TINY = {"channels": 2, "pixels": 48, "ranks": 4, "batch_per_rank": 4, "loss_sees": "batch"}
TINY |= {"optimizer": "sgd", "lr": 0.01, "weight_decay": 1e-3, "weight_decay_on": "all"}
TWO = {"views": {"large": 2, "small": 0, "cutout": 0}}
FOUR = {"views": {"large": 2, "small": 2, "small_pixels": 32, "cutout": 0}}
TEACHER = {"loss": "function", "teacher_norm": "batch"}
STUDENT = {"loss": "function_student"}
PROTOTYPES = {"loss_options": {"n_prototypes": 24}}
CASES = {
    "simclr": TWO | STUDENT,
    "moco_v3": TWO | TEACHER,
    "dino": FOUR | TEACHER | PROTOTYPES,
    "swav": FOUR | STUDENT | PROTOTYPES,
    "barlow_twins": TWO | STUDENT,
    "vicreg": TWO | STUDENT,
    "lejepa": FOUR | STUDENT | {"loss_options": {"n_directions": 8}},
    "infonce": TWO | {"loss": "infonce", "temperature": 0.3},
    "infonce_student": TWO | {"loss": "infonce_student", "temperature": 0.2, "slices": [5, 7, 4]},
}

WORD = 2**32 - 1
QUARTERS = [(0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15)]
QUARTERS += [(0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14)]
BLAKE3_IV = [0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19]


def arx_round(state, right_rotations, message=(0,) * 16):
    """A round of BLAKE3, or without a message a double round of ChaCha."""

    def mix(total, term, rotated, by, extra=0):
        state[total] = (state[total] + state[term] + extra) & WORD
        x = state[rotated] ^ state[total]
        state[rotated] = (x >> by | x << 32 - by) & WORD

    for i, (a, b, c, d) in enumerate(QUARTERS):
        for half in (0, 1):
            mix(a, b, d, right_rotations[2 * half], message[2 * i + half])
            mix(c, d, b, right_rotations[2 * half + 1])


def blake3(key, block, mode):
    """Hashes at most 64 bytes."""
    message = struct.unpack("<16I", block.ljust(64, b"\0"))
    state = [*key, *BLAKE3_IV[:4], 0, 0, len(block), mode | 0b1011]
    for _ in range(7):
        arx_round(state, (16, 12, 8, 7), message)
        message = [message[i] for i in (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)]
    return [state[i] ^ state[i + 8] for i in range(8)]


def normal_draws(seed, step, shape):
    """Returns what `torch.randn` gives a loss: the normal quantiles of `RandomStream::new("loss", [seed, step])`."""
    context = blake3(BLAKE3_IV, b"m2t 2026 random stream", 32)
    key = blake3(context, struct.pack("<Q4sQQ", 4, b"loss", seed, step), 64)

    words = []
    for counter in range(math.prod(shape) // 8):
        start = [*struct.unpack("<4I", b"expand 32-byte k"), *key, counter, 0, 0, 0]
        state = list(start)
        for _ in range(4):
            arx_round(state, (16, 20, 24, 25))
        words += [(old + new) & WORD for old, new in zip(start, state, strict=True)]

    bits = [high << 32 | low for low, high in zip(words[::2], words[1::2], strict=True)]
    return torch.special.ndtri(torch.tensor([((x >> 12) + 0.5) / 2**52 for x in bits])).view(shape)


class WholeBatch(RunWithViews):
    """A method is named after its case. It takes the step, and lists of the student's and the teacher's views."""

    def __init__(self, name, case):
        self.name = name
        self.has_teacher = not case["loss"].endswith("student")
        super().__init__(case | {"loss": "infonce" if self.has_teacher else "infonce_student"})

        # Only those predictors stay that the loss trains.
        unused = ("fc.predictors.", "fc.4", "fc.5", "fc.7") if name == "dino" else "fc.predictors."
        self.student = {key: p for key, p in self.student.items() if not key.startswith(unused)}
        self.running = [{key: s for key, s in own.items() if not key.startswith(unused)} for own in self.running]
        self.history = [{key: s for key, s in own.items() if not key.startswith(unused)} for own in self.history]

        shape = [case.get("loss_options", {}).get("n_prototypes", 0), case["low_dim"]]
        if shape[0]:
            self.add(f"loss.{name}.prototypes", shape, 1.0)
        if name == "dino":
            self.teacher_prototypes = formula("init/loss.dino.teacher_prototypes", case["seed"], shape, 1.0, 0.0)
            self.dino_loss = DINOLoss(shape[0])
            self.dino_loss.center[:] = formula("init/loss.dino.centre", case["seed"], shape[:1], 1.0, 0.0)
        self.optimizer = torch.optim.SGD(self.student.values(), momentum=0.9, weight_decay=case["weight_decay"])

    def differentiate(self, step, alpha):
        self.optimizer.zero_grad()
        seen = {}
        by_slice = [self.outputs(step, i, alpha, seen) for i in range(len(self.slices))]
        student, teacher = (
            [torch.cat(view) for view in zip(*side, strict=True)] for side in zip(*by_slice, strict=True)
        )

        loss = getattr(self, self.name)(step, student, teacher).sum()
        loss.backward()
        # DINO and SwAV keep their prototypes for the first hundredth of the run.
        if step == 0 and f"loss.{self.name}.prototypes" in self.student:
            self.student[f"loss.{self.name}.prototypes"].grad.zero_()
        return loss.expand(self.case["ranks"]), seen

    def outputs(self, step, rank, alpha, seen):
        views = self.views(step, rank)
        if not self.has_teacher:
            z = []
            for kind in dict.fromkeys(self.kinds):
                own = [x for x, its_kind in zip(views, self.kinds, strict=True) if its_kind == kind]
                z += project(torch.cat(own), self.student, self.student_norm(rank, kind)).chunk(len(own))
            return z, []

        def of_teacher(name, x):
            statistics = self.history[rank][name] = tuple(s.clone() for s in self.history[rank][name])
            affine = self.teacher[f"{name}.weight"], self.teacher[f"{name}.bias"]
            return functional.batch_norm(x, *statistics, *affine, training=True)

        if self.case.get("teacher_norm") == "batch":
            targets = [project(x, self.teacher, of_teacher) for x in views[:2]]
        else:
            targets = [self.target(x, view, rank, alpha, seen) for view, x in enumerate(views[:2])]
        return [self.student_output(x, kind, rank) for x, kind in zip(views, self.kinds, strict=True)], targets

    def student_output(self, x, kind, rank):
        norm = self.student_norm(rank, kind)
        z = project(x, self.student, norm)
        if self.name == "dino":
            return z
        hidden = norm(f"{PREDICTORS[kind]}5", linear(z, self.student, f"{PREDICTORS[kind]}4")).relu()
        return linear(hidden, self.student, f"{PREDICTORS[kind]}7")

    def simclr(self, step, z, _):
        return NTXentLoss(temperature=0.1)(*z)

    def moco_v3(self, step, q, k):
        def contrast(query, key):
            logits = functional.normalize(query) @ functional.normalize(key).T
            return 2 * 0.2 * functional.cross_entropy(logits / 0.2, torch.arange(len(query)))

        return contrast(q[0], k[1]) + contrast(q[1], k[0])

    def dino(self, step, z, k):
        prototypes = self.student["loss.dino.prototypes"]
        momentum = 1 - 0.1 * (1 + math.cos(math.pi * step / self.case["total_steps"])) / 2
        self.teacher_prototypes = momentum * self.teacher_prototypes + (1 - momentum) * prototypes.detach()
        return self.dino_loss(cosines(k, self.teacher_prototypes), cosines(z, prototypes), teacher_temp=0.04)

    def swav(self, step, z, _):
        scores = cosines(z, self.student["loss.swav.prototypes"])
        return SwaVLoss()(scores[:2], scores[2:])

    def barlow_twins(self, step, z, _):
        return BarlowTwinsLoss(lambda_param=0.0051)(*z)

    def vicreg(self, step, z, _):
        return VICRegLoss()(*z)

    def lejepa(self, step, z, _):
        directions = normal_draws(self.case["seed"], step, [self.case["low_dim"], 8])
        t = torch.linspace(-3, 3, 33)
        normal = torch.exp(-0.5 * t**2)

        def sigreg(x):
            empirical = (1j * (x @ (directions / directions.norm(dim=0)))[..., None] * t).exp().mean(0)
            return (torch.trapezoid((empirical - normal).abs().square() * normal, t) * len(x)).mean()

        invariance = (torch.stack(z) - (z[0] + z[1]) / 2).square().mean()
        return 0.95 * invariance + 0.05 * sum(map(sigreg, z)) / len(z)

    def infonce(self, step, q, k):
        units = (functional.normalize(torch.cat(views)) for views in (q, k))
        return info_nce(*units, self.case["temperature"]).mean()

    def infonce_student(self, step, z, _):
        return NTXentLoss(temperature=self.case["temperature"])(*z)

    def state(self):
        if self.name == "dino":
            self.student["loss.dino.teacher_prototypes"] = self.teacher_prototypes
            self.student["loss.dino.centre"] = self.dino_loss.center
        # All ranks have the same statistics.
        return {
            name: sums for name, sums in super().state().items() if not name.startswith(("rank1", "rank2", "rank3"))
        }


def cosines(views, prototypes):
    return [functional.normalize(x) @ functional.normalize(prototypes).T for x in views]


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    for title, keys in CASES.items():
        case = COMMON | SHARED | TINY | keys
        run = WholeBatch(title, case)
        steps = [run.step(step) for step in range(case["steps"])]
        case |= {"loss_function": title} if case["loss"].startswith("function") else {}
        write(f"whole_batch/{title}.json", {"case": case, "steps": steps, "state": run.state()})
