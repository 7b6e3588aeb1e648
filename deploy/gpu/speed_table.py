"""The speeds that check.py has measured, as a table in Markdown."""

from collections.abc import Mapping, Sequence
from typing import Any

Line = Mapping[str, Any]

# Name of the row, the check that measures it, and its cases of which the fastest counts.
ROWS: list[tuple[str, str, list[str]]] = [
    ("PyTorch, default: {plain}", "pytorch_default", []),
    ("PyTorch, eager {tuned}", "pytorch", []),
    ("PyTorch, `torch.compile` {tuned}", "compiled", []),
    ("m2t, published preset: {plain}", "defaults", ["preset"]),
    ("m2t, automatic recipe", "defaults", ["automatic"]),
    ("m2t, best in {dtype}", "ours", ["exact", "float", "deterministic", "unfused"]),
]
BASELINES = {"default": "pytorch_default", "{eager}": "pytorch", "`torch.compile`": "compiled"}
# The words for the fields above, by the precision of the card. Cards without bfloat16 have no TF32 either.
WORDS = {
    "bfloat16": {"dtype": "bfloat16", "plain": "float32 with TF32", "tuned": "with AMP", "eager": "eager AMP"},
    "float16": {"dtype": "float16", "plain": "float32", "tuned": "with AMP", "eager": "eager AMP"},
    "float32": {"dtype": "float32", "plain": "float32", "tuned": "in float32", "eager": "eager"},
}


def speed_of(line: Line, cases: Sequence[str] = ()) -> float | None:
    """Returns the images per second, or None if the check did not run to its end."""
    measured = line.get("images_per_second")
    if measured is None:
        return None
    return float(max(measured[case] for case in cases) if cases else measured)


def speed_table(lines: Sequence[Line]) -> str:
    """Returns the table with its caption, or nothing if no speed was measured."""
    checks = {line["check"]: line for line in lines}
    speeds = [speed_of(checks.get(check, {}), cases) for _, check, cases in ROWS]
    measured = [checks[check] for (_, check, _), speed in zip(ROWS, speeds, strict=True) if speed]
    if not measured:
        return ""
    baselines = [speed_of(checks.get(check, {})) for check in BASELINES.values()]
    table = [["step", "images/s", *(f"against {name}" for name in BASELINES)], ["---"] * (2 + len(BASELINES))]
    for (name, _, _), speed in zip(ROWS, speeds, strict=True):
        ratios = [f"{speed / baseline:.2f}" if speed and baseline else "" for baseline in baselines]
        table.append([name, f"{speed:.0f}" if speed else "not measured", *ratios])
    first = measured[0]
    caption = f"{first['gpu']}, driver {first['driver']}, {first['batch']} images a step."
    if (fused := checks.get("defaults", {}).get("fused_norms")) is not None:
        caption += f" Fused norms: {', '.join(fused) or 'none'}."
    rows = "".join(f"| {' | '.join(row)} |\n" for row in table)
    return f"\n{caption}\n\n{rows.format_map(WORDS[first['dtype']])}"
