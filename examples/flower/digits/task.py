"""The network, its data, and its training and evaluation."""

import torch
from sklearn.datasets import load_digits
from torch import nn

CENTRAL_ROWS = 200


def network():
    return nn.Sequential(nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(288, 10))


def read_rows(rows):
    images, labels = (torch.tensor(values)[rows] for values in load_digits(return_X_y=True))
    return images.float().view(-1, 1, 8, 8) / 16, labels


def read_partition(node_config):
    """Return a site's training set and validation set. A real app would read the site's own files."""
    images, labels = read_rows(slice(CENTRAL_ROWS + node_config["partition-id"], None, node_config["num-partitions"]))
    return (images[100:], labels[100:]), (images[:100], labels[:100])


def train(model, images, labels, epochs, learning_rate):
    optimizer = torch.optim.SGD(model.train().parameters(), learning_rate)
    for _ in range(epochs):
        for batch in torch.randperm(len(labels)).split(32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()


@torch.no_grad()
def evaluate(model, images, labels):
    logits = model.eval()(images)
    accuracy = (logits.argmax(1) == labels).float().mean()
    return {"loss": nn.functional.cross_entropy(logits, labels).item(), "accuracy": accuracy.item()}
