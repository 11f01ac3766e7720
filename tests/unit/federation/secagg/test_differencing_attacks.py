"""Differencing attacks by a Byzantine aggregator and colluding members, using two cohorts in one round.

A masked update is a linear form in the attackers' unknowns: the honest updates, self masks, and pairwise masks of
honest pairs. The attack succeeds if some linear combination of all forms equals a single honest update.
"""

from collections.abc import Iterator, Sequence

import numpy as np
import pytest

from appliance.protocol.settings import Privacy
from appliance.protocol.study import Study

MAX_MEMBERS = 9


def _forms(cohort: int, members: Sequence[int], *, unmasked: bool) -> Iterator[dict[object, int]]:
    """Yield the masked updates of a cohort's honest members, as linear forms."""
    for me in members:
        form: dict[object, int] = {me: 1}
        if not unmasked:
            form["self mask", cohort, me] = 1
        for peer in members:
            if peer != me:
                form["mask", cohort, min(me, peer), max(me, peer)] = 1 if me < peer else -1
        yield form


def reveals_single_update(cohorts: tuple[range, range], *, both: bool) -> bool:
    """Return whether two cohorts reveal a single honest update, when the first sum or both sums are unmasked."""
    forms = [*_forms(0, cohorts[0], unmasked=True), *_forms(1, cohorts[1], unmasked=both)]
    unknown = {name: index for index, name in enumerate(dict.fromkeys(name for form in forms for name in form))}
    view = np.zeros((len(forms), len(unknown)))
    for row, form in enumerate(forms):
        for name, factor in form.items():
            view[row, unknown[name]] = factor
    rank = np.linalg.matrix_rank(view)
    targets = (np.eye(len(unknown))[unknown[site]] for site in {*cohorts[0], *cohorts[1]})
    return any(np.linalg.matrix_rank(np.vstack([view, target])) == rank for target in targets)


def is_broken(members: int, byzantine: int, min_updates: int, threshold: int) -> bool:
    """Return whether Byzantine nodes, including the aggregator, learn an update from any two acceptable cohorts.

    Each honest member helps to unmask one sum per round, and the aggregator tells each one which sum is committed.
    """
    honest, needed = members - byzantine, max(0, threshold - byzantine)
    both = 2 * needed <= honest
    sizes = range(max(1, min_updates - byzantine), honest + 1)
    # By symmetry, only the number of honest sites in each cohort and the size of the overlap matter.
    pairs = (
        (range(one), range(start, start + other))
        for one in sizes
        for other in sizes
        for start in range(min(one, honest - other) + 1)
    )
    return any(reveals_single_update(pair, both=both) for pair in pairs)


@pytest.mark.parametrize(
    ("members", "byzantine"), [(n, byzantine) for n in range(3, MAX_MEMBERS + 1) for byzantine in range(1, n - 1)]
)
def test_threshold_resists_configured_colluders_and_is_minimal(members: int, byzantine: int) -> None:
    privacy = Privacy("sum", colluding=byzantine)
    min_updates, threshold = Study("s", privacy=privacy).updates_needed(members), privacy.threshold(members)
    assert max(min_updates, threshold) <= members, "the requirements can be met"
    assert not is_broken(members, byzantine, min_updates, threshold)
    if threshold > max(byzantine, members // 2) + 1:
        assert is_broken(members, byzantine, min_updates, threshold - 1)


def test_lying_setting_changes_study_digest_but_not_threshold() -> None:
    assert Privacy("sum", lying=1).threshold(5) == Privacy("sum").threshold(5) == 4
    assert Study("s", privacy=Privacy("sum", lying=1)).digest != Study("s", privacy=Privacy("sum")).digest
