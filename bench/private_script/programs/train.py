"""Trains the network privately, as a script."""

import os
from pathlib import Path

import torch
from digits_task import BATCH_SIZE, LEARNING_RATE, build_network, read_samples
from torch.nn.functional import cross_entropy

from p2pfl_node import federate, train_private

training, (val_images, val_labels) = read_samples(Path(os.environ["P2PFL_DATA"]))
train_set = torch.utils.data.TensorDataset(*training)
model = build_network()
optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)


@torch.no_grad()
def evaluate():
    return {"loss": cross_entropy(model(val_images), val_labels).item()}


for _ in federate(model, evaluate, train_samples=len(train_set), val_samples=len(val_labels), keep=[optimizer]):
    train_private(model, optimizer, train_set, cross_entropy, batch_size=BATCH_SIZE)
