"""Finds in a log where m2t has given up one of its own kernels or fast paths.

Such a run continues with the right results, so only the trainer's warning shows it.
"""

import re

WARNING = re.compile(
    r"(?:fused norms|fused gradient sums|the GPU's kernels for views) are not used.*"
    r"|this GPU lacks memory, so it gives up its resident images.*"
    r"|this GPU .*trains? unchecked.*"
)
# The fused norms are right, but were measured to be slower than libtorch's.
ONLY_SLOWER = re.compile(r".* instead, for: (?:[^()]+ \(only [\d.]+ times as fast as libtorch\))+")


def fallbacks(log: str, *, shares_gpu: bool) -> list[str]:
    """Returns each warning once. A trainer that shares the GPU cannot time its kernels, so their speed is ignored."""
    found = dict.fromkeys(WARNING.findall(log))
    return [warning for warning in found if not (shares_gpu and ONLY_SLOWER.fullmatch(warning))]
