"""One process of PyTorch's DDP over Gloo, for `cargo xtask bench network`. Rank 0 prints its step times as JSON.

It trains the BYOL of `recovery_worker.py` on images that are already in memory, and broadcasts no buffers. The
environment names the group, as under torchrun.
"""

import argparse
import json
import time

import torch
import torch.distributed as dist
from recovery_worker import Training
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("channels", "images", "pixels", "steps"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--bfloat16-hook", action="store_true")
    given = parser.parse_args()

    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    training = Training(given.channels)
    model = torch.nn.parallel.DistributedDataParallel(training.model, broadcast_buffers=False)
    if given.bfloat16_hook:
        model.register_comm_hook(None, bf16_compress_hook)

    views = torch.randn(2, given.images, 3, given.pixels, given.pixels)
    seconds = []
    for _ in range(given.steps):
        start = time.perf_counter()
        training.optimizer.zero_grad()
        model(views).backward()
        training.commit()
        seconds.append(time.perf_counter() - start)

    if dist.get_rank() == 0:
        print(json.dumps({"seconds": seconds, "parameters": sum(one.numel() for one in training.trained)}))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
