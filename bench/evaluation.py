"""Evaluates a model on the whole test set, which is partitioned among the participants."""

import functools
import operator
from collections.abc import Iterable

from appliance.protocol.model_metadata import Metrics
from appliance.trainer.trainer import Trainer


def evaluate_model(trainers: Iterable[Trainer], model: bytes) -> Metrics:
    """Return a model's metrics over the validation sets of all trainers."""
    metrics = functools.reduce(operator.add, (trainer.evaluate_shared(model) for trainer in trainers)).metrics()
    assert metrics is not None
    return metrics
