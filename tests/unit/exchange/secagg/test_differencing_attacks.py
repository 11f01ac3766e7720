"""What can be calculated from all that a leader and its helpers see of a round with two rosters?

A masked update is a linear form in what they don't know: the honest updates, locks, and masks of honest pairs. They
have won if some combination of all forms is a single honest update.
"""

from collections.abc import Iterator, Sequence

import numpy as np
import pytest

from appliance.common.settings import Privacy
from appliance.common.study import Study

MOST_MEMBERS = 9


def _forms(roster: int, members: Sequence[int], *, opened: bool) -> Iterator[dict[object, int]]:
    """Yield what the honest members of a roster hand in."""
    for me in members:
        form: dict[object, int] = {me: 1}
        if not opened:
            form["lock", roster, me] = 1
        for peer in members:
            if peer != me:
                form["mask", roster, min(me, peer), max(me, peer)] = 1 if me < peer else -1
        yield form


def tells_one(rosters: tuple[range, range], *, both: bool) -> bool:
    """Tell whether a single update follows from two rosters' honest members, if the first or both are opened."""
    forms = [*_forms(0, rosters[0], opened=True), *_forms(1, rosters[1], opened=both)]
    unknown = {name: place for place, name in enumerate(dict.fromkeys(name for form in forms for name in form))}
    view = np.zeros((len(forms), len(unknown)))
    for row, form in enumerate(forms):
        for name, factor in form.items():
            view[row, unknown[name]] = factor
    rank = np.linalg.matrix_rank(view)
    targets = (np.eye(len(unknown))[unknown[site]] for site in {*rosters[0], *rosters[1]})
    return any(np.linalg.matrix_rank(np.vstack([view, target])) == rank for target in targets)


def is_broken(members: int, liars: int, least: int, threshold: int) -> bool:
    """Tell whether liars, one of which leads, learn an update from any two rosters that honest members accept.

    Each honest member helps to open one sum of the round, and the leader tells each of them which one is committed.
    """
    honest, needed = members - liars, max(0, threshold - liars)
    both = 2 * needed <= honest
    sizes = range(max(1, least - liars), honest + 1)
    # Which honest sites the rosters have doesn't matter, only how many, and how many of them are in both.
    pairs = (
        (range(one), range(start, start + other))
        for one in sizes
        for other in sizes
        for start in range(min(one, honest - other) + 1)
    )
    return any(tells_one(pair, both=both) for pair in pairs)


@pytest.mark.parametrize(
    ("members", "liars"), [(n, liars) for n in range(3, MOST_MEMBERS + 1) for liars in range(1, n - 1)]
)
def test_as_many_liars_as_the_study_says_learn_no_update_and_fewer_helpers_would_not_do(
    members: int, liars: int
) -> None:
    privacy = Privacy("sum", colluding=liars)
    least, threshold = Study("s", privacy=privacy).updates_needed(members), privacy.threshold(members)
    assert max(least, threshold) <= members, "no study is impossible by that"
    assert not is_broken(members, liars, least, threshold)
    if threshold > max(liars, members // 2) + 1:
        assert is_broken(members, liars, least, threshold - 1)


def test_studies_keep_their_digest_and_the_key_that_has_no_effect() -> None:
    assert Privacy("sum", lying=1).threshold(5) == Privacy("sum").threshold(5) == 4
    assert Study("s", privacy=Privacy("sum", lying=1)).digest != Study("s", privacy=Privacy("sum")).digest
