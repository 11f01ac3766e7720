"""Trains the network privately, as a script."""

import torch
from digits_task import BATCH_SIZE, LEARNING_RATE, build_network
from torch.nn.functional import cross_entropy
from torch.utils.data import default_collate

from p2pfl_node import federate, train_private

model = build_network()
optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)


def make_samples(records):
    return zip(torch.tensor(records["images"]), torch.tensor(records["labels"]), strict=True)


@torch.no_grad()
def evaluate(units):
    images, labels = default_collate([sample for records in units for sample in make_samples(records)])
    return {"loss": cross_entropy(model(images), labels).item()}


for _ in federate(model, evaluate, keep=[optimizer]):
    train_private(model, optimizer, make_samples, cross_entropy, batch_size=BATCH_SIZE)
