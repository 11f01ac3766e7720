"""A few liveness histories. ``python -m tests.simulated.virtual.liveness`` runs any number."""

import pytest

from tests.simulated.virtual.liveness import run_history

SEEDS = [*range(6), 7, 560055, 560326]
"""In history 7, a site starts an analysis while its final evaluation is pending.

In 560055, a site can't mask its update, and the study counts as stalled before the leader has found out which.
In 560326, a site finishes a round once, and never its repetition.
"""


@pytest.mark.ci_cases("560326", "2")
@pytest.mark.parametrize("seed", SEEDS)
def test_study_ends_or_every_member_shows_remedy_that_ends_it(seed: int) -> None:
    result = run_history(seed)
    assert not result.failure, str(result)
