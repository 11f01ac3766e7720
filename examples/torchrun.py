"""A site that trains with several processes: torchrun --nproc-per-node 2 torchrun.py. digit_sites.py writes its data.

All ranks run the loop, and rank 0 talks to the node. A study starts its script with ``python``, so this script then
starts torchrun itself.
"""

import os
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.run
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from p2pfl_node import federate

EPOCHS = 10

if "RANK" not in os.environ:
    torch.distributed.run.main(["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", *sys.argv])
    sys.exit()


def read(name):
    arrays = np.load(Path(os.environ.get("P2PFL_DATA", "a"), name))
    return TensorDataset(torch.tensor(arrays["images"]) / 255, torch.tensor(arrays["labels"]).long())


dist.init_process_group("gloo")
train_set = read("train.npz")
val_set = read("val.npz")
sampler = DistributedSampler(train_set)

torch.manual_seed(0)
model = DistributedDataParallel(nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10)))
optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)


@torch.no_grad()
def evaluate():
    """Every rank calls this. The study gets the result of rank 0, which must describe the whole validation set."""
    images, labels = val_set.tensors
    logits = model(images)
    accuracy = (logits.argmax(1) == labels).float().mean()
    return {"loss": nn.functional.cross_entropy(logits, labels), "accuracy": accuracy}


for epoch in federate(
    model, evaluate, train_samples=len(train_set), val_samples=len(val_set), keep=[optimizer], epochs=EPOCHS
):
    sampler.set_epoch(epoch)
    for images, labels in DataLoader(train_set, batch_size=16, sampler=sampler):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()

dist.destroy_process_group()
