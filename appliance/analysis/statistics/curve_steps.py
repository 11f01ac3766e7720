"""Chooses the times at which a Kaplan-Meier curve is shown, so that none of its small counts follows from it.

Each merged step has at least ``MIN_ROWS`` events. Its censored rows, and the events in each of its parts, may be few,
but only if another number of them would give the same rounded figures.
"""

import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.suppression import HIDDEN, SMALL, is_few
from appliance.common.small_counts import MIN_ROWS

_MAX_STEPS = 500
"""Limits the time that a very large curve takes. No plot could show more steps."""
_FIRST_STEP = 1
"""Step 0 is time 0. A reader may know that no row leaves then."""
_MAX_CHECKED_PARTS = 5
_MAX_SOURCES = 12
_MAX_MOVED_ROWS = 6
_Integers = NDArray[np.int64]
_Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class CurveCounts:
    """The counts of a curve, for each step of the study's grid.

    Attributes:
        entering: the rows at risk at the step's start.
        events: the events in the step.
        at_risk: the rows at risk at the step's end; 0 if unknown.
    """

    entering: _Integers
    events: _Integers
    at_risk: _Integers

    @property
    def censored(self) -> _Integers:
        """The censored rows in each step. Those of the last step are unknown, and count as 0."""
        leaving = self.entering[:-1] - self.entering[1:]
        return np.append(leaving - self.events[:-1], 0)

    def with_censoring_moved(self, source: int, target: int) -> "CurveCounts":
        """Return the counts if one row was censored in the step ``target``, instead of ``source``."""
        change = np.zeros_like(self.entering)
        change[source + 1 :] += 1
        change[target + 1 :] -= 1
        return replace(self, entering=self.entering + change, at_risk=self.at_risk + change)

    def with_event_moved(self, source: int, target: int) -> "CurveCounts":
        """Return the counts if one event was in the step ``target``, instead of ``source``."""
        events = self.events.copy()
        events[source] -= 1
        events[target] += 1
        return replace(self.with_censoring_moved(source, target), events=events)

    def survival(self) -> _Floats:
        """Return the Kaplan-Meier estimate after each step."""
        return np.cumprod(1 - self.events / self.entering, dtype=np.float64)

    def greenwood(self) -> _Floats:
        """Return Greenwood's sum after each step."""
        survivors = (self.entering - self.events).astype(float)
        return np.cumsum(self.events / (self.entering * survivors))


def recover_counts(rows: Sequence[dict[str, Any]]) -> CurveCounts:
    """Return the counts behind one committed curve, as long as ``MIN_ROWS`` rows outlive each step.

    In a step without events, nothing tells when rows were censored, so they are taken to leave as early as possible.
    """
    entering: list[int] = []
    events = []
    at_risk = []
    survival = 1.0
    greenwood = 0.0
    remaining = rows[0]["at_risk"]
    for row in rows:
        if row["at_risk"] == SMALL or not row["survival"]:
            break
        is_known = row["at_risk"] != HIDDEN
        next_greenwood = (row["std_error"] / row["survival"]) ** 2
        hazard = 1 - row["survival"] / survival

        step_events = 0
        if hazard > 0:
            step_events = _recover_events(row["events"], hazard, next_greenwood - greenwood)
            remaining = min(remaining, round(step_events / hazard))
        elif is_known and entering:
            remaining = min(remaining, row["at_risk"])
        if remaining - step_events < MIN_ROWS:
            break

        entering.append(remaining)
        events.append(step_events)
        at_risk.append(row["at_risk"] if is_known else 0)
        remaining -= step_events
        survival = row["survival"]
        greenwood = next_greenwood
    return CurveCounts(np.array(entering, np.int64), np.array(events, np.int64), np.array(at_risk, np.int64))


def _recover_events(shown: int | str, hazard: float, greenwood_term: float) -> int:
    """Solve ``hazard = d / n`` and ``greenwood_term = d / (n (n - d))`` for the events d."""
    if isinstance(shown, int):
        return shown

    events = 1
    if greenwood_term > 0:
        events = round(hazard * hazard / (1 - hazard) / greenwood_term)
    # With many millions of rows, ten digits may not give the exact count.
    if shown == SMALL:
        return min(max(events, 1), MIN_ROWS - 1)
    return max(events, MIN_ROWS)


def round_at_risk(counts: _Integers) -> _Integers:
    """Round to the nearest multiple of ``MIN_ROWS``."""
    return (counts + MIN_ROWS // 2) // MIN_ROWS * MIN_ROWS


def find_candidates(counts: CurveCounts, preferred: Sequence[int]) -> list[int]:
    """Return the steps of the grid at which a merged step may end: the preferred ones, and then those with events."""
    steps_with_events = np.flatnonzero(counts.events).tolist()
    steps = dict.fromkeys([*preferred, *steps_with_events])
    return [step for step in steps if 0 < step < len(counts.events)]


def choose_ends(counts: CurveCounts, candidates: Sequence[int], ticks: Sequence[int], decimals: int) -> list[int]:
    """Return the steps of the grid at which the merged steps end, in ascending order.

    Args:
        candidates: the steps to choose from, the best one first.
        ticks: the steps at which the rounded number at risk is shown.
        decimals: the decimals of the survival and of its standard error.
    """
    ranks = {step: rank for rank, step in enumerate(candidates)}
    ends = ends_with_enough_events(counts.events, candidates)

    # Removing an end removes figures, so the steps before it stay protected.
    position = 0
    while position < len(ends):
        if _is_protected(counts, ends, position, ticks=ticks, decimals=decimals):
            position += 1
            continue
        limits = ends[max(position - 1, 0) : position + 1]
        removed = max(limits, key=ranks.__getitem__)
        position = ends.index(removed)
        ends.remove(removed)
    return ends


def ends_with_enough_events(events: _Integers, candidates: Sequence[int]) -> list[int]:
    """Accept each candidate in turn that leaves enough events between itself and the accepted ones."""
    cumulative = events.cumsum().tolist()
    min_events = max(MIN_ROWS, int(events.sum()) // _MAX_STEPS)

    ends: list[int] = []
    for step in candidates:
        position = bisect.bisect(ends, step)
        events_before = cumulative[ends[position - 1]] if position else 0
        if cumulative[step] - events_before < min_events:
            continue
        if position < len(ends) and cumulative[ends[position]] - cumulative[step] < min_events:
            continue
        ends.insert(position, step)
    return ends


def _is_protected(counts: CurveCounts, ends: list[int], position: int, *, ticks: Sequence[int], decimals: int) -> bool:
    """Return whether other counts give the same figures, for each small count in a merged step."""
    first = ends[position - 1] + 1 if position else _FIRST_STEP
    last = ends[position]
    figures = _figures(counts, ends, ticks, decimals)

    def has_same_figures(others: Iterator[CurveCounts]) -> bool:
        return any(np.array_equal(_figures(other, ends, ticks, decimals), figures) for other in others)

    # A long merged step leaves many ways to divide its counts.
    parts = range(first, last + 1) if last - first < _MAX_CHECKED_PARTS else range(0)
    censored = counts.censored
    for start, end in [(first, last), *zip(parts, parts, strict=True)]:
        is_final = end == len(censored) - 1  # no figure depends on the rows that are censored at a curve's end
        is_small = is_few(int(censored[start : end + 1].sum()))
        if is_small and not is_final and not has_same_figures(_with_other_censored(counts, start, end)):
            return False

    small_parts = [step for step in parts if is_few(counts.events[step])]
    return all(has_same_figures(_with_other_events(counts, step, first, last)) for step in small_parts)


def _with_other_censored(counts: CurveCounts, first: int, last: int) -> Iterator[CurveCounts]:
    """Yield similar counts with another number of censored rows in a range of steps."""
    count = counts.censored[first : last + 1].sum()
    all_steps = range(_FIRST_STEP, len(counts.events))
    for source, target in _moves_across_limits(counts.censored, first, last):
        moved = counts.with_censoring_moved(source, target)
        for other in _compensations(counts, moved, near=target, steps=all_steps):
            if other.censored[first : last + 1].sum() != count:
                yield other


def _with_other_events(counts: CurveCounts, step: int, first: int, last: int) -> Iterator[CurveCounts]:
    """Yield similar counts with another number of events in one step, and the same number in a range of steps."""
    steps = range(first, last + 1)
    for neighbour in (step + 1, step - 1):
        for source, target in ((step, neighbour), (neighbour, step)):
            if neighbour in steps and counts.events[source]:
                yield from _compensations(counts, counts.with_event_moved(source, target), near=step, steps=steps)


def _compensations(counts: CurveCounts, changed: CurveCounts, near: int, steps: range) -> Iterator[CurveCounts]:
    """Yield the changed counts, and then others in which censored rows move to restore the final survival."""
    yield changed

    # A further row at risk in a step raises the logarithm of the later survival by about Greenwood's term.
    effects = counts.greenwood()
    targets = np.array(steps)
    sources = targets[changed.censored[targets] > 0]
    nearest = np.argsort(np.abs(sources - near), kind="stable")
    for source in sources[nearest[:_MAX_SOURCES]].tolist():
        other = changed
        for _ in range(min(changed.censored[source], _MAX_MOVED_ROWS)):
            excess = np.log(other.survival()[-1] / counts.survival()[-1])
            errors = np.abs(excess + effects[targets] - effects[source])
            target = int(targets[errors.argmin()])
            if target == source:
                break
            other = other.with_censoring_moved(source, target)
            yield other


def _moves_across_limits(censored: _Integers, first: int, last: int) -> Iterator[tuple[int, int]]:
    """Yield the source and the target of the shortest moves of a censored row out of a range of steps, or into it."""
    steps = np.flatnonzero(censored).tolist()
    inside = [step for step in steps if first <= step <= last]
    before = [step for step in steps if _FIRST_STEP <= step < first]
    after = [step for step in steps if step > last]

    yield inside[-1], last + 1
    if first > _FIRST_STEP:
        yield inside[0], first - 1
    if before:
        yield before[-1], first
    if after:
        yield after[0], last


def _figures(counts: CurveCounts, ends: list[int], ticks: Sequence[int], decimals: int) -> _Floats:
    """Return the figures that depend on when rows were censored, as a reader gets them."""
    survival = counts.survival()
    std_error = survival * np.sqrt(counts.greenwood())
    at_risk = round_at_risk(counts.at_risk[list(ticks)])
    median = np.flatnonzero(survival <= 0.5)[:1]
    return np.concatenate([survival[ends].round(decimals), std_error[ends].round(decimals), at_risk, median])
