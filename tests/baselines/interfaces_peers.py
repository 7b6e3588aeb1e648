"""What a user would write without m2t. `interfaces.py` calls these functions, or runs one as a script: NAME ARGUMENTS…

Each imports only what it needs, because a script pays for its imports.
"""

import json
import sys
from pathlib import Path

MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


def files_in(folder):
    return sorted(file for file in Path(folder).rglob("*") if file.is_file())


def classes_of(files):
    numbers = {name: number for number, name in enumerate(sorted({file.parent.name for file in files}))}
    return [numbers[file.parent.name] for file in files]


def network(name):
    """Loads NAME.pth, which has a student, a teacher and a momentum."""
    import torch
    import torchvision

    model = torchvision.models.get_model(name).eval()
    model.load_state_dict(torch.load(f"{name}.pth", mmap=True)["teacher"])
    model.fc = torch.nn.Identity()
    return model


def embedder(name, dtype="float32", pixels=224):
    """Returns a function from images of Pillow, or tensors, to their features."""
    import torch
    from torchvision.transforms import v2

    if name == "dinov2":
        import transformers

        vit = transformers.AutoModel.from_pretrained(name)
        model = lambda images: vit(images).pooler_output  # noqa: E731
    else:
        model = network(name).to(memory_format=torch.channels_last)
    steps = [v2.Resize(pixels * 8 // 7), v2.CenterCrop(pixels), v2.ToImage(), v2.ToDtype(torch.float32, scale=True)]
    view = v2.Compose([*steps, v2.Normalize(MEAN, STD)])

    def embed(images):
        with torch.no_grad(), torch.autocast("cpu", torch.bfloat16, enabled=dtype == "bfloat16"):
            batches = torch.stack([view(image) for image in images]).split(8 * (224 // pixels) ** 2)
            rows = [model(batch.contiguous(memory_format=torch.channels_last)) for batch in batches]
        return torch.cat(rows).float()

    return embed


def patch_embedder(name):
    """Returns a function from images of Pillow with equal proportions to their patch features."""
    import torch
    from torchvision.transforms import v2

    if name == "dinov2":
        import transformers

        vit, stride = transformers.AutoModel.from_pretrained(name), 14
        model = lambda images: vit(images).last_hidden_state[:, 1:]  # noqa: E731
    else:
        stages, stride = list(network(name).children())[:-2], 32
        model = torch.nn.Sequential(*stages).to(memory_format=torch.channels_last)
    view = v2.Compose([v2.ToImage(), v2.ToDtype(torch.float32, scale=True), v2.Normalize(MEAN, STD)])

    def embed(images):
        size = [stride * round(224 * side / min(images[0].size) / stride) for side in images[0].size]
        batch = torch.stack([view(image.resize(size, 2)) for image in images])
        with torch.no_grad():
            return model(batch.contiguous(memory_format=torch.channels_last)).numpy()

    return embed


def pictures(files):
    from PIL import Image, ImageOps

    return (ImageOps.exif_transpose(Image.open(file)).convert("RGB") for file in files)


def features(name, folder, dtype):
    import numpy

    numpy.save("peer.npy", embedder(name, dtype)(pictures(files_in(folder))))


def patches(name, folder):
    embed, files = patch_embedder(name), files_in(folder)
    with open("peer.bin", "wb") as out:
        for first in range(0, len(files), 8):
            out.write(embed(list(pictures(files[first : first + 8]))).tobytes())


def export(name):
    import safetensors.torch
    import torch

    safetensors.torch.save_file(torch.load(f"{name}.pth", mmap=True)["teacher"], "peer.safetensors")


def start_from(name):
    import safetensors.torch
    import torch
    import torchvision

    model = torchvision.models.get_model(name)
    model.load_state_dict(safetensors.torch.load_file(f"{name}.safetensors"))
    parts = ("student", "teacher", "momentum")
    torch.save({part: {key: x.clone() for key, x in model.state_dict().items()} for part in parts}, "peer.pth")


def decode(folder):
    import numpy
    from PIL import Image

    for file in files_in(folder):
        image = Image.open(file)
        if image.mode == "I;16":
            image = Image.fromarray((numpy.asarray(image) >> 8).astype("uint8"))
        image.convert("RGB")


def pack(folder):
    import tarfile

    with tarfile.open("peer.tar", "w") as archive:
        archive.add(folder)


def predict(folder):
    import numpy
    from sklearn.linear_model import Ridge, RidgeCV
    from sklearn.model_selection import KFold, cross_val_predict

    rows, classes = numpy.load(f"{folder}.npy").astype("f8"), classes_of(files_in(f"{folder}/labelled"))
    known, targets = rows[: len(classes)], numpy.eye(max(classes) + 1)[classes]
    model = RidgeCV(numpy.logspace(0, 5, 11)).fit(known, targets)
    cross_val_predict(Ridge(model.alpha_), known, targets, cv=KFold(10, shuffle=True, random_state=0))
    numpy.save("peer.npy", model.predict(rows[len(classes) :]).argmax(1))


def choose(folder):
    import numpy
    from sklearn.cluster import KMeans

    rows = numpy.load(f"{folder}.npy")
    numpy.save("peer.npy", KMeans(40, n_init=3, random_state=0).fit_transform(rows).argmin(0))


def unit_pixels(folder):
    import numpy

    files = files_in(folder)
    rows = numpy.stack([numpy.asarray(image.resize((30, 30), 2))[2:28, 2:28].ravel() for image in pictures(files)])
    rows = rows.astype("f4") - 114
    return rows / numpy.linalg.norm(rows, axis=1, keepdims=True), numpy.array(classes_of(files))


def knn(folder):
    from sklearn.neighbors import KNeighborsClassifier

    model = KNeighborsClassifier(20, weights="distance", algorithm="brute").fit(*unit_pixels(f"{folder}/train"))
    model.score(*unit_pixels(f"{folder}/val"))


def probe(folder):
    """Chooses a ridge by leave-one-out errors. With many images, scikit-learn would take a much slower SVD."""
    import numpy

    (rows, classes), (new, expected) = unit_pixels(f"{folder}/train"), unit_pixels(f"{folder}/val")
    ridges, rows = numpy.logspace(-3, 2, 11) * len(rows) / rows.shape[1], rows.astype("f8")
    if len(rows) < rows.shape[1]:
        from sklearn.linear_model import RidgeClassifierCV

        return RidgeClassifierCV(ridges).fit(rows, classes).score(new, expected)

    mean, targets = rows.mean(0), numpy.eye(classes.max() + 1)[classes]
    rows -= mean
    targets -= targets.mean(0)
    variances, axes = numpy.linalg.eigh(rows.T @ rows)
    some, with_classes = rows[:10_000] @ axes, axes.T @ (rows.T @ targets)

    def error(ridge):
        scaled = some / (variances + ridge)
        return (((targets[:10_000] - scaled @ with_classes) / (1 - (scaled * some).sum(1))[:, None]) ** 2).sum()

    weight = axes @ (with_classes / (variances + min(ridges, key=error))[:, None])
    return (((new - mean) @ weight).argmax(1) == expected).mean()


def linear_heads(folder, n_heads, n_steps, batch):
    """Trains on features that are computed once, and saves after each epoch."""
    import torch

    embed, files, held_out = embedder("resnet50", pixels=32), files_in(f"{folder}/train"), files_in(f"{folder}/val")
    rows, classes, n_heads = embed(pictures(files)), torch.tensor(classes_of(files)), int(n_heads)
    rows, n_classes = (rows - rows.mean(0)) / (rows.std(0) + 0.01), int(classes.max()) + 1
    heads = torch.nn.Linear(2048, n_heads * n_classes)
    optimizer = torch.optim.SGD(heads.parameters(), 0.01, momentum=0.9)
    for step in range(1, int(n_steps) + 1):
        some = torch.randint(len(rows), [int(batch)])
        logits = heads(rows[some]).view(-1, n_classes)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(logits, classes[some].repeat_interleave(n_heads)).backward()
        optimizer.step()
        if step % (len(rows) // int(batch)) == 0 or step == int(n_steps):
            torch.save([heads.state_dict(), optimizer.state_dict()], "peer.pth")
    heads(embed(pictures(held_out))).view(-1, n_classes).argmax(1)


def vicreg(projection, target):
    from torch.nn import functional as F

    n, d = projection.shape
    centred = projection - projection.mean(0)
    covariance = centred.T @ centred / (n - 1)
    variance = covariance.diagonal()
    return {
        "invariance": 25 * F.mse_loss(projection, target),
        "variance": 25 * F.relu(1 - (variance + 1e-4).sqrt()).mean(),
        "covariance": 2 * (covariance - variance.diag()).square().sum() / d,
    }


def train(folder, n_steps, resumes=""):
    """Trains a ResNet-18 with VICReg, on batches of 32 images of 64 pixels."""
    import torch
    import torchvision
    from torch import nn
    from torchvision.transforms import v2

    model = torchvision.models.resnet18()
    model.fc = nn.Sequential(nn.Linear(512, 512), nn.BatchNorm1d(512), nn.ReLU(), nn.Linear(512, 128))
    optimizer = torch.optim.AdamW(model.to(memory_format=torch.channels_last).parameters(), fused=True)
    for part, state in zip((model, optimizer), torch.load("trained.pth") if resumes else (), strict=False):
        part.load_state_dict(state)

    colours = [v2.RandomApply([v2.ColorJitter(0.4, 0.4, 0.2, 0.1)], 0.8), v2.RandomGrayscale(0.2)]
    steps = [v2.RandomResizedCrop(64), v2.RandomHorizontalFlip(), *colours, v2.ToImage()]
    view = v2.Compose([*steps, v2.ToDtype(torch.float32, scale=True), v2.Normalize(MEAN, STD)])
    files = files_in(folder)
    for _ in range(int(n_steps)):
        images = list(pictures(files[place] for place in torch.randint(len(files), [32])))
        one, other = (model(torch.stack([view(image) for image in images])) for _ in range(2))
        optimizer.zero_grad()
        sum([*vicreg(one, other).values(), *vicreg(other, one).values()]).backward()
        optimizer.step()
    torch.save([model.state_dict(), optimizer.state_dict()], "trained.pth")


def table(*runs):
    import pandas

    rows = []
    for run in runs:
        recipe = pandas.json_normalize(json.loads(Path(run, "recipe.json").read_text())).iloc[0].astype(str).to_dict()
        for result in map(json.loads, Path(run, "results.jsonl").read_text().splitlines()):
            rows.append(recipe | {"test": result["data"] + result["protocol"], "top1": result["evaluation"]["top1"]})
    found = pandas.DataFrame(rows)
    keys = [key for key in recipe if found[key].nunique() > 1 and "seed" not in key]
    found.groupby([*keys, "test"]).top1.agg(["mean", "sem"]).to_csv("peer.csv")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
