"""Kaplan-Meier curves with Greenwood's standard errors, and the log-rank test."""

import itertools
import math
from collections.abc import Iterator
from functools import partial

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan, RowSet
from appliance.analysis.statistics.methods import Survival
from appliance.analysis.statistics.newton import SingularError, dot, invert, multiply
from appliance.analysis.statistics.options import MIN_ROWS
from appliance.analysis.statistics.suppression import HIDDEN, MERGE, SMALL, Shown, show_count

_COLUMNS = ("group", "time", "at_risk", "events", "censored", "survival", "std_error")
_TOLERANCE = 1e-12
"""Keeps a time that is a multiple of the step in its own step: 2.1 / 0.3 is slightly more than 7."""


def plan_survival(analysis: Survival, columns: Columns) -> Sums[Plan]:
    by, options = analysis.by, columns.options
    names = options.labels(by) if by else ["all"]
    (sizes,) = yield [columns.count(by)[: len(names)]]
    if sizes.min() < MIN_ROWS:
        if sizes.sum() < MIN_ROWS:
            raise AnalysisError(f"fewer than {MIN_ROWS} complete rows are selected; check where, or add sites")
        name = names[int(np.argmax(sizes < MIN_ROWS))]
        remedy = "exclude this value with where" if options.version == 1 else MERGE
        raise AnalysisError(f"{name} has fewer than {MIN_ROWS} complete rows; {remedy}")
    family = (("curve", options.sources(analysis.time)),)
    sets = [RowSet(columns, family, analysis.name, ((by, code),) if by else ()) for code in range(len(names))]
    return Plan(sets, partial(_survival_table, analysis, columns, names, sizes))


def _grid(analysis: Survival) -> list[float]:
    """Return the ends of the steps: 0, the multiples of the step, and the times that the study names."""
    ends = [min(step * analysis.step, analysis.until) for step in range(analysis.steps + 1)]
    if not analysis.times:
        return ends
    return sorted({float(f"{each:.15g}") for each in (*ends, *analysis.times)})


def _survival_table(
    analysis: Survival, columns: Columns, names: list[str], sizes: NDArray[np.int64]
) -> Sums[ResultTable]:
    grid, times = _grid(analysis), columns[analysis.time]
    step = np.searchsorted(grid, times * (1 - _TOLERANCE))
    is_observed, shape = step < len(grid), (len(names), len(grid))
    cells = (columns.groups(analysis.by)[0] * len(grid) + step)[is_observed]
    own = [
        np.bincount(cells * 2 + columns[analysis.event][is_observed], minlength=2 * math.prod(shape)).reshape(*shape, 2)
    ]
    if columns.options.version > 1:  # the rows that leave at exactly a step's end are still at risk then
        is_at_end = times[is_observed] * (1 + _TOLERANCE) >= np.array(grid)[step[is_observed]]
        own.append(np.bincount(cells[is_at_end], minlength=math.prod(shape)).reshape(shape))
    totals, *at_end = yield own
    exits = totals.sum(axis=2)
    at_risk = sizes[:, None] - exits.cumsum(axis=1) + exits
    shown = (
        [[*map(show_count, each)] for each in (at_risk - exits + at_end[0]).tolist()]
        if at_end
        else _version_1_at_risk(at_risk, exits)
    )
    rows = [
        (name, time, count, *row)
        for group, name in enumerate(names)
        for time, count, row in zip(grid, shown[group], _curve(at_risk[group], totals[group]), strict=False)
    ]
    details: dict[str, Cell] = {key: getattr(analysis, key) for key in ("time", "event", "by", "step")}
    ending = f" A curve ends where fewer than {MIN_ROWS} rows are at risk." * bool(at_risk.min() < MIN_ROWS)
    details["note"] = f"Event: {columns.options.labels(analysis.event)[1]}.{ending}"
    if analysis.by:
        details["log_rank"], details["log_rank_df"] = _log_rank(at_risk, totals[:, :, 1])
    return ResultTable({key: [row[index] for row in rows] for index, key in enumerate(_COLUMNS)}, details=details)


def tick_steps(steps: int) -> int:
    """Return the steps between two numbers at risk: 1, 2 or 5 times a power of ten, for at most six intervals."""
    candidates: Iterator[int] = (factor * 10**power for power in itertools.count() for factor in (1, 2, 5))
    return next(each for each in candidates if 6 * each >= steps)


def _version_1_at_risk(at_risk: NDArray[np.int64], exits: NDArray[np.int64]) -> list[list[Shown]]:
    """Return the numbers of rows that are followed beyond each time, at a few times that differ by enough rows."""
    every, result = tick_steps(int((at_risk >= MIN_ROWS).any(axis=0).sum()) - 1), list[list[Shown]]()
    for counts in (at_risk - exits * (np.arange(exits.shape[1]) > 0)).tolist():
        last_shown = math.inf
        result.append([])
        for step, count in enumerate(counts):
            is_shown = step % every == 0 and count <= last_shown - MIN_ROWS
            last_shown = count if is_shown else last_shown
            result[-1].append(show_count(count) if is_shown else HIDDEN)
    return result


def _curve(at_risk: NDArray[np.int64], exits: NDArray[np.int64]) -> Iterator[tuple[Cell, ...]]:
    """Yield the steps of one curve. It ends before only a few rows are at risk, so it shows no maximum."""
    survival, greenwood = 1.0, 0.0
    for count, (censored, events) in zip(at_risk.tolist(), exits.tolist(), strict=True):
        if count < MIN_ROWS:
            return
        survival *= (count - events) / count
        greenwood += events / (count * (count - events)) if events < count else 0
        shown = [events, censored]
        if min(shown) < MIN_ROWS:
            shown = [SMALL if each < MIN_ROWS else HIDDEN for each in shown]
        yield *shown, survival, survival * math.sqrt(greenwood)


def _log_rank(at_risk: NDArray[np.int64], events: NDArray[np.int64]) -> tuple[float | None, int | None]:
    """Return the statistic and its degrees of freedom. A group that is not at risk at any event is left out."""
    deaths, size = events.sum(axis=0).astype(float), np.maximum(at_risk.sum(axis=0), 1).astype(float)
    shares, weights = at_risk / size, deaths * (size - deaths) / np.maximum(size - 1, 1)
    groups = [group for group, share in enumerate(shares) if dot(share * (1 - share), weights) > 0][:-1]
    excess = np.array([math.fsum(events[group] - shares[group] * deaths) for group in groups])
    covariance = np.array([[dot(shares[a] * ((a == b) - shares[b]), weights) for b in groups] for a in groups])
    try:
        return (dot(excess, multiply(invert(covariance), excess)), len(groups)) if groups else (None, None)
    except SingularError:
        return None, None
