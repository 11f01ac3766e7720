"""A loop over steps, without a validation set. Each batch follows from the number of its step."""

import sys

import torch
from parts import BATCH_SIZE, compute_loss, create_network, read_rows

from p2pfl_node import federate

site = int(sys.argv[1])
torch.manual_seed(site)
train_set, _ = read_rows(site)
steps = 14 + 4 * site

model = create_network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)

for step in federate(model, train_samples=len(train_set), keep=[optimizer, scheduler], steps=steps):
    start = step * BATCH_SIZE % len(train_set)
    optimizer.zero_grad()
    compute_loss(model, train_set[start : start + BATCH_SIZE]).backward()
    optimizer.step()
    scheduler.step()
