"""The task, with the network, the data and the settings that the script uses too."""

import torch
from torch import nn

from p2pfl_node import Samples, Task

BATCH_SIZE = 250
LEARNING_RATE = 2.0


def build_network():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 8, 8, stride=2, padding=2),
        nn.Tanh(),
        nn.Conv2d(8, 16, 4, stride=3),
        nn.Tanh(),
        nn.Flatten(),
        nn.Linear(16 * 4 * 4, 10),
    )


def read_samples(directory):
    """Return the images and labels for training, and those for validation."""
    samples = torch.load(directory / "samples.pt", weights_only=True)
    return samples["train"], samples["validation"]


class Digits(Task):
    name = "private-digits"
    classes = 10

    def network(self):
        return build_network()

    def optimizer(self, parameters, _settings):
        return torch.optim.SGD(parameters, lr=LEARNING_RATE)


def make(data, _options, _cache):
    training, validation = read_samples(data.path)
    return Digits(Samples(*training), Samples(*validation))
