"""The rule that no sum is repeated with exactly one site more or less, unless that site agrees, and its history.

The difference between two such sums is that site's contribution. ``sum_subjects`` says what a round sums.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Literal, NamedTuple

from msgspec import Struct

from appliance.common.ids import NodeName, StudyName

MAX_ROUNDS = 5_000
"""The number of recent training rounds, over all studies, whose base models are remembered."""
MAX_NAMES = 100_000
"""The number of names of sites and columns in the sums with which studies began. Beyond it, the oldest are dropped."""

Content = Literal["update", "column sums", "histograms", "feature sums", "totals"]


class Sum(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A sum over sites. It is part of the replicated state.

    Attributes:
        sites: the sites that contribute to it, sorted.
        is_secret: whether its study promises to hide each site's contribution.
        columns: the columns that it covers, sorted; empty if it may cover any.
        definition: distinguishes different computations on the same columns.
    """

    study: StudyName
    content: Content
    sites: tuple[NodeName, ...] = ()
    is_secret: bool = True
    columns: tuple[str, ...] = ()
    definition: str = ""


Subjects = Mapping[str, Sum]
"""What a round sums, without the sites. Only sums with the same key can be subtracted from each other."""


class Comparison(NamedTuple):
    """A planned sum, and the earlier sums with the same key."""

    planned: Sum
    earlier: tuple[Sum, ...]


class Exposure(NamedTuple):
    """A site whose contribution is the difference between a planned sum and an earlier one.

    Attributes:
        is_left_out: whether the planned sum lacks the site. Otherwise the earlier one did.
    """

    site: NodeName
    earlier: Sum
    is_left_out: bool


def find_exposures(
    comparisons: Iterable[Comparison], sites: Collection[NodeName], exempt: Collection[NodeName] = ()
) -> list[Exposure]:
    """Return the sites that planned sums over ``sites`` would expose, except those in ``exempt``.

    A site occurs once for each comparison that exposes it.
    """
    cohort = frozenset(sites)
    exposures: list[Exposure] = []
    for planned, earlier_sums in comparisons:
        repeats = [each for each in earlier_sums if _is_repeat(planned, each, cohort)]
        if any(not each.columns for each in repeats):
            continue
        # What these sites have summed before reveals nothing new.
        new_columns = set(planned.columns).difference(*(each.columns for each in repeats))
        if planned.columns and not new_columns:
            continue

        exposed: dict[NodeName, Exposure] = {}
        for earlier in earlier_sums:
            differing = cohort.symmetric_difference(earlier.sites)
            has_other_columns = bool(new_columns and earlier.columns) and new_columns.isdisjoint(earlier.columns)
            if len(differing) != 1 or has_other_columns:
                continue

            [site] = differing
            is_left_out = site not in cohort
            sum_with_site = earlier if is_left_out else planned
            if sum_with_site.is_secret and site not in exempt:
                exposed[site] = Exposure(site=site, earlier=earlier, is_left_out=is_left_out)
        exposures.extend(exposed.values())
    return exposures


def _is_repeat(planned: Sum, earlier: Sum, cohort: frozenset[NodeName]) -> bool:
    return earlier.definition == planned.definition and cohort == frozenset(earlier.sites)


_SumsByKey = dict[str, tuple[Sum, ...]]


class SumHistory(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The committed sums of all studies, including deleted ones, by the key of their subject, oldest first.

    Attributes:
        starts: the sums with which studies began. No number of later rounds displaces them.
        rounds: the sums of the later training rounds.
    """

    starts: _SumsByKey = {}
    rounds: _SumsByKey = {}

    def find(self, key: str) -> tuple[Sum, ...]:
        return self.starts.get(key, ()) + self.rounds.get(key, ())

    def with_starts(self, sums: Mapping[str, Sum]) -> "SumHistory":
        """Return a history that also has these sums of a study's beginning."""
        starts = _extended(self.starts, sums)
        names = sum(_count_names(each) for by_key in starts.values() for each in by_key)
        while names > MAX_NAMES:
            key = next(iter(starts))
            oldest, *others = starts[key]
            names -= _count_names(oldest)
            starts[key] = tuple(others)
            if not others:
                del starts[key]
        return SumHistory(starts=starts, rounds=self.rounds)

    def with_rounds(self, sums: Mapping[str, Sum]) -> "SumHistory":
        """Return a history that also has these sums of later training rounds."""
        rounds = _extended(self.rounds, sums)
        while len(rounds) > MAX_ROUNDS:
            del rounds[next(iter(rounds))]
        return SumHistory(starts=self.starts, rounds=rounds)


def _extended(known: _SumsByKey, sums: Mapping[str, Sum]) -> _SumsByKey:
    """Return a copy of ``known`` with these sums at its end. Each replaces an equal sum of an earlier study."""
    extended = dict(known)
    for key, new in sums.items():
        others = [each for each in extended.pop(key, ()) if _without_study(each) != _without_study(new)]
        extended[key] = (*others, new)
    return extended


def _without_study(each: Sum) -> tuple[object, ...]:
    return each.sites, each.is_secret, each.columns, each.definition


def _count_names(each: Sum) -> int:
    return 1 + len(each.sites) + len(each.columns)
