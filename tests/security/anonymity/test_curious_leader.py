"""The aggregator identifies authors no better than the Crowds analysis predicts, unless routing or the window is off.

``python -m tests.security.anonymity`` measures the same with more updates.
"""

import random

import pytest

from tests.security.anonymity.leader import CuriousAggregator
from tests.security.anonymity.observe import Experiment, equal_speeds, observe, unequal_speeds
from tests.security.anonymity.relays import expected_success_rate, measure_success_rate

MARGIN = 0.10
"""Tolerated success rate above chance."""


def success_rate(experiment: Experiment, num_train: int, updates: int) -> float:
    """Return the success rate on ``updates`` updates, after training on ``num_train`` others."""
    observed = observe(experiment, num_train + updates, seed=7)
    return CuriousAggregator(observed[:num_train]).success_rate(observed[num_train:])


def test_anonymous_routing_with_window_limits_attacker_to_chance() -> None:
    experiment = Experiment(5, anonymous_routing=True, window_s=0.6, training_s=unequal_speeds)
    assert success_rate(experiment, num_train=60, updates=240) < 1 / 4 + MARGIN


def test_direct_delivery_reveals_every_author() -> None:
    """Positive control: the attack works without anonymous routing."""
    experiment = Experiment(5, anonymous_routing=False, window_s=0.6, training_s=equal_speeds)
    assert success_rate(experiment, num_train=20, updates=20) == 1.0


@pytest.mark.release
def test_timing_reveals_authors_without_release_window() -> None:
    """With anonymous routing alone, an aggregator that knows each link's latency does far better than chance."""
    experiment = Experiment(5, anonymous_routing=True, window_s=0.0, training_s=unequal_speeds)
    assert success_rate(experiment, num_train=120, updates=120) > 1 / 4 + 2 * MARGIN


@pytest.mark.parametrize(("relays", "colluders"), [(4, 1), (4, 2), (9, 1), (9, 3)])
def test_success_rate_with_colluding_relays_matches_theory(relays: int, colluders: int) -> None:
    updates = 20_000
    expected = expected_success_rate(relays, colluders)
    # Four standard deviations.
    assert measure_success_rate(relays, colluders, updates, random.Random(3)) == pytest.approx(
        expected, abs=4 * (expected * (1 - expected) / updates) ** 0.5
    )
