"""A task that trains in milliseconds, and helpers for a study of it with differential privacy."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD

from appliance.protocol.settings import Data, Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.trainer.privacy.ledger import PrivacyAccount
from appliance.trainer.privacy.study_setup import open_account
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer

TRAINING = Training(batch_size=20, learning_rate=0.1)


class Points(Task):
    """Classifies points by the sign of their first coordinate."""

    name = "points"
    classes = 2

    def __init__(self, features: Tensor, module: nn.Module | None = None) -> None:
        samples = Samples(features, (features[:, 0] > 0).long())
        super().__init__(samples, samples)
        self._module = module

    def network(self) -> nn.Module:
        return self._module or nn.Linear(self.training.features.shape[1], 2)  # type: ignore[attr-defined]

    def optimizer(self, parameters: Any, settings: Training) -> SGD:
        return SGD(parameters, settings.learning_rate)


def points(rows: int = 200, columns: int = 4) -> Tensor:
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(1))


def study(name: str = "points", epsilon: float | None = 8.0, last: int | None = 3) -> Study:
    return Study(name, training=TRAINING, rounds=Rounds(last=last), privacy=Privacy("sealed", epsilon=epsilon))


def account(directory: Path, task: Task | None = None, limit: float | None = None, **settings: Any) -> PrivacyAccount:
    opened = open_account(
        directory, "points", {"points": Data(epsilon=limit)}, study(**settings), task or Points(points())
    )
    assert opened is not None
    return opened


def trainer(directory: Path, task: Task | None = None, limit: float | None = None, **settings: Any) -> Trainer:
    task = task or Points(points())
    return Trainer(TRAINING, task, account=account(directory, task, limit, **settings))
