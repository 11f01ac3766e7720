"""Kaplan-Meier curves with Greenwood's standard errors, and the log-rank test."""

import itertools
import math
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.statistics.cohort import Columns
from appliance.analysis.statistics.newton import SingularError, dot, invert, multiply
from appliance.analysis.statistics.options import MIN_ROWS, Survival
from appliance.analysis.statistics.suppression import HIDDEN, SMALL, show_count

_COLUMNS = ("group", "time", "at_risk", "events", "censored", "survival", "std_error")
_TOLERANCE = 1e-12
"""Keeps a time that is a multiple of the step in its own step: 2.1 / 0.3 is slightly more than 7."""


def survival_table(analysis: Survival, columns: Columns) -> Sums[ResultTable]:
    names = columns.options.labels(analysis.by) if analysis.by else ["all"]
    (sizes,) = yield [columns.count(analysis.by)[: len(names)]]
    if sizes.min() < MIN_ROWS:
        if sizes.sum() < MIN_ROWS:
            raise AnalysisError(f"fewer than {MIN_ROWS} complete rows are selected; check where, or add sites")
        name = names[int(np.argmax(sizes < MIN_ROWS))]
        raise AnalysisError(f"{name} has fewer than {MIN_ROWS} complete rows; exclude this value with where")
    times, steps = columns[analysis.time] * (1 - _TOLERANCE), analysis.steps
    is_observed = times <= analysis.until
    step = np.minimum(np.ceil(times[is_observed] / analysis.step), steps).astype(np.int64)
    cells = (columns.groups(analysis.by)[0][is_observed] * (steps + 1) + step) * 2 + columns[analysis.event][
        is_observed
    ]
    (totals,) = yield [np.bincount(cells, minlength=len(names) * (steps + 1) * 2).reshape(len(names), steps + 1, 2)]
    exits = totals.sum(axis=2)
    at_risk = sizes[:, None] - exits.cumsum(axis=1) + exits
    every = tick_steps(int((at_risk >= MIN_ROWS).any(axis=0).sum()) - 1)
    rows = [
        (name, *row)
        for name, counts, exits in zip(names, at_risk, totals, strict=True)
        for row in _curve(analysis, counts, exits, every)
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


def _curve(
    analysis: Survival, at_risk: NDArray[np.int64], exits: NDArray[np.int64], every: int
) -> Iterator[tuple[Cell, ...]]:
    """Yield the rows of one curve. It ends before only a few rows are at risk, so it shows no maximum."""
    survival, greenwood, last_shown = 1.0, 0.0, math.inf
    for step, (count, (censored, events)) in enumerate(zip(at_risk.tolist(), exits.tolist(), strict=True)):
        if count < MIN_ROWS:
            return
        survival *= (count - events) / count
        greenwood += events / (count * (count - events)) if events < count else 0
        # With the rows that leave in this step, the number would be that of the step's start, not of its time.
        remaining = count - (events + censored) * (step > 0)
        # The difference of two numbers at risk is a count too.
        is_shown = step % every == 0 and remaining <= last_shown - MIN_ROWS
        last_shown = remaining if is_shown else last_shown
        shown = [events, censored]
        if min(shown) < MIN_ROWS:
            shown = [SMALL if each < MIN_ROWS else HIDDEN for each in shown]
        time = min(step * analysis.step, analysis.until)
        yield time, show_count(remaining) if is_shown else HIDDEN, *shown, survival, survival * math.sqrt(greenwood)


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
