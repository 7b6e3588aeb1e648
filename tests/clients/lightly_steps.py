"""Prints lightly's losses, and leaves its images and initial weights in the working folder.

The argument is the number of steps.
There is one batch of images. Its views are the images themselves and their solarised forms, so m2t can take the same.
"""

import json
import sys
from pathlib import Path

import torch
from PIL import ImageOps
from torchvision.transforms.functional import pil_to_tensor, to_pil_image

sys.path.insert(0, str(Path(__file__).parents[1] / "baselines"))

from lightly_accuracy import BATCH, PIXELS, Byol

torch.manual_seed(1)
pixels = torch.nn.functional.interpolate(torch.rand(BATCH, 3, 4, 4), PIXELS, mode="bilinear")
images = [to_pil_image(one) for one in pixels]
Path("batch").mkdir()
for number, image in enumerate(images):
    image.save(f"batch/{number}.png")
levels = [torch.stack([*map(pil_to_tensor, view)]) for view in (images, map(ImageOps.solarize, images))]
# m2t rounds its inputs in this way. One other bit can flip a ReLU, which moves the loss by 0.01 within four steps.
views = [(view.float() * (1 / 255)).double() for view in levels]

byol = Byol(4)
byol.save(Path("lightly.safetensors"))
for network in (byol.student, byol.predictor, byol.teacher):
    network.double()
n_steps = int(sys.argv[1])
print(json.dumps([byol.step(views, step / n_steps) for step in range(n_steps)]))
