"""A plain PyTorch loop that counts steps instead of epochs. digit_sites.py writes its data."""

import functools
import math
import os
from pathlib import Path

import numpy as np
import torch
from torch import nn

from p2pfl_node import federate

STEPS = 200
BATCH_SIZE = 32


def read(name):
    arrays = np.load(Path(os.environ.get("P2PFL_DATA", "a"), name))
    return torch.tensor(arrays["images"]) / 255, torch.tensor(arrays["labels"]).long()


torch.manual_seed(0)
images, labels = read("train.npz")
val_images, val_labels = read("val.npz")
model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=STEPS)


@functools.lru_cache(maxsize=1)
def shuffled_batches(epoch):
    generator = torch.Generator().manual_seed(epoch)
    return torch.randperm(len(images), generator=generator).split(BATCH_SIZE)


def evaluate():
    return {"logits": model(val_images), "targets": val_labels}


sizes = {"train_samples": len(images), "val_samples": len(val_images)}
for step in federate(model, evaluate, **sizes, keep=[optimizer, scheduler], steps=STEPS):
    # An interrupted round yields its steps again, so the step's number decides the batch.
    epoch, position = divmod(step, math.ceil(len(images) / BATCH_SIZE))
    batch = shuffled_batches(epoch)[position]

    optimizer.zero_grad()
    nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
    optimizer.step()
    scheduler.step()
