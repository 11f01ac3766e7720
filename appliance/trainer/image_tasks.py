"""The built-in tasks for 28x28 images in ten classes: ``ann`` (the MLP of Behera et al.) and ``cnn`` (a small CNN)."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Examples, Shard
from appliance.trainer.task import Samples, Task


class Ann(nn.Module):
    """The multilayer perceptron of Behera et al.: 784 -> 128 -> 2096 -> 10 with ReLU; 391,834 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden1 = nn.Linear(784, 128)
        self.hidden2 = nn.Linear(128, 2096)
        self.output = nn.Linear(2096, 10)

    def forward(self, images: Tensor) -> Tensor:
        """Map float32 images [batch, 28, 28] with values in [0, 1] to logits [batch, 10]."""
        pixels = torch.flatten(images, start_dim=1)
        hidden = functional.relu(self.hidden1(pixels), inplace=True)
        hidden = functional.relu(self.hidden2(hidden), inplace=True)
        logits: Tensor = self.output(hidden)
        return logits


class Cnn(nn.Module):
    """Two 3x3 convolutions (8 and 16 channels) with max pooling, then linear layers (64, 10); 52,138 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.convolution1 = nn.Conv2d(1, 8, kernel_size=3, padding=1)
        self.convolution2 = nn.Conv2d(8, 16, kernel_size=3, padding=1)
        self.hidden = nn.Linear(16 * 7 * 7, 64)
        self.output = nn.Linear(64, 10)

    def forward(self, images: Tensor) -> Tensor:
        """Map float32 images [batch, 28, 28] with values in [0, 1] to logits [batch, 10]."""
        features = images.unsqueeze(1)
        features = functional.relu(self.convolution1(features))
        features = functional.max_pool2d(features, kernel_size=2)

        features = functional.relu(self.convolution2(features))
        features = functional.max_pool2d(features, kernel_size=2)

        features = torch.flatten(features, start_dim=1)
        hidden = functional.relu(self.hidden(features))
        logits: Tensor = self.output(hidden)
        return logits


_PIXEL_SCALE = 1 / 255


class ImageTask(Task):
    """Classifies images [samples, 28, 28], which are stored as uint8 to use a quarter of the memory of float32.

    Each batch is converted to float32 on use, at no measurable cost.
    """

    classes = 10

    def __init__(self, shard: Shard) -> None:
        super().__init__(_to_samples(shard.training), _to_samples(shard.held_out), shard=shard.number)

    def inputs(self, features: Tensor) -> Tensor:
        """Scale the pixels to float32 in [0, 1]."""
        return features * _PIXEL_SCALE


class AnnTask(ImageTask):
    """Image classification with the multilayer perceptron of Behera et al."""

    name = "ann"

    def network(self) -> nn.Module:
        """Return a new ``Ann``."""
        return Ann()


class CnnTask(ImageTask):
    """Image classification with a CNN that has an eighth of the parameters of ``Ann``."""

    name = "cnn"

    def network(self) -> nn.Module:
        """Return a new ``Cnn``."""
        return Cnn()


def ann(data: Data, options: Mapping[str, object], cache: Path) -> Task:
    """Create the task ``ann``. Raises OperatorError."""
    return AnnTask(_load_shard("ann", data, options, cache))


def cnn(data: Data, options: Mapping[str, object], cache: Path) -> Task:
    """Create the task ``cnn``. Raises OperatorError."""
    return CnnTask(_load_shard("cnn", data, options, cache))


def _load_shard(name: str, data: Data, options: Mapping[str, object], cache: Path) -> Shard:
    if options:
        first_option = next(iter(options))
        raise OperatorError(f"task.options: {first_option}: the task {name} has no options")
    return datasets.load(data, cache)


def _to_samples(examples: Examples) -> Samples:
    """Wrap the images without copying them, and convert the labels to int64 for cross entropy."""
    labels = examples.labels.astype(np.int64)
    return Samples(features=torch.from_numpy(examples.images), targets=torch.from_numpy(labels))
