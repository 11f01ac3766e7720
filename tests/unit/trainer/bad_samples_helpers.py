"""What ``test_bad_samples.py`` shares with other tests."""

import threading
from functools import partial

from torch import nn

from tests.unit.trainer.any_model_helpers import rows

LINEAR = partial(nn.Linear, 4, 3)
INDEX = 37


def damaged(part, value, data=None):
    data = data or rows(count=200)
    tensor = getattr(data, part)
    tensor[(INDEX, 1)[: tensor.ndim]] = value
    return data


def train(trainer):
    return trainer.train(trainer.initial_model(), round=1, stop=threading.Event())


def check(trainer):
    return trainer.dry_run(trainer.initial_model())
