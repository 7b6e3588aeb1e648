"""The results of check.py for people, in Markdown."""

from collections.abc import Mapping, Sequence

from job import Figures
from speed import STEPS

WAYS = {
    "eager": "eager",
    "compiled": "compiled",
    "eager_graph": "eager, as a CUDA graph",
    "compiled_graph": "compiled, as a CUDA graph",
}
HEADER = ["", "m2t, images/s", "GPU busy", "PyTorch, images/s", "GPU busy", "its fastest way", "m2t / PyTorch"]
RUNS = {"run": "whole run of ResNet-50", "resident_run": "run of ResNet-50 on resident images"}
N_OPERATIONS = 5


def summary(lines: Sequence[Figures]) -> str:
    """`lines` begins with that of the card."""
    checks = {line["check"]: line for line in lines}
    caption = "{gpu} in {dtype}, driver {driver}, {n_cores} cores.".format_map(lines[0])
    paragraphs = [[caption], speed_table(checks), findings(checks), outcomes(lines[1:])]
    return "".join("\n" + "\n".join(paragraph) + "\n" for paragraph in paragraphs if paragraph)


def speed_table(checks: Mapping[str, Figures]) -> list[str]:
    titles = {name: f"step of {step.title}" for name, step in STEPS.items()} | RUNS
    rows = []
    for name, title in titles.items():
        ours = measured(checks, name)
        theirs = measured(checks, f"{name}_pytorch")
        if not (ours or theirs):
            continue

        title += ", {batch} images of {pixels} pixels".format_map(ours or theirs)
        way = WAYS.get(theirs.get("way", ""), "") + ("; not compiled" if "not_compiled" in theirs else "")
        ratio = f"{ours['images_per_second'] / theirs['images_per_second']:.2f}" if ours and theirs else ""
        rows.append([title, *cells(ours), *cells(theirs), way, ratio])

    table = [HEADER, ["---"] * len(HEADER), *rows] if rows else []
    return [f"| {' | '.join(row)} |" for row in table]


def findings(checks: Mapping[str, Figures]) -> list[str]:
    found = []
    step = measured(checks, "resnet50")
    if step:
        found.append(f"Fused norms in use: {', '.join(step['fused_norms']) or 'none'}.")
    for name, title in RUNS.items():
        if step and (run := measured(checks, name)):
            share = run["images_per_second"] / step["images_per_second"]
            found.append(f"The {title} has {share:.0%} of its step's speed, and waits {run['data_wait']:.0%} for data.")
    if "worst_error" in checks.get("parity", {}):
        found.append("Largest error of {n_runs} runs in float64: {worst_error:.1e}.".format_map(checks["parity"]))
    if "next_step_seconds" in checks.get("recovery", {}):
        found.append(f"After a worker was killed, the next step took {checks['recovery']['next_step_seconds']} s.")

    for name in STEPS:
        if operations := measured(checks, name).get("operations"):
            shares = (f"{operation['name']} {operation['percent']:.0f}%" for operation in operations[:N_OPERATIONS])
            found.append(f"Time of {name}: {', '.join(shares)}.")
    return [f"- {finding}" for finding in found]


def outcomes(lines: Sequence[Figures]) -> list[str]:
    others = [f"- {line['check']} {how}: {line[how]}" for line in lines for how in ("skipped", "failed") if how in line]
    return [f"{len(lines) - len(others)} of {len(lines)} checks passed.", *others]


def measured(checks: Mapping[str, Figures], name: str) -> Figures:
    line = checks.get(name, {})
    return line if "images_per_second" in line else {}


def cells(line: Figures) -> list[str]:
    busy = line.get("gpu_busy_percent")
    return [f"{line['images_per_second']:,.0f}" if line else "not measured", "" if busy is None else f"{busy}%"]
