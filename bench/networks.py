"""A benchmark task whose network is so small that its size is negligible."""

from collections.abc import Mapping
from pathlib import Path

from torch import nn

from appliance.protocol.settings import Data, TaskSettings
from appliance.trainer import datasets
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


def tiny(data: Data, _options: Mapping[str, object], cache: Path) -> Task:
    """Create a ``TinyTask``."""
    return TinyTask(datasets.load(data, cache))


def tiny_settings() -> TaskSettings:
    """Return the settings of that task. ``studies.code`` must be ``CODE_DIR``."""
    task = "bench.networks:tiny"
    return TaskSettings(task, code=code_digest(task, CODE_DIR))
