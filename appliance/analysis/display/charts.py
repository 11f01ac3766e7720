"""The content of survival curves and forest plots, which matplotlib and the console draw."""

import bisect
import math
from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from appliance.analysis.display.numbers import format_cell, format_estimate, format_p
from appliance.analysis.result import Cell
from appliance.analysis.statistics.survival import tick_steps

MAX_CURVES, MAX_TERMS = 32, 200
"""With more, there is no plot."""
_MAX_LOG_RATIO = math.log(1000)
_MAX_COORDINATE = 1e100

Tick = tuple[float, str]
Point = tuple[float, float, float, float]
"""A time, the survival from then on, and the bounds of its interval."""


class Curve(Struct, frozen=True):
    """One group's Kaplan-Meier curve. ``at_risk`` has a text for each tick."""

    group: str
    points: list[Point]
    at_risk: list[str]

    def at(self, time: float) -> Point | None:
        """Return the point that holds at a time; None outside the curve."""
        index = bisect.bisect_right(self.points, time, key=lambda point: point[0])
        return self.points[index - 1] if index and time <= self.points[-1][0] else None

    def median(self, column: int) -> str:
        """Return the first time at which the survival (column 1) or a bound (2, 3) is at most a half, or ""."""
        return next((format_cell(point[0], digits=6) for point in self.points if point[column] <= 0.5), "")


class Survival(Struct, frozen=True):
    """Curves from time 0 to ``end``. ``time`` is the axis's title, and ``test`` the log-rank test as text."""

    time: str
    end: float
    ticks: list[Tick]
    curves: list[Curve]
    note: str
    test: str = ""

    @property
    def is_drawable(self) -> bool:
        return self.end > 0 and len(self.curves) <= MAX_CURVES


class Term(Struct, frozen=True):
    """A row of a forest plot: an estimate and its interval, on the scale of the axis and as text."""

    name: str
    estimate: float
    lower: float
    upper: float
    text: str
    p: str


class Forest(Struct, frozen=True):
    """Estimates on an axis from ``low`` to ``high``. Ratios are given as logarithms, so 0 means no effect."""

    measure: str
    is_log: bool
    low: float
    high: float
    ticks: list[Tick]
    terms: list[Term]
    note: str = ""


def build_survival(rows: list[dict[str, Any]], time: str, step: Cell, chosen: Sequence[float] = ()) -> Survival:
    """Raises LookupError, TypeError or ValueError if the rows are not those of survival curves."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for row in sorted(rows, key=lambda row: _coordinate(row["time"], low=0)):
        groups.setdefault(format_cell(row["group"]), []).append(row)
    end = float(max(row["time"] for row in rows))
    unit = step if isinstance(step, int | float) and 0 < step <= end else 0
    # Ticks at multiples of the step are times of the table, so the numbers at risk are those of exactly that time.
    spacing = unit * tick_steps(math.ceil(end / unit - 1e-9)) if unit else _round_step((end or 1) / 6)
    times = [float(f"{index * spacing:.10g}") for index in range(int(end / spacing + 1e-9) + 1)]
    times = sorted({0.0, *(each for each in chosen if each <= end)}) if chosen else times
    curves = []
    for group in dict.fromkeys(format_cell(row["group"]) for row in rows):
        own = [row for row in groups[group] if row["survival"] is not None]
        points = [(float(row["time"]), *_survival_values(row)) for row in own]
        last = len(points) - 1
        changes = [
            point for index, point in enumerate(points) if index in {0, last} or point[1:] != points[index - 1][1:]
        ]
        curves.append(Curve(group, changes, [_at_risk(groups[group], each) for each in times]))
    is_bound = any(text.startswith("≤") for curve in curves for text in curve.at_risk)
    notes = [f"Times are rounded up to multiples of {format_cell(unit, digits=6)}."] * bool(unit)
    note = " ".join(notes + ["≤ marks a hidden number at risk."] * is_bound)
    return Survival(time, end, [(each, format_cell(each, digits=6)) for each in times], curves, note)


def _survival_values(row: dict[str, Any]) -> tuple[float, float, float]:
    survival, lower, upper = (_coordinate(row[key], low=0, high=1) for key in ("survival", "lower", "upper"))
    return survival, lower, upper


def _at_risk(rows: list[dict[str, Any]], time: float) -> str:
    index = bisect.bisect_left(rows, time, key=lambda row: row["time"])
    if index == len(rows):
        return ""
    if (count := rows[index]["at_risk"]) != "hidden":
        return format_cell(count)
    return next((f"≤{row['at_risk']}" for row in reversed(rows[:index]) if isinstance(row["at_risk"], int)), count)


def build_forest(rows: list[dict[str, Any]], measure: str, *, is_ratio: bool) -> Forest | None:
    """Return the plot of a regression's terms, without the intercept. Raises like ``build_survival``."""
    terms = []
    for row in rows[rows[0]["term"] == "intercept" :]:
        estimate, lower, upper = (_coordinate(row[key]) for key in ("estimate", "lower", "upper"))
        if not lower <= estimate <= upper:
            raise ValueError("the estimate is outside its interval")
        text = "{} ({})".format(*format_estimate(estimate, lower, upper, is_ratio=is_ratio))
        terms.append(Term(format_cell(row["term"]), estimate, lower, upper, text, format_p(row["p"])))
    if not 0 < len(terms) <= MAX_TERMS:
        return None
    low, high = min(0, *(term.lower for term in terms)), max(0, *(term.upper for term in terms))
    if is_ratio:  # one very wide interval must not flatten the others
        low, high = max(low, -_MAX_LOG_RATIO), min(high, _MAX_LOG_RATIO)
    margin = 0.06 * (high - low) or 1
    low, high = low - margin, high + margin
    return Forest(measure, is_ratio, low, high, _ratio_ticks(low, high) if is_ratio else _ticks(low, high, 5), terms)


def _ratio_ticks(low: float, high: float) -> list[Tick]:
    if high - low < math.log(4):
        return [(math.log(value), label) for value, label in _ticks(math.exp(low), math.exp(high), 6.5)]
    factors = (1, 2, 5) if high - low < math.log(80) else (1,)
    ratios = [factor * 10.0**power for power in range(-4, 5, 1 + (high - low > math.log(1e4))) for factor in factors]
    return [(math.log(ratio), f"{ratio:g}") for ratio in ratios if low <= math.log(ratio) <= high]


def _ticks(low: float, high: float, parts: float) -> list[Tick]:
    step = _round_step((high - low) / parts)
    return [(index * step, f"{index * step:.10g}") for index in range(math.ceil(low / step), int(high // step) + 1)]


def _round_step(least: float) -> float:
    """Return the smallest of 1, 2 and 5 times a power of ten that is at least this."""
    power = 10.0 ** math.floor(math.log10(least))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= least * (1 - 1e-9))


def _coordinate(cell: Any, low: float = -_MAX_COORDINATE, high: float = _MAX_COORDINATE) -> float:
    if not low <= cell <= high:
        raise ValueError("the value can't be plotted")
    return float(cell)
