"""Times m2t's commands and Python functions beside their peers, in CPU seconds on one core.

Arguments: a folder of JPEG photographs, the number of rounds, and any names of cases. Works in the current folder.
"""

import itertools
import json
import os
import resource
import shutil
import sys
import time
import warnings
from functools import cache, partial
from pathlib import Path

os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
warnings.simplefilter("ignore")

import interfaces_inputs as inputs  # noqa: E402
import interfaces_peers as peers  # noqa: E402
import m2t  # noqa: E402
import numpy  # noqa: E402
import torch  # noqa: E402
from interfaces_inputs import call, run_of  # noqa: E402
from PIL import Image  # noqa: E402

ALONE = ["-d", "cpu:1", "--listen=127.0.0.1:0", "--set=run.measured_images=0", "--set=run.verify_every=0"]
NAMES = (f"output{number}" for number in itertools.count())


def cpu_seconds():
    """Includes the children that still run, so that a resident program hides no time."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    children = [pid for file in Path("/proc/self/task").glob("*/children") for pid in file.read_text().split()]
    # This is the clock that clock_getcpuclockid(3) returns on Linux.
    running = sum(time.clock_gettime(~int(pid) << 3 | 2) for pid in children)
    return time.process_time() + ended.ru_utime + ended.ru_stime + running


def seconds(work):
    before = cpu_seconds()
    work()
    taken = cpu_seconds() - before
    for output in Path().glob("output*"):
        shutil.rmtree(output) if output.is_dir() else output.unlink()
    return taken


def command(*words):
    """Each call writes to a new place where a word has OUT."""
    return lambda: call("m2t", *(str(word).replace("OUT", next(NAMES)) for word in words))


def script(*words):
    return partial(call, sys.executable, peers.__file__, *words)


def python(line):
    return lambda: call(sys.executable, "-c", "import m2t; " + line.replace("OUT", next(NAMES)))


def features(name, n, dtype="float32", size=(500, 375)):
    folder = inputs.folder(n, *size)
    own = command("features", run_of(name), "--data", folder, "--to=OUT.npy", "--dtype", dtype, "--pixels=224")
    return own, script("features", name, folder, dtype)


def patches(name, n):
    folder = inputs.folder(n)
    own = command("features", run_of(name), "--data", folder, "--to=OUT.npy", "--patches", "--pixels=224")
    return own, script("patches", name, folder)


def decode(kind, n):
    folder = inputs.folder(n, kind=kind)
    return command("data", "check", folder), script("decode", folder)


def predict(*table, in_python=False):
    name = inputs.table(*table)
    own = command("predict", f"{name}.npy", f"{name}/new", "--labels", f"{name}/labelled", "--to=OUT.csv")
    line = f"m2t.predict('{name}.npy', '{name}/new', labels='{name}/labelled')"
    return python(line) if in_python else own, script("predict", name)


def choose(*table, in_python=False):
    name = inputs.table(*table)
    own = command("choose", f"{name}.npy", name, "--count=40", "--to=OUT.csv")
    line = f"m2t.choose('{name}.npy', '{name}', 'OUT.csv', count=40)"
    return python(line) if in_python else own, script("choose", name)


def classify(method, n):
    folder = inputs.classes(n, n // 5, 10)
    options = ["--side=pixels", "--pixels=26", "--keep-duplicates"]
    return command(method, run_of("resnet18"), "--data", folder, *options), script(method, folder)


def evaluate(head, n_steps, batch, n_heads):
    folder = inputs.classes(2560, 200, 1000)
    keys = [f"--set={key}" for key in (f"steps={n_steps}", f"batch={batch}", "pixels=32", "world=8")]
    own = command(
        "eval", run_of("resnet50"), "--head", head, "--data", folder, "--cache-features", *keys, *ALONE, "-o", "OUT"
    )
    return own, script("linear_heads", folder, n_heads, n_steps, batch)


def training(n_steps):
    if not Path("vicreg.loss").exists():
        m2t.save_loss(peers.vicreg, "vicreg.loss")
    keys = "arch=resnet18 pixels=64 world=1 batch=32 hidden_dim=512 low_dim=128"
    keys += " optimizer=adamw lr256=0.008 warmup_epochs=0"
    keys += f" loss=function_student loss_function=vicreg.loss run.evaluate=off steps={n_steps}"
    return [
        "train",
        "-f",
        "8x_2080ti_100e",
        "--data",
        inputs.folder(256),
        *ALONE,
        *(f"--set={key}" for key in keys.split()),
    ]


def own_loss(n_steps):
    return command(*training(n_steps), "-o", "OUT"), script("train", inputs.folder(256), n_steps)


@cache
def parent():
    call("m2t", *training(32), "--set=run.keep_every=1", "-o", "parent")
    script("train", inputs.folder(256), 1)()
    return "parent"


def branch(n_steps):
    start = f"{parent()}/checkpoints/step-{32 - n_steps:09}#branch"
    own = command(
        "train",
        "--init",
        start,
        "--data",
        inputs.folder(256),
        "--lr=0.004",
        *ALONE,
        "--set=run.keep_every=0",
        "-o",
        "OUT",
    )
    return own, script("train", inputs.folder(256), n_steps, "resumes")


@cache
def evaluated(seed):
    folder, run = inputs.classes(200, 40, 10), f"seed{seed}"
    keys = [f"--set={key}" for key in ("steps=2", "channels=8", f"seed={seed}", f"augment.hue={seed % 2 / 10}")]
    call("m2t", "train", folder, *keys, *ALONE, "-o", run)
    call("m2t", "knn", run, "--data", folder)
    return run


def table(n_runs):
    runs = [evaluated(seed) for seed in range(n_runs)]
    return command("report", *runs, "--to=OUT.csv"), script("table", *runs)


def embed(name, images, convert=lambda images: images):
    """Both sides have loaded the network, and get the images one by one unless they are a batch."""
    run, peer = run_of(name), peers.embedder(name)
    m2t.embed(run, images[0])
    return lambda: [m2t.embed(run, image) for image in images], lambda: [peer(convert([image])) for image in images]


def embed_patches(name):
    images, run, peer = photographs(4, 500, 375), run_of(name), peers.patch_embedder(name)
    own = partial(m2t.embed, run, patches=True, pixels=224)
    own(images[0])
    return lambda: [own(image) for image in images], lambda: [peer([image]) for image in images]


def embed_tensors(n):
    batch = torch.from_numpy(numpy.stack([inputs.mosaic(320, 256, seed) for seed in range(n)])).permute(0, 3, 1, 2)
    return embed("resnet18", [batch.contiguous()], lambda batches: batches[0])


def embed_folder(n):
    return embed("resnet18", [inputs.folder(n)], lambda folders: peers.pictures(peers.files_in(folders[0])))


def load_image(kind, n, *size):
    files = peers.files_in(inputs.folder(n, *size, kind=kind))
    m2t.load_image(files[0])
    return lambda: [m2t.load_image(file).size for file in files], lambda: [x.size for x in peers.pictures(files)]


def save_loss(width):
    class Loss(torch.nn.Module):
        forward = staticmethod(peers.vicreg)

    def peer():
        any_size = dict.fromkeys((0, 1), torch.export.Dim.AUTO)
        examples = torch.zeros(8, width), torch.zeros(8, width)
        exported = torch.export.export(Loss(), examples, dynamic_shapes=(any_size, any_size))
        torch.export.save(exported, f"{next(NAMES)}.pt2")

    return lambda: m2t.save_loss(peers.vicreg, f"{next(NAMES)}.loss"), peer


def photographs(n, *size):
    return [inputs.mosaic(*size, seed) for seed in range(n)]


def of_arrays(arrays):
    return map(Image.fromarray, arrays)


RESNETS = ("resnet18", "resnet50")
# A case has a function of its input's size that returns both sides, and a small and a large size.
CASES = {
    "features_resnet50": (partial(features, "resnet50"), 16, 256),
    "features_dinov2": (partial(features, "dinov2"), 8, 64),
    "features_bfloat16": (partial(features, "resnet18", dtype="bfloat16"), 2, 16),
    "features_12_megapixels": (partial(features, "resnet18", size=(4000, 3000)), 2, 32),
    "patches_resnet18": (partial(patches, "resnet18"), 1, 100),
    "patches_dinov2": (partial(patches, "dinov2"), 1, 24),
    "export": (
        lambda name: (command("export", run_of(name), "--to=OUT.safetensors"), script("export", name)),
        *RESNETS,
    ),
    "import": (
        lambda name: (
            run_of(name) and (command("import", f"{name}.safetensors", "--to=OUT"), script("start_from", name))
        ),
        *RESNETS,
    ),
    "predict": (lambda n: predict(n, n // 20, 2048), 100, 2000),
    "predict_many_classes": (lambda n: predict(4 * n, n, 512), 100, 1500),
    "choose": (lambda n: choose(n, n // 20, 2048), 100, 2000),
    "knn": (partial(classify, "knn"), 500, 20_000),
    "probe": (partial(classify, "probe"), 500, 20_000),
    "eval_byol": (lambda n_steps: evaluate("byol", n_steps, 256, 1), 10, 200),
    "eval_grid": (lambda n_steps: evaluate("grid", n_steps, 256, 12), 9, 27),
    "train_own_loss": (own_loss, 2, 24),
    "train_branch": (branch, 8, 24),
    "report_table": (table, 2, 8),
    "pack": (
        lambda n: (command("data", "pack", inputs.folder(n), "OUT"), script("pack", inputs.folder(n))),
        16,
        256,
    ),
    **{f"check_{kind}": (partial(decode, kind), 16, 256) for kind in ("jpg", "png", "webp", "lzw.tif", "16.tif")},
    "python_embed_one": (lambda name: embed(name, photographs(4, 320, 256)), *RESNETS),
    "python_embed_pillow": (lambda size: embed("resnet18", photographs(4, *size)), (1280, 720), (4000, 3000)),
    "python_embed_array": (
        lambda size: embed("resnet18", list(map(numpy.asarray, photographs(4, *size))), of_arrays),
        (1280, 720),
        (4000, 3000),
    ),
    "python_embed_patches": (embed_patches, "resnet18", "dinov2"),
    "python_embed_tensors": (embed_tensors, 2, 64),
    "python_embed_folder": (embed_folder, 16, 256),
    "python_load_image_tif": (lambda side: load_image("tif", 51_200 // side, side, side), 256, 3200),
    "python_load_image_jpg": (lambda side: load_image("jpg", 51_200 // side, side, side), 256, 3200),
    "python_load_encoder": (
        lambda name: (partial(m2t.load_encoder, run_of(name)), partial(peers.network, name)),
        *RESNETS,
    ),
    "python_save_loss": (save_loss, 128, 8192),
    "python_predict": (lambda n: predict(n, n // 20, 2048, in_python=True), 100, 2000),
    "python_choose": (lambda n: choose(n, n // 20, 2048, in_python=True), 100, 2000),
}

if __name__ == "__main__":
    for case in sys.argv[3:] or CASES:
        make, *sizes = CASES[case]
        for size in sizes:
            sides = make(size)
            own, peer = zip(*([seconds(side) for side in sides] for _ in range(int(sys.argv[2]))), strict=True)
            print(json.dumps({"case": case, "input": str(size), "own": own, "peer": peer}))
