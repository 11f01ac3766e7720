"""Tasks for benchmarks with other sizes than the paper's network: a tiny one, and one of any size."""

import math
from collections.abc import Mapping
from pathlib import Path

from torch import nn

from appliance.common.settings import Data, TaskSettings
from appliance.trainer import datasets
from appliance.trainer.image_tasks import ImageTask
from appliance.trainer.shards import Shard
from appliance.trainer.task import Task
from appliance.trainer.task_code import code_digest

FOLDER = Path(__file__).resolve().parents[1]
_PIXELS, _CLASSES = 28 * 28, 10


class TinyTask(ImageTask):
    """Softmax regression: 784 inputs, 10 outputs, 7,850 parameters, 31 KB."""

    name = "tiny"

    def network(self) -> nn.Module:
        """As ``Task.network``."""
        return nn.Sequential(nn.Flatten(), nn.Linear(_PIXELS, _CLASSES))


class WideTask(ImageTask):
    """784 inputs, two hidden layers of the same width, 10 outputs.

    Args:
        width: of both hidden layers; there are width^2 + 796 width + 10 parameters.
    """

    name = "wide"

    def __init__(self, shard: Shard, width: int) -> None:
        super().__init__(shard)
        self._width = width

    def network(self) -> nn.Module:
        """As ``Task.network``."""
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
    """Make the task of ``TinyTask``."""
    return TinyTask(datasets.load(data, cache))


def wide(data: Data, options: Mapping[str, object], cache: Path) -> Task:
    """Make the task of ``WideTask``, with about ``millions`` million parameters (an option)."""
    millions = options["millions"]
    assert isinstance(millions, int)
    return WideTask(datasets.load(data, cache), round(math.sqrt(398**2 + millions * 1e6) - 398))


def setting(name: str, **options: object) -> TaskSettings:
    """Return the task settings for one of these tasks. ``studies.code`` must be ``FOLDER``."""
    task = f"bench.networks:{name}"
    return TaskSettings(task, code=code_digest(task, FOLDER), options=options)
