"""Checks m2t on one GPU, the most valuable results first.

Prints a line of JSON for each result as soon as it is known, and appends it to a file in results/. At the end, standard
error gets a table of the speeds in Markdown. Precision, batch and steps follow the card. Run it in the folder that
pack.sh makes, or beside an installed m2t, or set M2T_BINARIES to the folder of the programs.

Exit codes: 0 no check failed; 1 a check failed, or there is no GPU; 2 wrong arguments.
"""

import argparse
import contextlib
import importlib.util
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from pathlib import Path

import sizing
from sizing import MEASUREMENT_SECONDS
from speed_table import speed_table

HERE = Path(__file__).resolve().parent
IS_PACKED = (HERE / "bin").is_dir()
# The programs are in the first of these that has them.
PLACES = [HERE / "bin", HERE / "../../target/release", HERE / "../../target/dist", *map(Path, os.get_exec_path())]
PROGRAMS = Path(os.environ.get("M2T_BINARIES") or next((place for place in PLACES if (place / "m2t-trainer").exists()), PLACES[0]))
BASELINE = HERE / ("pytorch_step.py" if IS_PACKED else "../../tests/baselines/pytorch_step.py")

# The checks in their order, each with its time limit in seconds.
LIMITS = {"nccl": 60, "step": 2 * MEASUREMENT_SECONDS, "published": MEASUREMENT_SECONDS, "pytorch": MEASUREMENT_SECONDS,
          "ours": 4 * MEASUREMENT_SECONDS, "defaults": 2 * MEASUREMENT_SECONDS, "pytorch_default": MEASUREMENT_SECONDS,
          "two_processes": 2 * MEASUREMENT_SECONDS, "difference": 2 * MEASUREMENT_SECONDS,
          "kill": 90, "train": 240, "distill": 180, "first_runs": 600, "kernels": MEASUREMENT_SECONDS, "parity": 300,
          "vit": 4 * MEASUREMENT_SECONDS, "compiled": 900}
# These time several steps.
TIMED = {"published", "pytorch", "ours", "defaults", "pytorch_default", "compiled"}
# A few steps on generated images need not give a useful encoder.
ANY_FEATURES = "--set=run.on_collapse=warn"
# Largest relative difference between the losses of the check `step`.
TOLERANCE = 3e-2
# Largest relative errors of a ViT's features and of a weight's gradient, against the CPU's float32.
VIT_TOLERANCES = {"features": 0.05, "gradient": 0.15}
# Of the tuned cases of pytorch_step.py, by the card's precision.
SUFFIXES = {"bfloat16": "", "float16": "_float16", "float32": "_float32"}
# The models of the README's distillation.
WEIGHTS = "timm/mobilenetv3_large_100.ra_in1k"
TEACHER = "facebook/dinov2-small"


class Skipped(Exception):
    """The check cannot run here; the message says why."""


class Failed(Exception):
    """The check ran and failed."""


class Check:
    """The processes and files of one check. Each method that LIMITS names returns the figures of its line."""

    def __init__(self, given, seconds, cleanup):
        self.given = given
        self.until = time.monotonic() + seconds
        self.cleanup = cleanup
        self.folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))

    @property
    def small_batch(self) -> int:
        return max(2, self.given.batch // 8)

    def nccl(self):
        """Creates, uses, aborts and recreates a group of one device."""
        return self.answer(self.start("m2t-trainer", "check-gpu", "--gpu", self.given.gpu))

    def step(self):
        """Compares the first loss in float32 with that in the card's 16-bit format, and with that of libtorch's norms."""
        cases = {"float32": ["--set=dtype=float32"], "unfused": ["--set=run.fused_norms=false"]}
        cases[self.given.dtype] = [f"--set=dtype={self.given.dtype}"]
        losses = {case: self.answer(self.measure(self.small_batch, 1, *keys))["losses"][0] for case, keys in cases.items()}
        if not all(abs(loss / losses["float32"] - 1) < TOLERANCE for loss in losses.values()):
            raise Failed(f"the losses differ by more than {TOLERANCE}: {losses}")
        return losses

    def published(self):
        return self.baseline(f"{self.given.dtype}_channels_last")

    def pytorch(self):
        return self.baseline("best" + SUFFIXES[self.given.dtype])

    def pytorch_default(self):
        return self.baseline("default")

    def compiled(self):
        if self.given.capability < 70:
            raise Skipped("torch.compile needs compute capability 7.0")
        # Triton compiles its launchers as modules of Python.
        if not (os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")):
            raise Skipped("torch.compile needs a C compiler; install gcc")
        if not Path(sysconfig.get_config_var("INCLUDEPY"), "Python.h").exists():
            raise Skipped("torch.compile needs Python's headers; install python3-dev")
        return self.baseline("compiled" + SUFFIXES[self.given.dtype])

    def defaults(self):
        """Measures a published preset as it is, and what the automatic recipe chooses for this GPU."""
        cases = {"preset": ["--set=dtype=float32"], "automatic": ["--set=reduction=float"]}
        results = {case: self.answer(self.measure(self.given.batch, self.given.steps, *keys)) for case, keys in cases.items()}
        speeds = {case: result["images_per_second"] for case, result in results.items()}
        return {"images_per_second": speeds, "fused_norms": results["automatic"].get("fused_norms", []), **self.size()}

    def ours(self):
        """Measures the step with its images on the GPU, and what exact sums, repeatable bits and libtorch's norms cost."""
        cases = {"exact": "reduction=exact", "float": "reduction=float", "deterministic": "run.deterministic=true",
                 "unfused": "run.fused_norms=false"}
        results = {case: self.answer(self.measure(self.given.batch, self.given.steps, f"--set={key}")) for case, key in cases.items()}
        speeds = {case: result["images_per_second"] for case, result in results.items()}
        return {"images_per_second": speeds, "gpu_peak_mib": results["exact"]["gpu_peak_mib"], **self.size()}

    def two_processes(self):
        first, second = map(self.answer, self.group(lambda *more, **env: self.measure(self.small_batch, 3, *more, **env)))
        if first["losses"] != second["losses"]:
            raise Failed("the two devices report different losses")
        return {"losses": first["losses"]}

    def difference(self) -> dict[str, object]:
        """Two processes must compute the same bits in a verified step, or GPUs cannot check each other."""
        pair = self.group(lambda *more, **env: self.measure(self.small_batch, 1, "--difference", *more, **env))
        difference = [self.answer(process) for process in pair][0]["difference"]

        if difference["relative"] != 0:
            raise Failed(f"two processes differ with deterministic algorithms, so such GPUs train unchecked: {difference}")
        return {**difference, "batch": self.small_batch}

    def kill(self):
        """Kills one of two processes amid their all-reduces. The other must free the GPU and form a new group."""
        command = ("m2t-trainer", "check-gpu", "--gpu", self.given.gpu)
        survivor, victim = self.group(lambda *more, **env: self.start(*command, *more, **env))
        self.wait_for_line(survivor, "reducing")
        victim.kill()
        return self.answer(survivor)

    def train(self):
        """Measures `m2t train` with its loader, on generated photographs."""
        size = ("--classes", 4, "--train-per-class", 8, "--val-per-class", 1, "--pixels", 256)
        self.output(self.start("m2t", "data", "synth", "data", *size))
        # Links make epochs long, so that checkpoints stay out of the measurement.
        for image in list(self.folder.glob("data/train/*/*")):
            for copy in range(12 * self.given.batch):
                os.link(image, image.with_name(f"{copy}-{image.name}"))
        run = self.start(
            "m2t", "train", "-f", "8x_v100_100e", "-d", f"gpu:{self.given.uuid}", "--world", 1, "-b", self.given.batch,
            "--data", "data/train", "--experiment-name", "check", "--listen", "127.0.0.1:0",
            ANY_FEATURES, *self.settings(),
        )
        metrics = self.folder / "outputs/check/metrics.jsonl"
        self.wait(run, lambda: metrics.exists() and metrics.stat().st_size)
        time.sleep(max(0, min(self.given.train_seconds, self.until - time.monotonic() - 30)))
        run.terminate()
        self.output(run, code=4)
        self.output(self.start("m2t", "audit", "outputs/check"))
        steps = [json.loads(line) for line in metrics.read_text().splitlines()]
        medians = {key: statistics.median(step[key] for step in steps) for key in ("images_per_second", "data_wait")}
        return {"steps": len(steps), **medians, "losses": [steps[0]["loss"], steps[-1]["loss"]]}

    def distill(self) -> dict[str, object]:
        """Distils a short run into another, once from its network and once from its features, which the GPU computes."""
        size = ("--classes", 4, "--train-per-class", 16, "--val-per-class", 4, "--pixels", 64)
        self.output(self.start("m2t", "data", "synth", "data", *size))

        def losses(name: str, *teacher: str) -> list[float]:
            self.output(self.start(
                "m2t", "train", "-f", "8x_v100_100e", "-d", f"gpu:{self.given.uuid}", "--world", 1, "-b", 8,
                "--data", "data/train", "--output", name, "--listen", "127.0.0.1:0", "--set=steps=2",
                "--set=warmup_epochs=0", ANY_FEATURES, *self.settings(), *teacher,
            ))
            return [json.loads(line)["loss"] for line in (self.folder / name / "metrics.jsonl").read_text().splitlines()]

        losses("teacher")
        # A checkpoint that is named is taken with any features.
        teacher = "teacher/checkpoints/step-000000002"
        self.output(self.start("m2t", "features", teacher, "--data", "data/train", "--to", "rows.npy", "--gpu", self.given.uuid))
        of_network, of_file = losses("network", "--distill", teacher), losses("file", "--distill", "rows.npy")
        if abs(of_network[0] - of_file[0]) > TOLERANCE * of_file[0]:
            raise Failed(f"the first loss is {of_network[0]} with the teacher, and {of_file[0]} with its features")
        return {"losses": of_network, "losses_with_features": of_file}

    def first_runs(self) -> dict[str, object]:
        """Runs the README's commands and warm starts as users do, briefly. Each goes beyond its frozen steps."""
        size = ("--classes", 4, "--train-per-class", 16, "--val-per-class", 4, "--pixels", self.given.image_pixels)
        self.output(self.start("m2t", "data", "synth", "data", *size))
        init = ("--init", self.given.init, "--set=frozen_steps=6")

        figures = {"random_weights": self.automatic_run("random_weights", "--epochs", 2, *self.own_settings())}
        try:
            self.output(self.start("m2t", "recipe", "data", *init, "--distill", self.given.distill))
        except Failed as failed:
            return figures | {"skipped": f"the models cannot be read, so name others with --init and --distill: {failed}"}

        figures["distillation"] = self.automatic_run("distillation", *init, "--distill", self.given.distill, "--set=steps=8")
        figures["warm_start"] = self.automatic_run("warm_start", *init, "--set=steps=8")
        figures["contrastive"] = self.automatic_run("contrastive", *init, "--set=steps=8", "--set=loss=infonce_student")
        return figures

    def vit(self) -> dict[str, object]:
        """Compares a ViT with the CPU's, with the kernels of training and with those of a verified step. Then trains it."""
        network = ("--set=arch=vit_tiny", f"--set=pixels={self.given.image_pixels}")
        measure = ("m2t-trainer", "measure", "--gpu", self.given.gpu, "--batch=4", "--steps=1", f"--set=dtype={self.given.dtype}")

        figures: dict[str, object] = {}
        for kernels, is_deterministic in (("training", "false"), ("deterministic", "true")):
            process = self.start(*measure, *network, f"--set=run.deterministic={is_deterministic}", "--against-cpu")
            errors = figures[kernels] = self.answer(process)["against_cpu"]
            if any(errors[name] > limit for name, limit in VIT_TOLERANCES.items()):
                raise Failed(f"the {kernels} kernels differ from the CPU's, so train no transformer on this GPU: {errors}")

        size = ("--classes", 2, "--train-per-class", 12, "--val-per-class", 1, "--pixels", self.given.image_pixels)
        self.output(self.start("m2t", "data", "synth", "data", *size))
        return figures | self.automatic_run("vit", *network, "--set=steps=3", "--set=run.evaluate=off")

    def automatic_run(self, name: str, *options: object) -> dict[str, object]:
        """Trains with the automatic recipe, and fails if a trainer had to be replaced."""
        place = ("-d", f"gpu:{self.given.uuid}", "--output", name, "--listen", "127.0.0.1:0")
        self.output(self.start("m2t", "train", "data", *place, ANY_FEATURES, *options))
        self.output(self.start("m2t", "audit", name))

        steps = [json.loads(line) for line in (self.folder / name / "metrics.jsonl").read_text().splitlines()]
        if steps[-1]["generation"] != 1:
            raise Failed(f"the trainer of the run {name} was replaced {steps[-1]['generation'] - 1} times")

        training = json.loads((self.folder / name / "recipe.json").read_text())
        slowest = min(step["images_per_second"] for step in steps)
        return {"dtype": training["dtype"], "optimizer": training["optimizer"], "losses": [steps[0]["loss"], steps[-1]["loss"]],
                "longest_step_seconds": round(training["batch"] / training["world"] / slowest, 1)}

    def kernels(self):
        """Lists the ten operations whose kernels take the longest."""
        rows = re.findall(r"[\d.]+% +([\d.]+) +(\d+) +(.+)", self.output(self.measure(self.given.batch, 1, "--profile")))
        return {"operations": [{"name": name, "milliseconds": float(ms), "calls": int(n)} for ms, n, name in rows[:10]]}

    def parity(self):
        """Compares float64 runs in all placements of ranks with fixtures of the published algorithm."""
        if not (PROGRAMS / "parity").exists():
            raise Skipped("the parity program is missing; pack.sh builds it")
        said = self.output(self.start("parity", "float64", M2T_TEST_GPU=self.given.gpu, M2T_PARITY_FIXTURES=str(HERE / "parity")))
        errors = [float(error) for error in re.findall(r"worst error (\S+)", said)]
        return {"worst_error": max(errors), "n_runs": len(errors)}

    def baseline(self, case):
        if "M2T_TORCH_CUDA" in os.environ or not importlib.util.find_spec("torch"):
            raise Skipped("the baseline needs Python's torch and a real GPU")
        options = ("--device", f"cuda:{self.given.gpu}", "--case", case, "--steps", self.given.steps, "--backward-per-view")
        line = self.answer(self.start(sys.executable, BASELINE, self.given.batch, *options))
        return {"images_per_second": line["median"], "gpu_peak_mib": line["gpu_peak_mib"], **self.size()}

    def size(self) -> dict[str, int]:
        return {"batch": self.given.batch, "steps": self.given.steps}

    def settings(self):
        return [f"--set=dtype={self.given.dtype}", *self.own_settings()]

    def own_settings(self) -> list[str]:
        return [f"--set={setting}" for setting in self.given.set]

    def measure(self, batch, n_steps, *more, **env):
        options = ("--gpu", self.given.gpu, "--batch", batch, "--steps", n_steps)
        return self.start("m2t-trainer", "measure", *options, *self.settings(), *more, **env)

    def group(self, start):
        """Starts two devices. NCCL lets them share a GPU if it takes them for two hosts."""
        network = {"NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
        first = start("--devices=2", NCCL_HOSTID="first", **network)
        meet = self.wait_for_line(first, "meet")
        return first, start("--devices=2", "--index=1", f"--meet={meet}", NCCL_HOSTID="second", **network)

    def start(self, program, *arguments, **env):
        log = self.cleanup.enter_context(tempfile.NamedTemporaryFile())
        env = os.environ | {"M2T_TOKENS": str(self.folder / "tokens"), "M2T_CACHE": str(self.folder / "cache")} | env
        command = [PROGRAMS.absolute() / program, *map(str, arguments)]
        process = subprocess.Popen(command, env=env, cwd=self.folder, stdout=log, stderr=log)
        process.said = lambda: Path(log.name).read_text(errors="replace")
        self.cleanup.callback(process.kill)
        return process

    def wait(self, process, condition):
        while True:
            has_ended = process.poll() is not None
            if result := condition():
                return result
            if has_ended or time.monotonic() > self.until:
                how = f"exit code {process.returncode}" if has_ended else "out of time"
                raise Failed(f"{' '.join(process.said().strip().splitlines()[-3:])} ({how})")
            time.sleep(0.05)

    def wait_for_line(self, process, key):
        return json.loads(self.wait(process, lambda: re.search(rf'^{{"{key}".*}}$', process.said(), re.M))[0])[key]

    def output(self, process, code=0):
        self.wait(process, lambda: process.poll() == code)
        return process.said()

    def answer(self, process):
        return json.loads(re.findall(r'^\[?{".*', self.output(process), re.M)[-1])


def arguments():
    parser = argparse.ArgumentParser("check.sh", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("gpu", nargs="?", default="0", help="number of the GPU [default: 0]")
    parser.add_argument("--only", type=lambda text: text.split(","), default=LIMITS, help=f"some of {','.join(LIMITS)}")
    parser.add_argument("--seconds", type=float, default=1800, help="time limit of all checks [default: 1800]")
    parser.add_argument("--train-seconds", type=float, default=60, help="duration of m2t train [default: 60]")
    parser.add_argument("--batch", type=int, help="images per step [default: 128, or fewer to fit the GPU's memory]")
    parser.add_argument("--steps", type=int, help="steps per measurement [default: 20, or fewer on a slow GPU]")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change a key of m2t's recipe")
    parser.add_argument("--init", default=WEIGHTS, metavar="WEIGHTS", help=f"weights of the first runs [default: {WEIGHTS}]")
    parser.add_argument("--distill", default=TEACHER, metavar="MODEL", help=f"their teacher [default: {TEACHER}]")
    parser.add_argument("--image-pixels", type=int, default=224, help="side of their images [default: 224]")
    parser.add_argument("--results", type=Path, default=HERE / "results", help="folder of the results")
    given = parser.parse_args()
    # The checks run in folders of their own.
    given.init, given.distill = (os.path.abspath(model) if os.path.exists(model) else model for model in (given.init, given.distill))
    if not given.gpu.isdigit():
        parser.exit(2, f"check.sh: {given.gpu} is not the number of a GPU; nvidia-smi -L lists them\n")
    if unknown := set(given.only) - set(LIMITS):
        parser.exit(2, f"check.sh: there is no check {unknown.pop()}; choose from {', '.join(LIMITS)}\n")
    if not (PROGRAMS / "m2t-trainer").exists():
        parser.exit(2, f"check.sh: there is no m2t-trainer in {PROGRAMS}; run pack.sh, or set M2T_BINARIES\n")
    return given


def driver():
    question = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        return subprocess.run(question, capture_output=True, text=True, timeout=10, check=True).stdout.split()[0]
    except (OSError, subprocess.SubprocessError, IndexError):
        return "unknown"


def find_gpu(given: argparse.Namespace) -> dict:
    """Returns what the trainer says about the GPU, with its memory in bytes."""
    with contextlib.ExitStack() as cleanup:
        check = Check(given, 2 * MEASUREMENT_SECONDS, cleanup)
        [gpu] = check.answer(check.start("m2t-trainer", "gpus", given.gpu))
        facts = check.answer(check.start("m2t-trainer", "doctor", CUDA_VISIBLE_DEVICES=gpu["uuid"]))
    return gpu | {"memory": facts["cuda"]["usable"]["gpus"][0]["memory"]}


def affordable_steps(given: argparse.Namespace, seconds: float) -> int:
    """Times a step in float32, the slowest that any check measures."""
    with contextlib.ExitStack() as cleanup:
        check = Check(given, min(MEASUREMENT_SECONDS, seconds), cleanup)
        try:
            return sizing.steps_for(check.answer(check.measure(given.batch, 1, "--set=dtype=float32"))["seconds"][0])
        except Failed:
            # The checks will meet the same failure, and report it.
            return sizing.LEAST_STEPS


def result(given, name, seconds):
    if seconds <= 0:
        return {"skipped": "the time for all checks is over"}
    try:
        with contextlib.ExitStack() as cleanup:
            return getattr(Check(given, seconds, cleanup), name)()
    except Skipped as skipped:
        return {"skipped": str(skipped)}
    except Failed as failed:
        return {"failed": str(failed)}
    except (OSError, ValueError, LookupError) as error:
        return {"failed": f"{type(error).__name__}: {error}"}


def main():
    given = arguments()
    until = time.monotonic() + given.seconds
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(1))
    # m2t-worker sets these for its trainers.
    os.environ["NCCL_NVLS_ENABLE"] = "0"
    os.environ.setdefault("NCCL_GIN_TYPE", "0")
    if torch := importlib.util.find_spec("torch"):
        folders = (os.environ.get("LD_LIBRARY_PATH"), str(Path(torch.origin).with_name("lib")))
        os.environ["LD_LIBRARY_PATH"] = ":".join(filter(None, folders))
    try:
        gpu = find_gpu(given)
    except Failed as failed:
        sys.exit(str(failed))
    given.uuid = gpu["uuid"]
    given.capability = gpu["capability"]
    given.dtype = sizing.dtype_for(given.capability, gpu["name"])
    given.batch = given.batch or sizing.batch_for(gpu["memory"])
    card = {"gpu": gpu["name"], "driver": driver(), "dtype": given.dtype}
    given.results.mkdir(parents=True, exist_ok=True)
    has_failed = False
    lines = []
    with open(given.results / (re.sub(r"\W+", "-", gpu["name"].lower()) + ".jsonl"), "a") as file:
        for name in (name for name in LIMITS if name in given.only):
            if name in TIMED and not given.steps:
                given.steps = affordable_steps(given, until - time.monotonic())
            began = time.monotonic()
            line = {"check": name, **card, **result(given, name, min(LIMITS[name], until - began))}
            line["seconds"] = round(time.monotonic() - began, 1)
            has_failed |= "failed" in line
            lines.append(line)
            for out in (sys.stdout, file):
                print(json.dumps(line), file=out, flush=True)
    sys.stderr.write(speed_table(lines))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
