"""The network, its data, and its training and evaluation."""

import torch
from sklearn.datasets import load_digits
from torch import nn

CENTRAL_ROWS = 200
VALIDATION_ROWS = 100


def network():
    return nn.Sequential(nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(288, 10))


def read_rows(rows):
    digits = load_digits()
    images = torch.tensor(digits.data)[rows]
    labels = torch.tensor(digits.target)[rows]
    return images.float().view(-1, 1, 8, 8) / 16, labels


def read_partition(node_config):
    """Return a site's training set and validation set. A real app would read the site's own files."""
    first_row = CENTRAL_ROWS + node_config["partition-id"]
    rows = slice(first_row, None, node_config["num-partitions"])
    images, labels = read_rows(rows)

    training = images[VALIDATION_ROWS:], labels[VALIDATION_ROWS:]
    validation = images[:VALIDATION_ROWS], labels[:VALIDATION_ROWS]
    return training, validation


def train(model, images, labels, epochs, learning_rate):
    model.train()
    optimizer = torch.optim.SGD(model.parameters(), learning_rate)
    for _ in range(epochs):
        for batch in torch.randperm(len(labels)).split(32):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
            loss.backward()
            optimizer.step()


@torch.no_grad()
def evaluate(model, images, labels):
    model.eval()
    logits = model(images)
    loss = nn.functional.cross_entropy(logits, labels)
    accuracy = (logits.argmax(1) == labels).float().mean()
    return {"loss": loss.item(), "accuracy": accuracy.item()}
