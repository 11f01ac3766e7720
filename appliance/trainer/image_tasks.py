"""The two tasks for images of 28x28 pixels and ten classes: the paper's network, and a small convolutional one."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from appliance.common.errors import OperatorError
from appliance.common.settings import Data
from appliance.trainer import datasets
from appliance.trainer.shards import Examples, Shard
from appliance.trainer.task import Samples, Task

# The paper's network: 784 inputs -> 128 -> 2096 -> 10, ReLU between; 391,834 parameters.


class Ann(nn.Module):
    """A multilayer perceptron for images of 28x28 pixels and ten classes."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden1 = nn.Linear(784, 128)
        self.hidden2 = nn.Linear(128, 2096)
        self.output = nn.Linear(2096, 10)

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits, float32 [batch, 10], of float32 pixels from 0 to 1 of shape [batch, 28, 28]."""
        hidden = functional.relu(self.hidden1(torch.flatten(images, 1)), inplace=True)
        hidden = functional.relu(self.hidden2(hidden), inplace=True)
        logits: Tensor = self.output(hidden)
        return logits


# A small convolutional network for images: 784 pixels -> 8 and 16 channels of 3x3 -> 64 -> 10; 52,138 parameters.


class Cnn(nn.Module):
    """Two convolutions, each with max pooling, and two linear layers; for images of 28x28 pixels and ten classes."""

    def __init__(self) -> None:
        super().__init__()
        self.convolution1 = nn.Conv2d(1, 8, 3, padding=1)
        self.convolution2 = nn.Conv2d(8, 16, 3, padding=1)
        self.hidden = nn.Linear(16 * 7 * 7, 64)
        self.output = nn.Linear(64, 10)

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits, float32 [batch, 10], of float32 pixels from 0 to 1 of shape [batch, 28, 28]."""
        found = functional.max_pool2d(functional.relu(self.convolution1(images.unsqueeze(1))), 2)
        found = functional.max_pool2d(functional.relu(self.convolution2(found)), 2)
        logits: Tensor = self.output(functional.relu(self.hidden(torch.flatten(found, 1))))
        return logits


_PIXEL = 1 / 255


class ImageTask(Task):
    """Classifies uint8 images [samples, 28, 28]: a quarter of float32's memory.

    A batch becomes float32 when it is used, which costs nothing that can be measured.
    """

    classes = 10

    def __init__(self, shard: Shard) -> None:
        super().__init__(_samples(shard.training), _samples(shard.held_out), shard=shard.number)

    def inputs(self, features: Tensor) -> Tensor:
        """Return float32 pixels from 0 to 1, [batch, 28, 28]."""
        return features * _PIXEL


class AnnTask(ImageTask):
    """The paper's task."""

    name = "ann"

    def network(self) -> nn.Module:
        """As ``Task.network``."""
        return Ann()


class CnnTask(ImageTask):
    """A convolutional network with an eighth of the paper's parameters."""

    name = "cnn"

    def network(self) -> nn.Module:
        """As ``Task.network``."""
        return Cnn()


def ann(data: Data, options: Mapping[str, object], cache: Path) -> Task:
    """Make the task ``ann``. Raises OperatorError."""
    return AnnTask(_shard("ann", data, options, cache))


def cnn(data: Data, options: Mapping[str, object], cache: Path) -> Task:
    """Make the task ``cnn``. Raises OperatorError."""
    return CnnTask(_shard("cnn", data, options, cache))


def _shard(name: str, data: Data, options: Mapping[str, object], cache: Path) -> Shard:
    if options:
        raise OperatorError(f"task.options: {next(iter(options))}: the task {name} has no options")
    return datasets.load(data, cache)


def _samples(examples: Examples) -> Samples:
    """Return the images without a copy, and the labels as int64, which cross entropy needs."""
    return Samples(torch.from_numpy(examples.images), torch.from_numpy(examples.labels.astype(np.int64)))
