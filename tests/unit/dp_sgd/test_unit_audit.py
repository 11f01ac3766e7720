"""An audit of one step, in which each canary is a person with ten rows."""

import numpy as np
import pytest
import torch
from scipy import optimize, stats
from torch import nn

from appliance.dp_sgd import epoch
from appliance.dp_sgd.epoch import EpochPlan, UnitReader, train_epoch
from appliance.dp_sgd.secure_random import SecureRandom

pytestmark = pytest.mark.slow

PERSONS = 600
ROWS = 10
NOISE = 1.4
DELTA = 1e-5


@pytest.fixture(autouse=True)
def seeded_noise(monkeypatch):
    generator = np.random.default_rng(0)
    monkeypatch.setattr(epoch, "SecureRandom", lambda: SecureRandom(generator.bytes))


def gaussian_epsilon(mu):
    """Dong, Roth and Su 2022, "Gaussian Differential Privacy"."""

    def excess_delta(epsilon):
        return stats.norm.cdf(mu / 2 - epsilon / mu) - np.exp(epsilon) * stats.norm.cdf(-mu / 2 - epsilon / mu) - DELTA

    return optimize.brentq(excess_delta, 0, 200)


def audit(rows_in_unit):
    """Return a lower bound of a person's epsilon. Each person has a coordinate, so one step gives many trials."""
    is_member = np.arange(PERSONS) % 2 == 0
    units = np.repeat(np.flatnonzero(is_member), ROWS // rows_in_unit).tolist()
    model = nn.Linear(PERSONS, 1, bias=False)
    nn.init.zeros_(model.weight)

    inputs = torch.eye(PERSONS)
    reader = UnitReader(lambda person: [(inputs[person], 0)] * rows_in_unit)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    plan = EpochPlan(steps=1, rate=1.0, rows=PERSONS, noise=NOISE)
    train_epoch(model, optimizer, lambda: units, reader, lambda outputs, _: -100 * outputs.sum(), plan=plan)

    scores = model.weight.detach().numpy()[0]
    guesses = scores > scores.mean()
    errors = np.array([guesses[~is_member].sum(), (~guesses[is_member]).sum()])
    error_rates = stats.beta.ppf(0.99, errors + 1, PERSONS // 2 - errors)
    return gaussian_epsilon(stats.norm.isf(error_rates).sum())


def test_person_with_ten_rows_stays_below_the_epsilon_and_exceeds_it_with_clipping_by_row():
    reported = gaussian_epsilon(1 / NOISE)
    by_person = audit(rows_in_unit=ROWS)
    by_row = audit(rows_in_unit=1)

    print(f"epsilon {reported:.2f}; lower bound {by_person:.2f} by person, and {by_row:.2f} by row")
    assert reported / 4 < by_person < reported < by_row
