"""The fastest that PyTorch makes of a step of BYOL: eager or compiled, launched one by one or as one CUDA graph.

It prints a line of JSON when it is ready, and then obeys lines on standard input:

    step                  time each way to take a step, on views that are on the device already
    run SECONDS FOLDER    time the fastest way with torchvision's loader

Like m2t, it takes a backward pass for each view. It has two advantages: the host never waits for a step's loss, and
the teacher has plain BatchNorm.
"""

import argparse
import copy
import functools
import json
import math
import sys
import time
from collections.abc import Callable

import pytorch_loader
import torch
import torchvision
from torch import nn
from torch.nn import functional

# Each way is timed for so long.
SECONDS = 1.2
Way = Callable[[], object]


class Byol(nn.Module):
    def __init__(self, network: str, pixels: int) -> None:
        super().__init__()
        backbone, width = encoder(network, pixels)
        hidden = 1024 if network == "resnet18" else 4096
        self.student = nn.Sequential(backbone, head(width, hidden), head(256, hidden))
        self.teacher = copy.deepcopy(self.student[:2]).requires_grad_(False)

    def forward(self, view: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
        with torch.no_grad():
            key = functional.normalize(self.teacher(other), dim=1)
        return (2 - 2 * (functional.normalize(self.student(view), dim=1) * key).sum(1)).mean()


class Trainer:
    """A model with its optimizer, and the two views that each step reads."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.device = torch.device(options.device)
        self.is_on_gpu = self.device.type == "cuda"
        self.dtype = getattr(torch, options.dtype)
        self.batch = options.batch
        if self.is_on_gpu:
            torch.cuda.set_device(self.device)
            # A graph cannot be captured on the default stream, and autograd remembers where a weight was first used.
            torch.cuda.set_stream(torch.cuda.Stream())

        self.model = Byol(options.network, options.pixels).to(self.device, memory_format=torch.channels_last)
        self.models: dict[str, nn.Module] = {"eager": self.model}
        images = torch.randn(2, self.batch, options.pixels, options.pixels, 3)
        self.views = [view.to(self.device, self.dtype).permute(0, 3, 1, 2) for view in images]

        weights = list(self.model.student.parameters())
        self.averages = list(self.model.teacher.parameters())
        self.averaged = weights[: len(self.averages)]
        self.scaler = torch.amp.GradScaler(self.device.type, enabled=self.dtype == torch.float16)
        if options.network.startswith("resnet"):
            self.optimizer = torch.optim.SGD(weights, lr=0.01, momentum=0.9, weight_decay=1e-4, fused=True)
        else:
            self.optimizer = torch.optim.AdamW(weights, lr=1e-4, fused=True, capturable=self.is_on_gpu)

    def step(self, model: nn.Module) -> None:
        self.optimizer.zero_grad()
        for view, other in (self.views, self.views[::-1]):
            with torch.autocast(self.device.type, self.dtype, self.dtype != torch.float32, cache_enabled=False):
                loss = model(view, other)
            self.scaler.scale(loss).backward()

        self.scaler.step(self.optimizer)
        self.scaler.update()
        with torch.no_grad():
            torch._foreach_lerp_(self.averages, self.averaged, 0.01)

    def compile(self) -> None:
        """Compiles while others use the GPU, so it leaves cuDNN's search for later."""
        # PyTorch caches cuDNN's plans by this flag too, so the timed steps do not inherit these.
        torch.backends.cudnn.deterministic = True
        self.models["compiled"] = torch.compile(self.model, fullgraph=True)
        self.step(self.models["compiled"])
        torch.backends.cudnn.deterministic = False

        self.finish()
        self.optimizer.zero_grad()
        torch.cuda.empty_cache()

    def capture(self, model: nn.Module) -> Way:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
            self.step(model)
        return graph.replay

    def finish(self) -> None:
        if self.is_on_gpu:
            torch.cuda.synchronize()

    def time(self, way: Way, n_steps: int) -> dict[str, float]:
        self.finish()
        began = time.monotonic()
        for _ in range(n_steps):
            way()
        self.finish()
        ended = time.monotonic()
        return {"images_per_second": round(n_steps * self.batch / (ended - began), 1), "began": began, "ended": ended}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("network", choices=["resnet50", "resnet18", "vit_base"])
    parser.add_argument("batch", type=int)
    parser.add_argument("pixels", type=int)
    parser.add_argument("--dtype", choices=["bfloat16", "float16", "float32"], default="bfloat16")
    parser.add_argument("--device", default="cuda:0")
    parser.add_argument("--compile", action="store_true")
    options = parser.parse_args()

    began = time.monotonic()
    trainer = Trainer(options)
    if options.compile:
        trainer.compile()
    torch.backends.cudnn.benchmark = True
    say(ready_after=round(time.monotonic() - began, 1))

    fastest = None
    for line in sys.stdin:
        name, way = fastest = fastest or time_ways(trainer)
        if line.startswith("run"):
            _, seconds, folder = line.rstrip("\n").split(" ", 2)
            say(way=name, **time_run(trainer, way, folder, float(seconds)))


def time_ways(trainer: Trainer) -> tuple[str, Way]:
    """Returns the fastest. Graphs come last, because a capture that fails can break PyTorch's allocator."""
    ways: dict[str, Way] = {name: functools.partial(trainer.step, model) for name, model in trainer.models.items()}
    speeds = {name: time_way(trainer, name, way) for name, way in ways.items()}

    for name, model in reversed(trainer.models.items() if trainer.is_on_gpu else {}.items()):
        name += "_graph"
        try:
            ways[name] = trainer.capture(model)
        except RuntimeError as error:
            say(caveat=f"{name}: {error}")
            break
        speeds[name] = time_way(trainer, name, ways[name])
        # A graph keeps the memory of a step for itself.
        if speeds[name] < max(speeds.values()):
            del ways[name]

    say(timed=True)
    fastest = max(ways, key=speeds.__getitem__)
    return fastest, ways[fastest]


def time_way(trainer: Trainer, name: str, way: Way) -> float:
    trainer.time(way, 2)
    steps_per_second = trainer.time(way, 2)["images_per_second"] / trainer.batch

    figures = trainer.time(way, max(3, math.ceil(SECONDS * steps_per_second)))
    say(way=name, **figures)
    return figures["images_per_second"]


def time_run(trainer: Trainer, way: Way, folder: str, seconds: float) -> dict[str, float]:
    loader = pytorch_loader.loader(folder, trainer.views[0])
    batches = pytorch_loader.on_device(loader, trainer.views)

    def step() -> None:
        next(batches)
        way()

    # The workers finish their batches at about the same time, so only whole rounds show their speed.
    began = trainer.time(step, loader.num_workers)["ended"]
    rounds = [trainer.time(step, loader.num_workers)]
    while rounds[-1]["ended"] < began + seconds:
        rounds.append(trainer.time(step, loader.num_workers))

    ended = rounds[-1]["ended"]
    speed = len(rounds) * loader.num_workers * trainer.batch / (ended - began)
    return {"n_workers": loader.num_workers, "images_per_second": round(speed, 1), "began": began, "ended": ended}


def encoder(network: str, pixels: int) -> tuple[nn.Module, int]:
    """Returns the network and the width of its features. ResNet-18 has the stem for small images."""
    if network == "vit_base":
        import timm

        vit = timm.create_model("vit_base_patch16_224", num_classes=0, img_size=pixels)
        return vit, vit.num_features

    resnet = getattr(torchvision.models, network)()
    width = resnet.fc.in_features
    resnet.fc = nn.Identity()
    if network == "resnet18":
        resnet.conv1 = nn.Conv2d(3, 64, 3, 1, 1, bias=False)
        resnet.maxpool = nn.Identity()
    return resnet, width


def head(inputs: int, hidden: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.BatchNorm1d(hidden), nn.ReLU(True), nn.Linear(hidden, 256))


def say(**figures: object) -> None:
    print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    main()
