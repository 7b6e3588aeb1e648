"""Measures the most multiply-adds a second that a convolution reaches on this processor, and prints a line of JSON.

It tries the forward pass of large layers with the library that m2t uses too, and takes the fastest call of any.
"""

import argparse
import json
import time

import torch

# Channels, side of the image and side of the kernel.
LAYERS = [(128, 56, 3), (256, 28, 3), (512, 14, 3), (1024, 14, 1)]
BATCH = 16
N_CALLS = 5


def multiply_adds_a_second(n_channels: int, side: int, kernel: int, dtype: torch.dtype) -> float:
    layer = torch.nn.Conv2d(n_channels, n_channels, kernel, bias=False).to(dtype, memory_format=torch.channels_last)
    images = torch.randn(BATCH, n_channels, side, side).to(dtype, memory_format=torch.channels_last)
    rates = []
    for _ in range(N_CALLS):
        began = time.perf_counter()
        n_outputs = layer(images).numel()
        rates.append(n_outputs * n_channels * kernel**2 / (time.perf_counter() - began))
    return max(rates)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("threads", type=int)
    parser.add_argument("dtype", choices=["float32", "bfloat16"])
    given = parser.parse_args()
    torch.set_num_threads(given.threads)
    torch.set_grad_enabled(False)
    peak = max(multiply_adds_a_second(*layer, getattr(torch, given.dtype)) for layer in LAYERS)
    print(json.dumps({"multiply_adds_a_second": round(peak)}))


if __name__ == "__main__":
    main()
