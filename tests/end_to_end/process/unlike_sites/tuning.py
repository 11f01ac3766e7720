"""Fine-tunes the classifier in a task."""

import torch
from common import LEARNING_RATE, pretrained, read
from torch.utils.data import TensorDataset

from p2pfl_node import Task


class Tuning(Task):
    name = "tuning"
    classes = 3

    def network(self):
        return pretrained()

    def optimizer(self, parameters, settings):
        return torch.optim.SGD(parameters, lr=LEARNING_RATE)


def make(data, options, cache):
    return Tuning(TensorDataset(*read(data.path, "training")), TensorDataset(*read(data.path, "validation")))
