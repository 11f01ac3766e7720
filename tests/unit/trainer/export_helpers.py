"""What ``test_export.py`` shares with other tests."""

from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

import appliance
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.datasets.sample_datasets import Samples
from appliance.trainer.tabular.task import TabularTask

FEATURES = torch.from_numpy(np.random.default_rng(0).uniform(1000, 9000, (60, 4)).astype(np.float32))
ROWS = Samples(FEATURES, (FEATURES[:, 0] > 5000).long())
CELLS: list[float] = FEATURES.flatten().tolist()
PATHS = [str(Path(file).parent) for file in (appliance.__file__, torch.__file__, __file__)]
COLUMNS = {"label": "y", "numbers": ["a", "b", "c", "d"]}


class Nested(nn.Module):
    """Exports with a nested graph, because of ``no_grad``."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen, self.head = nn.Linear(4, 4), nn.Linear(4, 3)

    def forward(self, inputs: Tensor) -> Tensor:
        with torch.no_grad():
            inputs = self.frozen(inputs)
        outputs: Tensor = self.head(inputs)
        return outputs


def classification_task() -> TabularTask:
    return TabularTask(parse_options({**COLUMNS, "classes": ["no", "yes"]}), ROWS, ROWS, 0)
