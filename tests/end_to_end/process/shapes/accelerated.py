"""A loop with Accelerate, which accumulates the gradients of two batches."""

import sys

import torch
from accelerate import Accelerator
from parts import BATCH_SIZE, compute_loss, create_network, read_rows
from torch.utils.data import DataLoader

from p2pfl_node import federate

site = int(sys.argv[1])
torch.manual_seed(site)
train_set, val_set = read_rows(site)

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
model = create_network()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02, eps=1e-3)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.9)
loader = DataLoader(train_set, BATCH_SIZE, shuffle=True)
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)


@torch.no_grad()
def evaluate():
    return {"loss": compute_loss(model, val_set[:])}


for _epoch in federate(
    model, evaluate, train_samples=len(train_set), val_samples=len(val_set), keep=[optimizer, scheduler], epochs=4
):
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(compute_loss(model, batch))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
