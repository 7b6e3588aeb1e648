"""Fits the checks to a machine: precision, batch, and how much runs side by side.

The figures are estimates. By them a T4 gets 64 images.
"""

import re

GIB = 1 << 30
# For the context, the weights with their optimizer, and cuDNN's workspace.
FIXED_BYTES = 2 * GIB
# ResNet-50 in float32 keeps about 85 MiB of a view for its backward pass. The rest is for gradients and fragmentation.
BYTES_PER_IMAGE = 128 << 20
BATCHES = (128, 64, 32, 16, 8)
# A trainer of a correctness check has an eighth of the batch, or a small network.
TRAINER_BYTES = 4 * GIB
# A process of PyTorch takes whole steps while it compiles, and then keeps its context and weights until it is timed.
COMPILER_BYTES = 10 * GIB
# As in common/src/protocol/gpu.rs.
WITHOUT_TENSOR_CORES = re.compile(r"\b(GTX|MX[45]50|30HX|T\d{3,4})\b")


def dtype_for(capability: int, name: str) -> str:
    """Returns the precision that the automatic recipe takes: the 16-bit format for which the card has tensor cores."""
    if capability >= 80:
        return "bfloat16"
    return "float16" if capability >= 70 and not WITHOUT_TENSOR_CORES.search(name) else "float32"


def batch_for(memory: int) -> int:
    """Returns the images of a step of ResNet-50 that fit into so many bytes, in any precision."""
    return next((batch for batch in BATCHES if FIXED_BYTES + batch * BYTES_PER_IMAGE <= memory), BATCHES[-1])


def compilers_for(memory: int, n_cores: int) -> int:
    """Returns how many networks PyTorch may compile at once, beside at least one trainer."""
    return max(1, min(n_cores // 2, (memory - TRAINER_BYTES) // COMPILER_BYTES))


def trainers_for(memory: int, n_cores: int, n_compilers: int) -> int:
    """Returns how many trainers the correctness checks may run at once, beside the compilers."""
    return max(1, min(n_cores - n_compilers, (memory - n_compilers * COMPILER_BYTES) // TRAINER_BYTES))
