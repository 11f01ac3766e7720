"""A few chaos histories. ``python -m tests.virtual.chaos`` runs any number."""

import pytest

from tests.virtual.chaos import play


@pytest.mark.parametrize("seed", range(5))
def test_cluster_recovers_from_random_faults(seed: int) -> None:
    result = play(seed)
    assert not result.failure, str(result)


def test_same_seed_replays_identically() -> None:
    assert play(2) == play(2)
