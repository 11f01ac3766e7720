"""A task that trains in a millisecond: is the sum of four numbers above zero?"""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from appliance.common.settings import Data
from appliance.trainer.task import Samples, Task

LEAST_SAMPLES = 8
"""Of the first site. Each other one has twice the samples of the one before."""


class Toy(Task):
    """Ten numbers to learn.

    Attributes:
        odd: what this task does wrong: ``many-right``, ``negative-loss``, ``raises`` or ``other-shapes``.
    """

    odd: object = ""

    name = "toy"

    def network(self) -> nn.Module:
        return nn.Linear(4, 3 if self.odd == "other-shapes" else 2)

    def right(self, outputs: Tensor, targets: Tensor) -> int:
        """Count right answers; a segmentation that counts pixels finds more than there are samples."""
        if self.odd == "raises":
            raise ZeroDivisionError("a task's own fault")
        return super().right(outputs, targets) + (1000 if self.odd == "many-right" else 0)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss; that of a Gaussian likelihood may be below 0."""
        return super().loss(outputs, targets) - (100.0 if self.odd == "negative-loss" else 0.0)


def make(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Make this node's part: other samples in each shard.

    ``options``: ``odd``, and ``at``: in these shards alone; ``more``: so many samples more; ``classes``: as ``Task``.
    """
    count = LEAST_SAMPLES * 2 ** (data.shard % 10) + options.get("more", 0)
    features = torch.from_numpy(np.random.default_rng(data.shard).standard_normal((count + 20, 4)).astype(np.float32))
    targets = (features.sum(1) > 0).long()
    task = Toy(Samples(features[20:], targets[20:]), Samples(features[:20], targets[:20]), shard=data.shard)
    task.classes = options.get("classes", 0)
    at = options.get("at")
    task.odd = options.get("odd", "") if at is None or data.shard in at else ""
    return task


class WideToy(Toy):
    """The same samples, and a network that a learning rate of 10 ruins."""

    name = "wide toy"

    def network(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))


def make_wide(data: Data, options: dict[str, Any], cache: Path) -> Task:
    """Make the part of a node as ``make`` does."""
    toy = make(data, options, cache)
    return WideToy(toy.training, toy.held_out, shard=data.shard)
