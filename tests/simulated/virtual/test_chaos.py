"""A few chaos histories. ``python -m tests.simulated.virtual.chaos`` runs any number."""

import pytest

from tests.simulated.virtual.chaos import run_history


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("seed", [0, 1, 3, 4])
def test_cluster_recovers_from_random_faults(seed: int) -> None:
    result = run_history(seed)
    assert not result.failure, str(result)


@pytest.mark.release
def test_same_seed_replays_identically() -> None:
    result = run_history(2)
    assert not result.failure, str(result)
    assert run_history(2) == result
