"""A script that validates and exports a moving average of its weights. digit_sites.py writes its data."""

import os
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from p2pfl_node import federate


def read(name):
    arrays = np.load(Path(os.environ.get("P2PFL_DATA", "a"), name))
    return torch.tensor(arrays["images"]) / 255, torch.tensor(arrays["labels"]).long()


torch.manual_seed(0)
images, labels = read("train.npz")
val_images, val_labels = read("val.npz")
network = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
average = AveragedModel(network, multi_avg_fn=get_ema_multi_avg_fn(0.9))
model = nn.ModuleDict({"network": network, "average": average})
optimizer = torch.optim.SGD(network.parameters(), lr=0.05, momentum=0.9)


def evaluate():
    return {"logits": average(val_images), "targets": val_labels}


sizes = {"train_samples": len(images), "val_samples": len(val_images)}
for _epoch in federate(model, evaluate, **sizes, keep=[optimizer], shared=["average"], epochs=10):
    for batch in torch.randperm(len(images)).split(32):
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(images[batch]), labels[batch]).backward()
        optimizer.step()
        average.update_parameters(network)
