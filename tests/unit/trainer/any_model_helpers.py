"""What ``test_any_model.py`` shares with other tests."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from appliance.aggregation.serialization import Arrays, parse
from appliance.protocol.settings import Training
from appliance.trainer.task import Rows, Samples, Task
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.checkpoint import StateView, TrainingState

NEVER_STOP = threading.Event()
SETTINGS = Training(epochs=2, batch_size=10, learning_rate=0.02)
ROWS, BATCHES = 45, 5


def rows(seed: int = 0, count: int = ROWS) -> Samples:
    """Return samples with four features, labelled with the index of the largest of the first three."""
    features = torch.from_numpy(np.random.default_rng(seed).standard_normal((count, 4)).astype(np.float32))
    return Samples(features, features[:, :3].argmax(1))


class CustomTask(Task):
    """A task with a user-supplied network; ``hooks`` override attributes of ``Task``."""

    name = "brought"
    classes = 3

    def __init__(self, make: Callable[[], nn.Module], training: Rows | None = None, **hooks: Any) -> None:
        super().__init__(training or rows(), rows(1, 200))
        self._make = make
        self.__dict__.update(hooks)

    def network(self) -> nn.Module:
        return self._make()


def trained(task: Task, settings: Training = SETTINGS, base: bytes | None = None) -> Arrays:
    """Return the tensors of an update."""
    trainer = Trainer(settings, task)
    result = trainer.train(base or trainer.initial_model(), round=1, stop=NEVER_STOP)
    assert result is not None
    return parse(result.weights, trainer.layout)


def interrupted(task: Task, after: int) -> Arrays:
    """Return the same for a training that stops after ``after`` batches and is resumed by a new trainer."""
    trainer, stop, states = Trainer(SETTINGS, task), threading.Event(), list[TrainingState]()

    def checkpoint(view: Callable[[], StateView]) -> None:
        states.append(view().copy())
        if len(states) == after:
            stop.set()

    base = trainer.initial_model()
    assert trainer.train(base, round=1, stop=stop, checkpoint=checkpoint) is None
    result = Trainer(SETTINGS, task).train(base, round=1, stop=NEVER_STOP, resume=states[-1])
    assert result is not None
    return parse(result.weights, trainer.layout)


def equal(one: Arrays, other: Arrays) -> bool:
    return one.keys() == other.keys() and all(np.array_equal(one[name], other[name]) for name in one)


adam = partial(torch.optim.Adam, lr=SETTINGS.learning_rate)


class Tied(nn.Module):
    """Ties its input and output weights, like a language model's embedding."""

    def __init__(self) -> None:
        super().__init__()
        self.inwards, self.outwards = nn.Linear(4, 3), nn.Linear(4, 3)
        self.outwards.weight = self.inwards.weight

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.outwards(self.inwards(inputs) @ self.inwards.weight)
        return outputs


def with_batchnorm(momentum: float | None = 0.1) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8, momentum=momentum), nn.ReLU(), nn.Linear(8, 3))


class CustomLoop(CustomTask):
    """A custom training loop with four full-batch steps."""

    def fit(self, network: nn.Module, settings: Training, tell: Callable[[float], None]) -> None:
        steps, samples = adam(network.parameters()), rows()
        for step in range(4):
            steps.zero_grad()
            self.loss(network(samples.features.to(self.device)), samples.targets.to(self.device)).backward()  # type: ignore[no-untyped-call]
            steps.step()
            tell((step + 1) / 4)
