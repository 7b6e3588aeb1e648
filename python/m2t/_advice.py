"""Rewrites the advice in the refusal of a resume, so that it names the keywords of `train` instead of options."""

import json
import re
import shlex
from collections.abc import Sequence

_OF_RESUMING = re.compile(r"\bthe (earlier )?run('s| in | is at )")
_REPETITION = re.compile(r"repeat the command(?: without --(\w+), and)? with (--.*)")
_KEYWORDS = {
    r"--(extend)\b": r"\1=True",
    r"--(world) (\d+)": r"\1=\2",
    r"--(distill|epochs|init|output|time|until)\b": r"\1",
}


def for_python(sentence: str, with_init: Sequence[str]) -> str:
    """`with_init` are the keywords of the call that make no sense without `init`."""
    cause, separator, advice = sentence.partition("; ")
    if not _OF_RESUMING.search(cause):
        return sentence

    call = ""
    if found := _REPETITION.search(advice):
        advice = advice[: found.start()]
        words = shlex.split(found[2])
        pairs = zip(words[::2], words[1::2], strict=False)
        keywords = ", ".join(f"{option[2:]}={json.dumps(value, ensure_ascii=False)}" for option, value in pairs)
        left_out = {None: [], "init": ["init", *with_init], "distill": ["distill", "preprocess"]}[found[1]]
        without = f" without {' or '.join(left_out)}, and" if left_out else ""
        call = f"repeat the call{without} with {keywords}"

    for option, keyword in _KEYWORDS.items():
        advice = re.sub(option, keyword, advice)
    return cause + separator + advice + call
