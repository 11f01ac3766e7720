"""A task that trains in a millisecond: classify whether the sum of four numbers is positive."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from appliance.aggregation.column_statistics import ColumnSums
from appliance.protocol.settings import Data
from appliance.trainer.task import Samples, Task

MIN_SAMPLES = 8
"""The training samples of the first site. Each further site has twice as many as the previous one."""


class Toy(Task):
    """A linear model with ten parameters.

    Attributes:
        odd: the fault to inject: ``many-right``, ``negative-loss``, ``raises`` or ``other-shapes``.
    """

    odd: object = ""

    name = "toy"

    def network(self) -> nn.Module:
        return nn.Linear(4, 3 if self.odd == "other-shapes" else 2)

    def count_correct(self, outputs: Tensor, targets: Tensor) -> int:
        """Count correct predictions. ``many-right`` mimics a segmentation task that counts pixels, not samples."""
        if self.odd == "raises":
            raise ZeroDivisionError("a bug in the task")
        return super().count_correct(outputs, targets) + (1000 if self.odd == "many-right" else 0)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss. ``negative-loss`` mimics a Gaussian likelihood, whose loss can be negative."""
        return super().loss(outputs, targets) - (100.0 if self.odd == "negative-loss" else 0.0)


def make(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Build a site's task. Each shard has different samples.

    Options: ``odd`` injects a fault, ``at`` limits it to these shards, ``more`` adds samples, ``validation`` sets the
    size of the validation set, and ``classes`` sets ``Task.classes``.
    """
    count = MIN_SAMPLES * 2 ** (data.shard % 10) + options.get("more", 0)
    features = torch.from_numpy(np.random.default_rng(data.shard).standard_normal((count + 20, 4)).astype(np.float32))
    targets = (features.sum(1) > 0).long()
    size = options.get("validation", 20)
    task = Toy(Samples(features[20:], targets[20:]), Samples(features[:size], targets[:size]), shard=data.shard)
    task.classes = options.get("classes", 0)
    at = options.get("at")
    task.odd = options.get("odd", "") if at is None or data.shard in at else ""
    return task


class MomentumToy(Toy):
    """A custom loop whose result depends on the rounds that its process has trained."""

    name = "momentum toy"
    trained_rounds = 0

    def fit(self, network: nn.Module, settings: Any, tell: Any) -> None:
        self.trained_rounds += 1
        with torch.no_grad():
            network.bias += 0.01 * self.trained_rounds
        tell(1.0)


def make_momentum(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Build a site's ``MomentumToy``, with the data of ``make``."""
    toy = make(data, options, cache)
    return MomentumToy(toy.training, toy.held_out, shard=data.shard)


class WideToy(Toy):
    """The same data with a hidden layer, so that a bad learning rate can ruin the model."""

    name = "wide toy"

    def network(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))


def make_wide(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Build a site's ``WideToy``, with the data of ``make``."""
    toy = make(data, options, cache)
    return WideToy(toy.training, toy.held_out, shard=data.shard)


class MediumToy(Toy):
    """The same data with a model of 400 kB."""

    name = "medium toy"

    def network(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 14_286), nn.ReLU(), nn.Linear(14_286, 2))


def make_medium(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Build a site's ``MediumToy``, with the data of ``make``."""
    toy = make(data, options, cache)
    return MediumToy(toy.training, toy.held_out, shard=data.shard)


class LargeToy(Toy):
    """The same data with a model of 1.4 MB, so that each of five sites owns a shard."""

    name = "large toy"

    def network(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 50_000), nn.ReLU(), nn.Linear(50_000, 2))


def make_large(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Build a site's ``LargeToy``, with the data of ``make``."""
    toy = make(data, options, cache)
    return LargeToy(toy.training, toy.held_out, shard=data.shard)


class TabularToy(Toy):
    """The same task with a statistics round for its columns."""

    name = "tabular toy"

    def network(self) -> nn.Module:
        network = super().network()
        network.register_buffer("pooled", torch.from_numpy(ColumnSums.zeros(4).pooled_statistics()))
        return network

    @property
    def table(self) -> np.ndarray:
        return next(self.training.batches([torch.arange(len(self.training))]))[0].numpy()


def make_tabular(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Build a site's ``TabularToy``, with the data of ``make``."""
    toy = make(data, options, cache)
    return TabularToy(toy.training, toy.held_out, shard=data.shard)
