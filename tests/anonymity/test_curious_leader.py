"""The aggregator identifies authors no better than the Crowds analysis predicts, unless routing or the window is off.

``python -m tests.anonymity`` covers more settings, with thousands of updates.
"""

import random

import pytest

from tests.anonymity.leader import CuriousLeader
from tests.anonymity.observe import Setting, even, observe, uneven
from tests.anonymity.relays import measured, theory

MARGIN = 0.10
"""Tolerated success rate above chance."""


def success(setting: Setting, known: int, updates: int) -> float:
    """Return the success rate on ``updates`` updates, after training on ``num_train`` others."""
    seen = observe(setting, known + updates, seed=7)
    return CuriousLeader(seen[:known]).success(seen[known:])


def test_anonymous_routing_with_window_limits_attacker_to_chance() -> None:
    setting = Setting(5, stems=True, broadcasts=False, window_s=0.6, training_s=uneven)
    assert success(setting, known=60, updates=240) < 1 / 4 + MARGIN


def test_direct_delivery_reveals_every_author() -> None:
    """Positive control: the attack works without anonymous routing."""
    setting = Setting(5, stems=False, broadcasts=False, window_s=0.6, training_s=even)
    assert success(setting, known=20, updates=20) == 1.0


def test_timing_reveals_authors_without_release_window() -> None:
    """Anonymous routing alone hides nothing from an aggregator that knows each machine's speed."""
    setting = Setting(5, stems=True, broadcasts=False, window_s=0.0, training_s=uneven)
    assert success(setting, known=120, updates=40) > 0.9


@pytest.mark.parametrize(("relays", "colluders"), [(4, 1), (4, 2), (9, 1), (9, 3)])
def test_success_rate_with_colluding_relays_matches_theory(relays: int, colluders: int) -> None:
    updates = 20_000
    expected = theory(relays, colluders)
    # Four standard deviations.
    assert measured(relays, colluders, updates, random.Random(3)) == pytest.approx(
        expected, abs=4 * (expected * (1 - expected) / updates) ** 0.5
    )
