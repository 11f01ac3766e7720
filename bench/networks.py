"""Benchmark tasks with other model sizes than the paper's: a tiny network, and one of configurable size."""

import math
from collections.abc import Mapping
from pathlib import Path

from torch import nn

from appliance.protocol.settings import Data, TaskSettings
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Shard
from appliance.trainer.image_tasks import ImageTask
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.task import Task

CODE_DIR = Path(__file__).resolve().parents[1]
_PIXELS, _CLASSES = 28 * 28, 10


class TinyTask(ImageTask):
    """Softmax regression: 784 inputs, 10 outputs, 7,850 parameters, 31 KB."""

    name = "tiny"

    def network(self) -> nn.Module:
        """Build the linear classifier."""
        return nn.Sequential(nn.Flatten(), nn.Linear(_PIXELS, _CLASSES))


class WideTask(ImageTask):
    """A multilayer perceptron: 784 inputs, two hidden layers of equal width, 10 outputs.

    Args:
        width: the size of each hidden layer. The model has width^2 + 796 width + 10 parameters.
    """

    name = "wide"

    def __init__(self, shard: Shard, width: int) -> None:
        super().__init__(shard)
        self._width = width

    def network(self) -> nn.Module:
        """Build the multilayer perceptron."""
        width = self._width
        return nn.Sequential(
            nn.Flatten(),
            nn.Linear(_PIXELS, width),
            nn.ReLU(),
            nn.Linear(width, width),
            nn.ReLU(),
            nn.Linear(width, _CLASSES),
        )


def tiny(data: Data, _options: Mapping[str, object], cache: Path) -> Task:
    """Create a ``TinyTask``."""
    return TinyTask(datasets.load(data, cache))


def wide(data: Data, options: Mapping[str, object], cache: Path) -> Task:
    """Create a ``WideTask`` with about ``options["millions"]`` million parameters."""
    millions = options["millions"]
    assert isinstance(millions, int)
    return WideTask(datasets.load(data, cache), round(math.sqrt(398**2 + millions * 1e6) - 398))


def task_settings(name: str, **options: object) -> TaskSettings:
    """Return the task settings for one of these tasks. ``studies.code`` must be ``CODE_DIR``."""
    task = f"bench.networks:{name}"
    return TaskSettings(task, code=code_digest(task, CODE_DIR), options=options)
