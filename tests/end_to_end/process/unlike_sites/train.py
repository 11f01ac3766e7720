"""Fine-tunes the classifier in a script."""

import os

import torch
from common import LEARNING_RATE, pretrained, read
from torch.nn.functional import cross_entropy

from p2pfl_node import federate

x, y = read(os.environ["P2PFL_DATA"], "training")
val_x, val_y = read(os.environ["P2PFL_DATA"], "validation")
model = pretrained()
optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)


@torch.no_grad()
def evaluate():
    logits = model(val_x)
    return {"loss": cross_entropy(logits, val_y).item(), "accuracy": (logits.argmax(1) == val_y).float().mean().item()}


for _ in federate(model, evaluate, train_samples=len(y), val_samples=len(val_y), keep=[optimizer]):
    optimizer.zero_grad()
    cross_entropy(model(x), y).backward()
    optimizer.step()
