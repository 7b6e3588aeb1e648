"""Asks m2t about the GPU: what it is, and which precision and batch suit it."""

import os

from gpu_load import driver
from job import Card, Figures, Job

N_CORES = len(os.sched_getaffinity(0))
# Each trainer or compiler of the checks that run side by side gets so much of the GPU's memory.
BYTES_PER_PROCESS = 10 << 30
# SimCLR keeps the activations of two views per image, and the published method those of one. So the published
# ResNet-50 takes twice the batch that m2t chooses for this recipe.
SIMCLR = ("--set=arch=resnet50", "--set=pixels=224", "--set=loss=infonce_student", "--set=views.small=0")


def find_card(job: Job) -> tuple[Card, Figures]:
    """Returns the GPU, and facts about the machine."""
    [gpu] = job.answer(job.start("m2t-trainer", "gpus", job.options.gpu))
    doctor = job.answer(job.start("m2t-trainer", "doctor", CUDA_VISIBLE_DEVICES=gpu["uuid"]))
    status = doctor["cuda"]["usable"]["gpus"][0]

    dtype = dict(key.partition("=")[::2] for key in job.options.set).get("dtype")
    batch = job.options.batch
    if not (dtype and batch):
        chosen = automatic_keys(job, gpu["uuid"])
        dtype = chosen["dtype"]["value"]
        batch = batch or 2 * chosen["batch"]["value"]

    n_processes = max(1, min(N_CORES, status["memory"] // BYTES_PER_PROCESS))
    card = Card(gpu["name"], gpu["uuid"], gpu["capability"], status["memory"], dtype, batch, n_processes)
    facts = {"driver": driver(), "libtorch": doctor["libtorch"], "memory_mib": card.memory >> 20, "n_cores": N_CORES}
    return card, facts | {"batch": batch} | ({"trouble": status["trouble"]} if status.get("trouble") else {})


def automatic_keys(job: Job, uuid: str) -> Figures:
    """Returns the automatic recipe for so many images that only the GPU limits the batch."""
    job.synthesize(64, 16)
    recipe = job.start("m2t", "recipe", "./data", "--json", "-d", f"gpu:{uuid}", *SIMCLR, *job.own_keys())
    keys: Figures = job.answer(recipe)["keys"]
    return keys
