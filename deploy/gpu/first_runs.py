"""Runs the README's commands as users do, for a few steps each."""

import json

from arithmetic import TOLERANCE
from job import ANY_FEATURES, PRESET, Failed, Figures, Job

# A warm start goes beyond its frozen steps.
WARM = ("--set=frozen_steps=6", "--set=steps=8")


def automatic(job: Job) -> Figures:
    job.synthesize(16, job.options.image_pixels)
    return automatic_run(job, "--epochs", 2, *job.own_keys())


def vit(job: Job) -> Figures:
    pixels = job.options.image_pixels
    job.synthesize(6, pixels)
    network = ("--set=arch=vit_tiny", f"--set=pixels={pixels}")
    return automatic_run(job, *network, "--set=steps=3", "--set=run.evaluate=off")


def warm_start(job: Job) -> Figures:
    job.synthesize(16, job.options.image_pixels)
    return automatic_run(job, "--init", job.options.init or weights(job), *WARM)


def contrastive(job: Job) -> Figures:
    job.synthesize(16, job.options.image_pixels)
    return automatic_run(job, "--init", job.options.init or weights(job), *WARM, "--set=loss=infonce_student")


def distill(job: Job) -> Figures:
    job.synthesize(16, job.options.image_pixels)
    student = job.options.init or weights(job)
    return automatic_run(job, "--init", student, "--distill", job.options.distill or weights(job), *WARM)


def features(job: Job) -> Figures:
    """Distils once from a network, and once from a file of its features, which the GPU computes."""
    job.synthesize(16, 64)

    def losses(name: str, *teacher: str) -> list[float]:
        recipe = ("-f", PRESET, "--world", 1, "-b", 8, "--set=arch=resnet18", "--set=steps=2", "--set=warmup_epochs=0")
        job.output(job.train(name, "--data", "data/train", *recipe, *job.keys(), *teacher))
        return [step["loss"] for step in job.records(f"{name}/metrics.jsonl")]

    losses("teacher")
    teacher = "teacher/checkpoints/step-000000002"
    job.run("m2t", "features", teacher, "--data", "data/train", "--to", "rows.npy", "--gpu", job.card.uuid)

    of_network = losses("network", "--distill", teacher)
    of_file = losses("file", "--distill", "rows.npy")
    if abs(of_network[0] - of_file[0]) > TOLERANCE * of_file[0]:
        raise Failed(f"the first loss is {of_network[0]} with the teacher, and {of_file[0]} with its features")
    return {"losses": of_network, "losses_with_features": of_file}


def weights(job: Job) -> str:
    """Returns a checkpoint of a small network that stands in for a pretrained model. The CPU trains it for one step."""
    # A checkpoint that is named is taken with any features.
    checkpoint = "weights/checkpoints/step-000000001"
    if not (job.folder / checkpoint).exists():
        keys = ("--set=arch=mobilenet_v3_small", "--set=steps=1", "--set=run.evaluate=off")
        place = ("-d", "cpu:1", "--output", "weights", "--listen", "127.0.0.1:0")
        job.run("m2t", "train", "data", "-b", 8, *place, *keys, ANY_FEATURES)
    return checkpoint


def automatic_run(job: Job, *options: object) -> Figures:
    """Trains with the automatic recipe, and fails if a trainer had to be replaced."""
    job.output(job.train("run", "data", *options))
    job.run("m2t", "audit", "run")

    steps = job.records("run/metrics.jsonl")
    if steps[-1]["generation"] != 1:
        raise Failed(f"the trainer was replaced {steps[-1]['generation'] - 1} times")

    recipe = json.loads((job.folder / "run/recipe.json").read_text())
    chosen = {key: recipe[key] for key in ("dtype", "optimizer", "batch")}
    return chosen | {"losses": [steps[0]["loss"], steps[-1]["loss"]]}
