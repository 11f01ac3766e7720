"""Tells how the sites differ: which have values, which have dates, and which stand apart from the others.

Each site compares itself with the totals, by the rule of training. Only the number of sites that differ is summed.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import date, timedelta

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_comparison import MAX_Z_SCORE, ColumnComparison, compare_column, is_outlying
from appliance.analysis.interface import AnalysisError, SiteRows, Sums
from appliance.analysis.statistics.columns import MAX_MAGNITUDE, Columns
from appliance.analysis.statistics.conditions import Value, bounds_of
from appliance.analysis.statistics.differencing import RowSet, column_families
from appliance.analysis.statistics.methods import Count, Glm, Summary
from appliance.analysis.statistics.options import MIN_ROWS, Options
from appliance.analysis.statistics.suppression import is_few

CAUTION = "Repeating the study after correcting only a few rows would reveal those rows to the members."
_UNIT_RATIO, _TIME_RATIO = 4, 8
_YEARS, _MIN_DIGIT_DATE = (1800, 2200), 10**5


@dataclass(frozen=True, slots=True)
class Coverage:
    """The number of sites: in all, and by declared column, of those with values and of those with dates."""

    sites: int
    with_values: dict[str, int]
    with_dates: dict[str, int]

    def warnings(self, column: str) -> Iterator[str]:
        if (count := self.with_values[column]) < self.sites:
            yield f"{column} has values at only {count} of {self.sites} sites."
        if 0 < (dates := self.with_dates[column]) < count:
            yield f"{column} holds dates at {dates} of {count} sites, and numbers, read as days since 1970, at others."


def count_sites(rows: SiteRows, columns: Columns, options: Options) -> Sums[Coverage]:
    """Raises AnalysisError if the study compares a column of dates with a year, or one of numbers with a date."""
    names = [*options.declared_numbers, *options.declared_categories]
    has_dates = [name in options.numbers and rows.holds_dates(name) for name in names]
    sites, values, dates = yield [1, [columns.has_values([name]).any() for name in names], has_dates]
    coverage = Coverage(int(sites), *(dict(zip(names, each.tolist(), strict=True)) for each in (values, dates)))
    for column, bound in _bounds(options):
        if isinstance(bound, str):
            if not coverage.with_dates.get(column):
                raise AnalysisError(f"the study compares {column} with the date {bound}, but no site has dates in it")
        elif coverage.with_dates.get(column) and (_YEARS[0] <= bound <= _YEARS[1] or bound >= _MIN_DIGIT_DATE):
            raise AnalysisError(f'{column} holds dates; instead of {bound}, write a date such as "2021-01-01"')
    return coverage


def _bounds(options: Options) -> Iterator[tuple[str, Value]]:
    for where in (options.where, *(each.where for each in options.analyses)):
        yield from ((name, x) for name, each in where.items() if name in options.numbers for x in bounds_of(each))
    for derived in options.derived.values():
        yield from ((derived.of, cut) for cut in derived.cuts or () if not derived.is_computed)


def comparison_sets(options: Options, rows: Mapping[str, Columns]) -> dict[str, RowSet]:
    """Return the rows in which each number is compared: if possible, those of a table that sums it anyway."""
    sets: dict[str, RowSet] = {}
    tables = (each for each in options.analyses if not isinstance(each, Count))
    for analysis in sorted(tables, key=lambda each: (not isinstance(each, Glm), not isinstance(each, Summary))):
        for name in options.used_columns(analysis):
            # A derived number may have another unit although its sources don't, as a time between two dates.
            is_difference = name in options.numbers and len(options.sources(name)) > 1
            for column in [name] if is_difference else options.sources(name):
                if column in options.numbers and column not in sets:
                    own = rows[analysis.name]
                    sets[column] = RowSet(
                        own, column_families(own, [column]), analysis.name, (), (column,), dispensability=3
                    )
    return sets


def compare_sites(rows: SiteRows, sets: Mapping[str, RowSet]) -> Sums[dict[str, int]]:
    """Return the number of sites that stand apart in each column. Such a site warns its own operator of the means."""
    if not (sets := {name: each for name, each in sets.items() if not each.is_withheld}):
        return {}
    values = {name: each.columns[name][each.columns.has_values([name])] for name, each in sets.items()}
    counts = yield [np.sum(each.columns.telling_rows(name), axis=1) for name, each in sets.items()]
    sizes = {name: int(each[0]) for name, each in zip(sets, counts, strict=True) if not any(map(is_few, each))}
    if not (sizes := {name: size for name, size in sizes.items() if size}):
        return {}
    views = {name: _views(values[name]) for name in sizes}
    totals = yield [np.array([[each.sum(), np.square(each).sum()] for each in view]) for view in views.values()]
    options, flags = next(iter(sets.values())).columns.options, []
    times = [getattr(each, "time", None) for each in options.analyses]
    times += [options.sources(time)[0] for time in times if time and len(options.sources(time)) == 1]
    for (name, size), total in zip(sizes.items(), totals, strict=True):
        plain, logarithms = (_compare(own, size, sums) for own, sums in zip(views[name], total.tolist(), strict=True))
        is_rescaled = plain and logarithms and _is_rescaled(plain, logarithms, is_time=name in times)
        flags.append(bool(plain and (is_outlying(plain, logarithms) or is_rescaled)))
        if plain is not None and flags[-1]:
            here, others = (_format(each, is_date=rows.holds_dates(name)) for each in (plain.mean, plain.other_mean))
            rows.warn(
                f"{name} has a mean of {here} here and {others} at the other sites, perhaps by its unit, or by a code "
                f"such as 999 for a missing value. {CAUTION}"
            )
    (differing,) = yield [flags]
    return dict(zip(sizes, differing.tolist(), strict=True))


def _views(values: NDArray[np.float64]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    values = values.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE)  # only those that a table sums itself are validated
    return values, np.sign(values) * np.log1p(abs(values))


def _compare(own: NDArray[np.float64], size: int, sums: list[float]) -> ColumnComparison | None:
    if len(own) < MIN_ROWS:
        return None
    mean = sums[0] / size
    pooled = size, 0, mean, math.sqrt(max(sums[1] / size - mean * mean, 0))
    statistics = len(own), 0, float(own.mean()), float(own.std())
    return compare_column(statistics, pooled, is_included=True, is_binary=bool(np.isin(own, (0, 1)).all()))


def _is_rescaled(values: ColumnComparison, logarithms: ColumnComparison, *, is_time: bool) -> bool:
    """The rule of training misses times, which are too skewed, and a unit that several sites share."""
    low, high = sorted((values.mean, values.other_mean))
    is_separate = not values.is_binary and logarithms.distance > MAX_Z_SCORE * logarithms.std
    return (is_separate and 0 <= _UNIT_RATIO * low < high) or (is_time and _TIME_RATIO * low < high)


def _format(mean: float, *, is_date: bool) -> str:
    return str(date(1970, 1, 1) + timedelta(mean)) if is_date and abs(mean) < 5e5 else f"{mean:.5g}"
