"""Compares a column's shares of values, and of missing values, at one site with the shares at the other sites.

Sites differ in their patients, so a significant difference is no finding. It must also be large, or look like a swap.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

ADVICE = "check whether this site's codes are swapped or mean something else, and whether its export is complete"
_MIN_ROWS = 20
_MIN_Z_SCORE = 4.0
_MARGIN_Z_SCORE = 2.0
_LARGE_GAP = 0.5
"""If a faulty site has up to half of the other sites' rows, it can't move their share by more than this."""
_SWAP_GAP = 0.3
_SWAP_TOLERANCE = 0.05
_MISSING_GAP = 0.25
_EVENT_RATIO = 10
"""Case mix changes a risk by a factor of about three."""
_MIN_EXPECTED_EVENTS = 8
"""A site with half of the others' risk then has no event in 2 % of studies."""


Comparison = Callable[[str, Sequence[str], Sequence[float], Sequence[float]], Iterator[str]]


@dataclass(frozen=True, slots=True)
class Share:
    """The rows that have some property, among this site's rows and among the other sites' rows."""

    count: float
    rows: float
    other_count: float
    other_rows: float

    @property
    def own(self) -> float:
        return self.count / self.rows

    @property
    def other(self) -> float:
        return min(max(self.other_count / self.other_rows, 0), 1)  # the totals of trees are noisy

    @property
    def standard_error(self) -> float:
        """The standard error of the difference, by Agresti and Caffo."""
        variance = 0.0
        for share, rows in ((self.own, self.rows), (self.other, self.other_rows)):
            adjusted = (share * rows + 1) / (rows + 2)
            variance += adjusted * (1 - adjusted) / (rows + 2)
        return math.sqrt(variance)

    def differs_by(self, gap: float) -> bool:
        """Return whether the two shares differ significantly, and by more than ``gap`` beyond their sampling error."""
        if min(self.rows, self.other_rows) < _MIN_ROWS:
            return False

        difference = abs(self.own - self.other)
        is_significant = difference > _MIN_Z_SCORE * self.standard_error
        return is_significant and difference > gap + _MARGIN_Z_SCORE * self.standard_error

    def describe(self) -> str:
        return f"in {100 * self.own:.0f} % of the rows here and {100 * self.other:.0f} % at the other sites"


def compare_missing(column: str, missing: Share) -> Iterator[str]:
    """Yield a finding if this site lacks far more values."""
    if missing.differs_by(_MISSING_GAP) and missing.other < missing.own:
        yield f"{column} is missing {missing.describe()}"


def compare_values(column: str, values: Sequence[str], own: Sequence[float], others: Sequence[float]) -> Iterator[str]:
    """Yield at most one finding, given each value's count at this site and at the other sites."""
    rows = sum(own)
    other_rows = sum(others)
    differing = []
    for value, count, other_count in zip(values, own, others, strict=True):
        share = Share(count=count, rows=rows, other_count=other_count, other_rows=other_rows)
        if share.differs_by(_SWAP_GAP):
            differing.append((value, share))

    # All rows have one of several values in a column of hospitals or countries.
    if len(values) > 2 and max(own) == rows:
        return

    differing.sort(key=lambda pair: pair[1].own < pair[1].other)  # prefer to name a value that is frequent here
    for (value, share), (_, counterpart) in itertools.product(differing, repeat=2):
        if share.differs_by(_LARGE_GAP) or _are_swapped(share, counterpart):
            yield f"{column} is {value} {share.describe()}"
            return


def compare_outcome(column: str, values: Sequence[str], own: Sequence[float], others: Sequence[float]) -> Iterator[str]:
    """Like ``compare_values``, but also find a site that lacks the events, however rare they are."""
    findings = itertools.chain(compare_values(column, values, own, others), compare_events(column, values, own, others))
    return itertools.islice(findings, 1)


def compare_events(column: str, values: Sequence[str], own: Sequence[float], others: Sequence[float]) -> Iterator[str]:
    """Yield a finding if this site has almost none of the events, or of the non-events, that the others suggest."""
    if len(values) > 2:  # competing events, such as causes of death, count together
        usual = others.index(max(others))
        values = [values[usual], f"not {values[usual]}"]
        own = [own[usual], sum(own) - own[usual]]
        others = [others[usual], sum(others) - others[usual]]
    if len(values) != 2 or min(others) < _MIN_EXPECTED_EVENTS or sum(own) < _MIN_ROWS:
        return

    for value, count, other_count in zip(values, own, others, strict=True):
        expected = sum(own) * other_count / sum(others)
        if _EVENT_RATIO * count + _MIN_EXPECTED_EVENTS <= expected:
            yield (
                f"{column} is {value} in {count:.0f} of {sum(own):.0f} rows here, where the other sites suggest "
                f"{expected:.0f}"
            )


def _are_swapped(first: Share, second: Share) -> bool:
    """Return whether each of two values has the share here that the other value has at the other sites."""
    tolerance = _SWAP_TOLERANCE + _MARGIN_Z_SCORE * first.standard_error
    return abs(first.own - second.other) < tolerance and abs(second.own - first.other) < tolerance
