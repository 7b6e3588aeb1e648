"""Takes contrastive steps with a model of timm on a GPU, as a tuned script does: autocast in bfloat16, clipping and
fused AdamW.

Arguments: the model, the number of images, and the number of steps. Both views share one pass. Unlike m2t, it keeps
no average of the weights.
"""

import ctypes
import os
import sys

import timm
import torch
from torch import nn
from torch.nn import functional

name = sys.argv[1]
n_images, n_steps = map(int, sys.argv[2:])
if stand_in := os.environ.get("M2T_TORCH_CUDA"):
    ctypes.CDLL(stand_in)
torch.backends.cudnn.benchmark = True

encoder = timm.create_model(name, num_classes=0)
projector = [nn.Linear(encoder.num_features, 4096), nn.BatchNorm1d(4096), nn.ReLU(inplace=True), nn.Linear(4096, 256)]
model = nn.Sequential(encoder, *projector).to("cuda", memory_format=torch.channels_last)
groups = [
    {"params": [weight for weight in model.parameters() if weight.dim() > 1]},
    {"params": [weight for weight in model.parameters() if weight.dim() == 1], "weight_decay": 0},
]
optimizer = torch.optim.AdamW(groups, fused=True)

views = torch.randn(2 * n_images, 3, 224, 224).to("cuda", memory_format=torch.channels_last)
partners = torch.arange(2 * n_images).roll(n_images).cuda()
itself = torch.eye(2 * n_images, dtype=torch.bool).cuda()

for _ in range(n_steps):
    optimizer.zero_grad()
    with torch.autocast("cuda", torch.bfloat16):
        projections = functional.normalize(model(views))
        loss = functional.cross_entropy((projections @ projections.T / 0.2).masked_fill(itself, -torch.inf), partners)

    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 3.0)
    optimizer.step()
    torch.cuda.synchronize()
