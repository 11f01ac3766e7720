"""The content of survival curves and forest plots, which matplotlib and the console draw."""

import bisect
import math
from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from appliance.analysis.display.numbers import format_cell, format_estimate, format_p
from appliance.analysis.result import Cell
from appliance.analysis.statistics.survival import tick_steps
from appliance.common.small_counts import MIN_ROWS

# With more curves or terms, there is no plot.
MAX_CURVES = 32
MAX_TERMS = 200
NO_ESTIMATE = "no estimate"
_MAX_LOG_RATIO = math.log(1000)
_MAX_COORDINATE = 1e100
_MAX_TIME_INTERVALS = 6
_ROUNDING_TOLERANCE = 1e-9

Tick = tuple[float, str]
"""A position on an axis, and its label."""
Point = tuple[float, float, float, float]
"""A time, the survival from then on, and the bounds of its interval."""
# The indices of a point's probabilities.
SURVIVAL = 1
LOWER_BOUND = 2
UPPER_BOUND = 3


class Curve(Struct, frozen=True):
    """One group's Kaplan-Meier curve. ``at_risk`` has a text for each tick."""

    group: str
    points: list[Point]
    at_risk: list[str]

    def at(self, time: float) -> Point | None:
        """Return the point that holds at a time; None outside the curve."""
        points_until = bisect.bisect_right(self.points, time, key=lambda point: point[0])
        if points_until > 0 and time <= self.last_time:
            return self.points[points_until - 1]
        return None

    @property
    def last_time(self) -> float:
        """The time of the last point. The curve must have a point."""
        time, *_ = self.points[-1]
        return time

    def median(self, column: int) -> str:
        """Return the first time at which ``column`` (``SURVIVAL`` or a bound) is at most a half; "" if never."""
        for point in self.points:
            if point[column] <= 0.5:
                time, *_ = point
                return format_cell(time, digits=6)
        return ""


class Survival(Struct, frozen=True):
    """Curves from time 0 to ``end``. ``time`` is the axis's title, and ``test`` the log-rank test as text.

    With ``is_merged``, a curve is known only at its points. Straight lines join them, because steps would be too high.
    """

    time: str
    end: float
    ticks: list[Tick]
    curves: list[Curve]
    note: str
    test: str = ""
    is_merged: bool = False

    @property
    def is_drawable(self) -> bool:
        return self.end > 0 and len(self.curves) <= MAX_CURVES


class Term(Struct, frozen=True):
    """A row of a forest plot: an estimate and its interval, on the scale of the axis and as text.

    Attributes:
        estimate, lower, upper: None if the estimate is withheld.
        rows: the number of rows behind a subgroup's, a site's or the overall estimate; otherwise "".
        is_overall: whether this is the estimate from all rows, which follows those of the subgroups or sites.
    """

    name: str
    estimate: float | None
    lower: float | None
    upper: float | None
    text: str
    p: str
    rows: str = ""
    is_overall: bool = False


class Forest(Struct, frozen=True):
    """Estimates on an axis from ``low`` to ``high``. Ratios are given as logarithms, so 0 means no effect.

    ``subject`` is the coefficient that all rows estimate; "" if they estimate different ones.
    """

    measure: str
    is_log: bool
    low: float
    high: float
    ticks: list[Tick]
    terms: list[Term]
    note: str = ""
    subject: str = ""


def build_survival(
    rows: list[dict[str, Any]], time: str, step: Cell, chosen: Sequence[float] = (), *, is_merged: bool = False
) -> Survival:
    """Return the chart of a survival table. Raises LookupError, TypeError or ValueError for any other table's rows.

    Args:
        time: the title of the time axis.
        step: the length of the table's time steps.
        chosen: the times at which the study wants ticks. If empty, the ticks are evenly spaced.
        is_merged: whether the steps are merged. The ticks are then the times that have a number at risk.
    """
    rows_by_group: dict[str, list[dict[str, Any]]] = {}
    for row in sorted(rows, key=lambda row: _coordinate(row["time"], low=0)):
        group = format_cell(row["group"])
        rows_by_group.setdefault(group, []).append(row)

    end = float(max(row["time"] for row in rows))
    step_length = None
    if isinstance(step, int | float) and 0 < step <= end:
        step_length = step

    tick_times = _evenly_spaced_times(end, step_length)
    if is_merged:
        tick_times = sorted({float(row["time"]) for row in rows if row["at_risk"] is not None})
    elif chosen:
        chosen_in_range = [tick for tick in chosen if tick <= end]
        tick_times = sorted({0.0, *chosen_in_range})

    groups_in_table_order = dict.fromkeys(format_cell(row["group"]) for row in rows)
    curves = [_build_curve(group, rows_by_group[group], tick_times) for group in groups_in_table_order]

    notes = []
    if step_length is not None:
        notes.append(f"Times are rounded up to multiples of {format_cell(step_length, digits=6)}.")
    if is_merged:
        notes.append(f"Points are {MIN_ROWS} or more events apart. Later numbers at risk are rounded.")
    if any(text.startswith("≤") for curve in curves for text in curve.at_risk):
        notes.append("≤ marks a hidden number at risk.")

    ticks = [(tick, format_cell(tick, digits=6)) for tick in tick_times]
    return Survival(time=time, end=end, ticks=ticks, curves=curves, note=" ".join(notes), is_merged=is_merged)


def _evenly_spaced_times(end: float, step_length: float | None) -> list[float]:
    if step_length is None:
        span = end or 1
        spacing = _round_step(span / _MAX_TIME_INTERVALS)
    else:
        # Ticks at multiples of the step are times of the table, so the numbers at risk hold at exactly these times.
        steps = math.ceil(end / step_length - _ROUNDING_TOLERANCE)
        spacing = step_length * tick_steps(steps)

    intervals = int(end / spacing + _ROUNDING_TOLERANCE)
    times = [index * spacing for index in range(intervals + 1)]
    return [float(f"{time:.10g}") for time in times]


def _build_curve(group: str, rows: list[dict[str, Any]], tick_times: list[float]) -> Curve:
    """Return a group's curve, with its first and last point and the points at which it changes."""
    rows_with_survival = [row for row in rows if row["survival"] is not None]

    points: list[Point] = []
    previous_values = None
    for index, row in enumerate(rows_with_survival):
        values = _survival_values(row)
        is_last = index == len(rows_with_survival) - 1
        if values != previous_values or is_last:
            points.append((float(row["time"]), *values))
        previous_values = values

    at_risk = [_at_risk(rows, time) for time in tick_times]
    return Curve(group=group, points=points, at_risk=at_risk)


def _survival_values(row: dict[str, Any]) -> tuple[float, float, float]:
    survival = _coordinate(row["survival"], low=0, high=1)
    lower = _coordinate(row["lower"], low=0, high=1)
    upper = _coordinate(row["upper"], low=0, high=1)
    return survival, lower, upper


def _at_risk(rows: list[dict[str, Any]], time: float) -> str:
    """Return the number at risk at a time; "" after the curve. The last shown number bounds a hidden number."""
    index = bisect.bisect_left(rows, time, key=lambda row: row["time"])
    if index == len(rows):
        return ""

    count = rows[index]["at_risk"]
    if count is None:
        return ""
    if count != "hidden":
        return format_cell(count)

    for row in reversed(rows[:index]):
        if isinstance(row["at_risk"], int):
            return f"≤{row['at_risk']}"
    return "hidden"


def build_forest(rows: list[dict[str, Any]], measure: str, *, is_ratio: bool) -> Forest | None:
    """Return the plot of a regression's terms, without the intercept; None without an estimate, or with too many.

    Raises LookupError, TypeError or ValueError if the rows are not from a regression table.
    """
    if rows[0]["term"] == "intercept":
        rows = rows[1:]
    terms = [_build_term(row, is_ratio=is_ratio) for row in rows]
    bounds = [bound for term in terms for bound in (term.lower, term.upper) if bound is not None]
    if not bounds or len(terms) > MAX_TERMS:
        return None

    low = min(0, *bounds)
    high = max(0, *bounds)
    if is_ratio:  # one very wide interval must not flatten the others
        low = max(low, -_MAX_LOG_RATIO)
        high = min(high, _MAX_LOG_RATIO)

    margin = 0.06 * (high - low)
    if margin == 0:
        margin = 1
    low -= margin
    high += margin

    ticks = _ratio_ticks(low, high) if is_ratio else _ticks(low, high, max_intervals=5)
    return Forest(measure=measure, is_log=is_ratio, low=low, high=high, ticks=ticks, terms=terms)


def _build_term(row: dict[str, Any], *, is_ratio: bool) -> Term:
    name = format_cell(row["term"])
    if lacks_estimate(row):
        return Term(name=name, estimate=None, lower=None, upper=None, text=NO_ESTIMATE, p="")

    estimate = _coordinate(row["estimate"])
    lower = _coordinate(row["lower"])
    upper = _coordinate(row["upper"])
    if not lower <= estimate <= upper:
        raise ValueError("the estimate is outside its interval")

    estimate_text, interval_text = format_estimate(estimate, lower, upper, is_ratio=is_ratio)
    return Term(
        name=name,
        estimate=estimate,
        lower=lower,
        upper=upper,
        text=f"{estimate_text} ({interval_text})",
        p=format_p(row["p"]),
        rows=format_cell(row["rows"]) if "rows" in row else "",
        is_overall=row.get("is_overall", False),
    )


def lacks_estimate(row: dict[str, Any]) -> bool:
    """Return whether a row is that of a term, a subgroup or a site whose estimate is withheld."""
    return row["estimate"] is None


def _ratio_ticks(low: float, high: float) -> list[Tick]:
    """Return ticks at round ratios. The bounds and the ticks' positions are logarithms."""
    span = high - low
    if span < math.log(4):
        linear_ticks = _ticks(math.exp(low), math.exp(high), max_intervals=6.5)
        return [(math.log(ratio), label) for ratio, label in linear_ticks]

    factors = (1, 2, 5) if span < math.log(80) else (1,)
    power_step = 2 if span > math.log(1e4) else 1
    ticks = []
    for power in range(-4, 5, power_step):
        for factor in factors:
            ratio = factor * 10.0**power
            position = math.log(ratio)
            if low <= position <= high:
                ticks.append((position, f"{ratio:g}"))
    return ticks


def _ticks(low: float, high: float, max_intervals: float) -> list[Tick]:
    step = _round_step((high - low) / max_intervals)
    first = math.ceil(low / step)
    last = int(high // step)
    positions = [index * step for index in range(first, last + 1)]
    return [(position, f"{position:.10g}") for position in positions]


def _round_step(minimum: float) -> float:
    """Round ``minimum`` up to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(minimum))
    candidates = [factor * power for factor in (1, 2, 5, 10)]
    threshold = minimum * (1 - _ROUNDING_TOLERANCE)
    return next(step for step in candidates if step >= threshold)


def _coordinate(cell: Any, low: float = -_MAX_COORDINATE, high: float = _MAX_COORDINATE) -> float:
    """Return a cell as a float. Raises TypeError if the cell is no number, and ValueError if it is out of range."""
    if not low <= cell <= high:
        raise ValueError("the value can't be plotted")
    return float(cell)
