"""What ``test_sample_isolation.py`` shares with other tests."""

from threading import Event
from types import SimpleNamespace

import torch

from appliance.dp_sgd.secure_random import SecureRandom
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.task import Samples
from appliance.trainer.trainer import Trainer
from tests.unit.trainer.any_model_helpers import CustomTask
from tests.unit.trainer.privacy.clipping_helpers import Call, linear
from tests.unit.trainer.privacy.points import TRAINING, points

FEATURES, LABELS = points(12), torch.arange(12) % 4
DATA = Samples(FEATURES, LABELS)


def noiseless(network, training=DATA, held_out=DATA, charge=lambda _: None, **hooks):
    """Return a private trainer with full batches and no noise, whose results can be compared."""
    account = SimpleNamespace(
        plan=PrivacyPlan(1e-5, 1e-12, 12, 12, 3, 2, 1.0, 0.0),
        rng=SecureRandom(),
        check_round_budget=lambda: None,
        charge_round=charge,
        query=lambda _key, _fraction, compute: compute(),
    )
    return Trainer(TRAINING, CustomTask(network, training, held_out=held_out, classes=4, **hooks), account=account)


def train(trainer):
    return trainer.train(trainer.initial_model(), round=1, stop=Event())


def picky():
    def forward(layer, rows):
        assert rows.max() < 50
        return layer(rows)

    return Call(linear(), forward)
