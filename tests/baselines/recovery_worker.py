"""One training process of the recovery race, under torchrun or torchft. `peers_recovery.py` starts it.

It trains BYOL with the network and the batch of m2t's side of the race, on images that are already in memory. The first
worker of machine 0 appends a line of JSON to `steps` for each step that it commits. With STEP_SECONDS in its
environment, it sleeps instead of computing.
"""

import copy
import json
import os
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

CHANNELS = 16
HIDDEN_DIM = 256
LOW_DIM = 64
VIEWS = (2, 8, 3, 32, 32)


def convolution(n_inputs: int, n_outputs: int, kernel: int, stride: int) -> nn.Sequential:
    layer = nn.Conv2d(n_inputs, n_outputs, kernel, stride, kernel // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(n_outputs))


def head(n_inputs: int) -> nn.Sequential:
    first = nn.Linear(n_inputs, HIDDEN_DIM)
    return nn.Sequential(first, nn.BatchNorm1d(HIDDEN_DIM), nn.ReLU(), nn.Linear(HIDDEN_DIM, LOW_DIM))


class Block(nn.Module):
    """ResNet's basic block. Importing torchvision's would add seconds to each restart."""

    def __init__(self, n_inputs: int, n_outputs: int) -> None:
        super().__init__()
        stride = n_outputs // n_inputs
        first = convolution(n_inputs, n_outputs, 3, stride)
        self.body = nn.Sequential(first, nn.ReLU(), convolution(n_outputs, n_outputs, 3, 1))
        self.shortcut = nn.Identity() if stride == 1 else convolution(n_inputs, n_outputs, 1, stride)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.body(x) + self.shortcut(x)).relu()


class Byol(nn.Module):
    def __init__(self, channels: int) -> None:
        super().__init__()
        widths = [channels * factor for factor in (1, 1, 1, 2, 2, 4, 4, 8, 8)]
        blocks = map(Block, widths, widths[1:])
        pooling = [nn.AdaptiveAvgPool2d(1), nn.Flatten()]
        self.student = nn.Sequential(convolution(3, channels, 3, 1), nn.ReLU(), *blocks, *pooling, head(widths[-1]))
        self.predictor = head(LOW_DIM)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, views: torch.Tensor) -> torch.Tensor:
        predictions = torch.cat([self.predictor(self.student(view)) for view in views])
        targets = torch.cat([self.teacher(view) for view in views.flip(0)])
        return 4 - 4 * nn.functional.cosine_similarity(predictions, targets).mean()


class Sleeper(nn.Module):
    """Simulates a device: a forward pass takes a fixed time, and the weights are few."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds
        self.student = nn.Linear(VIEWS[-1], 1)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, views: torch.Tensor) -> torch.Tensor:
        time.sleep(self.seconds)
        return self.student(views).square().mean()


class Training:
    def __init__(self, channels: int = CHANNELS) -> None:
        seconds = os.environ.get("STEP_SECONDS")
        self.model = Sleeper(float(seconds)) if seconds else Byol(channels).to(memory_format=torch.channels_last)
        self.trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self.optimizer = torch.optim.SGD(self.trained, lr=0.01, momentum=0.9, weight_decay=1e-4, fused=True)
        self.step = 0

    def commit(self) -> None:
        self.optimizer.step()
        with torch.no_grad():
            torch._foreach_lerp_(list(self.model.teacher.parameters()), list(self.model.student.parameters()), 0.01)
        self.step += 1

    def state_dict(self) -> dict[str, object]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict(), "step": self.step}

    def load_state_dict(self, state: dict[str, object]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        self.step = int(str(state["step"]))


def under_torchrun(training: Training, folder: Path) -> Iterator[int]:
    """Continues from the last checkpoint, and yields the number of workers after each step."""
    dist.init_process_group("gloo")
    checkpoint = folder / "checkpoint.pt"
    if checkpoint.exists():
        training.load_state_dict(torch.load(checkpoint))
    model = nn.parallel.DistributedDataParallel(training.model, broadcast_buffers=False)
    views = torch.randn(VIEWS)
    while True:
        training.optimizer.zero_grad()
        model(views).backward()
        training.commit()
        yield dist.get_world_size()
        if dist.get_rank() == 0 and training.step % int(os.environ["CHECKPOINT_EVERY"]) == 0:
            torch.save(training.state_dict(), folder / "draft.pt")
            (folder / "draft.pt").rename(checkpoint)


def under_torchft(training: Training) -> Iterator[int]:
    """Trains as a replica group of its own, and yields the number of workers after each committed step."""
    import torchft

    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=float(os.environ["GLOO_SECONDS"]))),
        load_state_dict=training.load_state_dict,
        state_dict=training.state_dict,
        min_replica_size=1,
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
    )
    views = torch.randn(VIEWS)
    while True:
        manager.start_quorum()
        training.optimizer.zero_grad()
        training.model(views).backward()
        # torchft's DistributedDataParallel ends with a failed assertion if a worker dies during the backward pass.
        gradients = [parameter.grad for parameter in training.trained]
        flat = torch.cat([gradient.flatten() for gradient in gradients])
        manager.allreduce(flat).wait()
        if manager.should_commit():
            for gradient, mean in zip(gradients, flat.split([one.numel() for one in gradients]), strict=True):
                gradient.copy_(mean.view(gradient.shape))
            training.commit()
            yield manager.num_participants()


def main(system: str, folder: Path) -> None:
    torch.set_num_threads(1)
    name = f"{os.environ['MACHINE']}.{os.environ['LOCAL_RANK']}"
    (folder / f"{name}.pid").write_text(str(os.getpid()))
    training = Training()
    for n_workers in under_torchft(training) if system == "torchft" else under_torchrun(training, folder):
        if name == "0.0":
            line = {"step": training.step, "at": time.time(), "n_workers": n_workers, "pid": os.getpid()}
            with (folder / "steps").open("a") as steps:
                steps.write(json.dumps(line) + "\n")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
