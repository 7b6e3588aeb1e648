"""Fits the measurements of check.py to a card: precision, batch, steps and time limits.

The figures are estimates. By them a T4 gets 64 images, and 7 steps that take 1.4 seconds in float32.
"""

import re

MIB = 1 << 20
# For the context, the weights with their optimizer, and cuDNN's workspace.
FIXED_BYTES = 2048 * MIB
# ResNet-50 in float32 keeps about 85 MiB of a view for its backward pass. The rest is for gradients and fragmentation.
BYTES_AN_IMAGE = 128 * MIB
BATCHES = (128, 64, 32, 16, 8)
LEAST_STEPS = 3
MOST_STEPS = 20
# The timed steps of a measurement take about so many seconds.
TIMED_SECONDS = 10
# Limit of one measurement. Most of it is for the start: loading CUDA, compiling kernels, cuDNN's search for algorithms.
MEASUREMENT_SECONDS = 90
# As in common/src/protocol/gpu.rs.
WITHOUT_TENSOR_CORES = re.compile(r"\b(GTX|MX[45]50|30HX|T\d{3,4})\b")


def dtype_for(capability: int, name: str) -> str:
    """Returns the precision that the automatic recipe takes: the 16-bit format for which the card has tensor cores."""
    if capability >= 80:
        return "bfloat16"
    return "float16" if capability >= 70 and not WITHOUT_TENSOR_CORES.search(name) else "float32"


def batch_for(memory: int) -> int:
    """Returns the images of a step for a card with so many bytes. All checks share it, so it suits float32."""
    return next((batch for batch in BATCHES if FIXED_BYTES + batch * BYTES_AN_IMAGE <= memory), BATCHES[-1])


def steps_for(seconds_a_step: float) -> int:
    return max(LEAST_STEPS, min(MOST_STEPS, int(TIMED_SECONDS / seconds_a_step)))
