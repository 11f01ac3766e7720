"""Chooses the points of a table's curves together with those of other tables of the same rows, time and event.

All groups' events up to a time are the same in each of these tables, so the tables can be subtracted.
"""

import bisect
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from appliance.analysis.statistics.curve_steps import CurveCounts, choose_ends, ends_with_enough_events, find_candidates
from appliance.common.small_counts import MIN_ROWS

_MIN_DECIMALS = 2
_MIN_KEPT_SHARE = 0.7
"""A curve that keeps less of its possible points is worth a decimal."""

Gaps = dict[float, int]
"""For each time at which a table has a point, the number of its groups that have none."""
_Ends = dict[str, list[int]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Curve:
    """One group's curve on the study's grid.

    Attributes:
        times: the end of each step.
        ticks: the steps at which the rounded number at risk is shown.
        preferred: the steps to choose first, in this order.
        ends_early: whether the last merged step must be left out.
    """

    times: list[float]
    counts: CurveCounts
    ticks: list[int]
    preferred: list[int]
    ends_early: bool

    def shown(self, ends: list[int]) -> list[int]:
        return ends[:-1] if self.ends_early else ends


def count_gaps(times_by_group: Sequence[Sequence[float]]) -> Gaps:
    points = Counter(time for times in times_by_group for time in times)
    return {time: len(times_by_group) - count for time, count in points.items()}


def choose_points(curves: Mapping[str, Curve], earlier: Sequence[Gaps], decimals: int) -> tuple[_Ends, int]:
    """Return the steps at which each curve has a point, and the decimals, which are ``decimals`` or one less."""
    totals = sorted({time for gaps in earlier for time, count in gaps.items() if not count})
    candidates = {group: _candidates(curve, totals) for group, curve in curves.items()}
    ends = _choose(curves, candidates, earlier, decimals)

    possible = {group: ends_with_enough_events(curves[group].counts.events, candidates[group]) for group in curves}
    is_sparse = any(len(ends[group]) < _MIN_KEPT_SHARE * len(possible[group]) for group in curves)
    if is_sparse and decimals > _MIN_DECIMALS:
        coarse_ends = _choose(curves, candidates, earlier, decimals - 1)
        if sum(map(len, coarse_ends.values())) > sum(map(len, ends.values())):
            ends = coarse_ends
            decimals -= 1

    return {group: curve.shown(ends[group]) for group, curve in curves.items()}, decimals


def _candidates(curve: Curve, totals: list[float]) -> list[int]:
    """Return the steps that end at a time whose total of events is known, or enough events away from all of them."""
    shared = [step for step, time in enumerate(curve.times) if time in totals]
    cumulative = curve.counts.events.cumsum()

    def is_apart(step: int) -> bool:
        position = bisect.bisect(totals, curve.times[step])
        # A time of another grid counts as the nearest step towards this one.
        neighbours = [bisect.bisect_left(curve.times, time) for time in totals[:position][-1:]]
        later = [time for time in totals[position:][:1] if time <= curve.times[-1]]
        neighbours += [bisect.bisect(curve.times, time) - 1 for time in later]
        return all(abs(cumulative[step] - cumulative[neighbour]) >= MIN_ROWS for neighbour in neighbours)

    steps = find_candidates(curve.counts, [*curve.preferred, *shared])
    return [step for step in steps if step in shared or is_apart(step)]


def _choose(curves: Mapping[str, Curve], candidates: _Ends, earlier: Sequence[Gaps], decimals: int) -> _Ends:
    """Choose the points so that no time is shown for all groups of two tables but one, which would follow."""
    barred: set[float] = set()
    while True:
        ends = {}
        times = []
        for group, curve in curves.items():
            allowed = [step for step in candidates[group] if curve.times[step] not in barred]
            ends[group] = choose_ends(curve.counts, allowed, curve.ticks, decimals)
            times.append([curve.times[step] for step in curve.shown(ends[group])])

        own = count_gaps(times)
        revealing = {time for gaps in earlier for time in own if time in gaps and own[time] + gaps[time] == 1}
        if not revealing:
            return ends
        barred |= revealing
