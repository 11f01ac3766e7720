"""A few chaos histories. ``python -m tests.simulated.virtual.chaos`` runs any number."""

import pytest

from tests.simulated.virtual.chaos import run_history


@pytest.mark.parametrize("seed", range(5))
def test_cluster_recovers_from_random_faults(seed: int) -> None:
    result = run_history(seed)
    assert not result.failure, str(result)


def test_same_seed_replays_identically() -> None:
    assert run_history(2) == run_history(2)
