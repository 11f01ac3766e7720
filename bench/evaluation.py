"""Judges a model on all members' held-out images together. Each member has its own part of the test images."""

import functools
import operator
from collections.abc import Iterable

from appliance.common.model_metadata import Metrics
from appliance.trainer.trainer import Trainer


def judged(members: Iterable[Trainer], model: bytes) -> Metrics:
    """Return the metrics of a model on all held-out images."""
    metrics = functools.reduce(operator.add, (member.judge(model) for member in members)).metrics()
    assert metrics is not None
    return metrics
