"""A script that resumes from its own checkpoint, and saves its best global model."""

import math
import os
import sys

import torch
from parts import BATCH_SIZE, compute_loss, create_network, read_rows
from torch.utils.data import DataLoader

from p2pfl_node import federate

site = int(sys.argv[1])
torch.manual_seed(site)
train_set, val_set = read_rows(site)

model = create_network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.5)
best = {"loss": math.inf}

start_epoch = 0
if os.path.exists("last.pt"):
    checkpoint = torch.load("last.pt")
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    scheduler.load_state_dict(checkpoint["scheduler"])
    start_epoch = checkpoint["epoch"] + 1


def save(content, path):
    torch.save(content, "partial.pt")
    os.replace("partial.pt", path)


@torch.no_grad()
def evaluate():
    loss = compute_loss(model, val_set[:]).item()
    if loss < best["loss"]:
        best["loss"] = loss
        save(model.state_dict(), "best.pt")
    return {"loss": loss}


for epoch in federate(
    model,
    evaluate,
    train_samples=len(train_set),
    val_samples=len(val_set),
    keep=[optimizer, scheduler, best],
    epochs=range(start_epoch, 8),
):
    model[2].p = 0.05 * epoch
    for batch in DataLoader(train_set, BATCH_SIZE, shuffle=True):
        optimizer.zero_grad()
        compute_loss(model, batch).backward()
        optimizer.step()
    scheduler.step()

    states = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}
    save({**states, "epoch": epoch}, "last.pt")
