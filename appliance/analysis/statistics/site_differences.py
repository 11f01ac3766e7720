"""Tells how the sites differ: which have values, which have dates, and which stand apart from the others.

Each site compares itself with the totals, by the rule that training studies use (``column_comparison``). Only the
number of sites that differ is summed.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import date, timedelta

import numpy as np
from numpy.typing import ArrayLike, NDArray

from appliance.aggregation.column_comparison import MAX_Z_SCORE, ColumnComparison, compare_column, is_outlying
from appliance.analysis.interface import MISSING, AnalysisError, SiteRows, Sums
from appliance.analysis.statistics.columns import MAX_MAGNITUDE, Columns
from appliance.analysis.statistics.differencing import SITE_COMPARISON, RowSet, column_families
from appliance.analysis.statistics.methods import Count, Cox, Glm, Summary, Survival
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.suppression import is_few
from appliance.common.small_counts import MIN_ROWS

CAUTION = "Repeating the study after correcting only a few rows would reveal those rows to the members."
_UNIT_RATIO = 4
_TIME_RATIO = 8
_MIN_YEAR = 1800
_MAX_YEAR = 2200
_MIN_DIGIT_DATE = 10**5
"""A number of this size looks like a date without hyphens, such as 20210101."""
_MAX_FORMATTED_DAYS = 5e5


@dataclass(frozen=True, slots=True)
class Coverage:
    """How many sites have data in each declared column.

    Attributes:
        sites: the number of all sites.
        with_values: for each column, the number of sites that have a value in the column.
        with_dates: for each column, the number of sites at which the column holds dates.
        with_rare_selection: for each column in ``where_only``, the number of sites with few rows of a selected value.
    """

    sites: int
    with_values: dict[str, int]
    with_dates: dict[str, int]
    with_rare_selection: dict[str, int]

    def warnings(self, column: str) -> Iterator[str]:
        count = self.with_values[column]
        if count < self.sites:
            yield f"{column} has values at only {count} of {self.sites} sites."

        if rare := self.with_rare_selection.get(column):
            yield (
                f"A selected value of {column} has fewer than {MIN_ROWS} rows at {rare} of {self.sites} sites. If a "
                "site has another code for it, those rows are left out."
            )

        dates = self.with_dates[column]
        if 0 < dates < count:
            yield f"{column} holds dates at {dates} of {count} sites, and numbers, read as days since 1970, at others."


def count_sites(rows: SiteRows, columns: Columns, options: Options) -> Sums[Coverage]:
    """Count the sites that have values, and the sites that have dates, in each declared column.

    Raises AnalysisError if the study compares a column of dates with a year, or a column of numbers with a date.
    """
    names = [*options.declared_numbers, *options.declared_categories]
    has_dates = [name in options.numbers and rows.holds_dates(name) for name in names]
    has_values = [columns.has_values([name]).any() for name in names]
    flags: list[ArrayLike] = [has_values, has_dates]
    if options.where_only:  # other studies lack this sum, and their stored totals must recompute
        flags.append([_has_rare_selection(rows, name, options) for name in options.where_only])

    sites, value_totals, date_totals, *rare_totals = yield [1, *flags]
    with_rare_selection = {}
    if options.where_only:
        with_rare_selection = dict(zip(options.where_only, rare_totals[0].tolist(), strict=True))
    with_values = dict(zip(names, value_totals.tolist(), strict=True))
    with_dates = dict(zip(names, date_totals.tolist(), strict=True))

    for column, bound in options.bounds():
        holds_dates = bool(with_dates.get(column))
        if isinstance(bound, str):
            if not holds_dates:
                raise AnalysisError(f"the study compares {column} with the date {bound}, but no site has dates in it")
        elif holds_dates and looks_like_date(bound):
            raise AnalysisError(f'{column} holds dates; instead of {bound}, write a date such as "2021-01-01"')

    return Coverage(
        sites=int(sites), with_values=with_values, with_dates=with_dates, with_rare_selection=with_rare_selection
    )


def _has_rare_selection(rows: SiteRows, column: str, options: Options) -> bool:
    values = options.categories[column]
    codes = rows.categories(column, values)
    counts = np.bincount(codes[codes != MISSING], minlength=len(values))
    return bool(counts.min() < MIN_ROWS)


def looks_like_date(bound: float) -> bool:
    """Return whether a number is more likely a year, or a date without hyphens, than a number of days since 1970."""
    return _MIN_YEAR <= bound <= _MAX_YEAR or bound >= _MIN_DIGIT_DATE


def comparison_sets(options: Options, rows: Mapping[str, Columns]) -> dict[str, RowSet]:
    """Return the rows in which each number is compared: if possible, the rows of a table that sums it anyway."""
    glms = [analysis for analysis in options.analyses if isinstance(analysis, Glm)]
    summaries = [analysis for analysis in options.analyses if isinstance(analysis, Summary)]
    others = [analysis for analysis in options.analyses if not isinstance(analysis, Glm | Summary | Count)]

    sets: dict[str, RowSet] = {}
    for analysis in [*glms, *summaries, *others]:
        analysis_rows = rows[analysis.name]
        for column in _compared_columns(options.used_columns(analysis), options):
            if column not in sets:
                sets[column] = RowSet(
                    columns=analysis_rows,
                    families=column_families(analysis_rows, [column]),
                    scope=analysis.name,
                    levels=(),
                    present=(column,),
                    dispensability=SITE_COMPARISON,
                )
    return sets


def _compared_columns(used: list[str], options: Options) -> list[str]:
    """Return the numeric sources of the used columns. A difference of two columns stands in for its sources."""
    compared = []
    for name in used:
        sources = options.sources(name)
        # A difference, such as the time between two dates, can stand apart at a site although its sources don't.
        is_difference = name in options.numbers and len(sources) > 1
        if is_difference:
            compared.append(name)
        else:
            compared += [source for source in sources if source in options.numbers]
    return compared


def compare_sites(rows: SiteRows, sets: Mapping[str, RowSet]) -> Sums[dict[str, int]]:
    """Return the number of sites that stand apart in each column. Each of them tells its own operator the means."""
    compared = {name: row_set.columns for name, row_set in sets.items() if not row_set.is_withheld}
    if not compared:
        return {}
    sizes = yield from _count_summable(compared)
    if not sizes:
        return {}

    samples = {name: _values_and_logarithms(compared[name], name) for name in sizes}
    totals = yield [np.array([_power_sums(values), _power_sums(logarithms)]) for values, logarithms in samples.values()]

    flags = []
    for name, total in zip(sizes, totals, strict=True):
        values, logarithms = samples[name]
        value_sums, logarithm_sums = total.tolist()
        plain = _compare(values, sizes[name], value_sums)
        logarithmic = _compare(logarithms, sizes[name], logarithm_sums)

        is_time = name in _time_columns(compared[name].options)
        if plain is not None and _stands_apart(plain, logarithmic, is_time=is_time):
            flags.append(True)
            _warn_operator(rows, name, plain)
        else:
            flags.append(False)

    (differing,) = yield [flags]
    return dict(zip(sizes, differing.tolist(), strict=True))


def _count_summable(compared: Mapping[str, Columns]) -> Sums[dict[str, int]]:
    """Return each column's total number of values. Omit a column that is empty, or whose sum would disclose rows."""
    totals = yield [np.sum(columns.disclosure_masks(name), axis=1) for name, columns in compared.items()]

    sizes = {}
    for name, counts in zip(compared, totals, strict=True):
        value_count = int(counts[0])
        would_disclose = any(is_few(count) for count in counts)
        if value_count and not would_disclose:
            sizes[name] = value_count
    return sizes


def _values_and_logarithms(columns: Columns, name: str) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return a column's present values, and their signed logarithms."""
    values = columns[name][columns.has_values([name])]
    values = values.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE)  # only the columns that a table sums itself are validated
    logarithms = np.sign(values) * np.log1p(abs(values))
    return values, logarithms


def _power_sums(values: NDArray[np.float64]) -> list[float]:
    """Return the sum and the sum of squares."""
    return [values.sum(), np.square(values).sum()]


def _time_columns(options: Options) -> set[str]:
    """Return the columns of survival times, and the source of each time that is derived from a single column."""
    times = set()
    for analysis in options.analyses:
        if isinstance(analysis, Survival | Cox):
            times.add(analysis.time)
            sources = options.sources(analysis.time)
            if len(sources) == 1:
                times.update(sources)
    return times


def _compare(own: NDArray[np.float64], size: int, sums: list[float]) -> ColumnComparison | None:
    """Compare this site's values with the ``_power_sums`` of all ``size`` values; None if either side has too few."""
    if len(own) < MIN_ROWS:
        return None

    total, sum_of_squares = sums
    mean = total / size
    variance = max(sum_of_squares / size - mean * mean, 0)

    # compare_column reads the count, the mean and the standard deviation, and ignores the second field.
    pooled = size, 0, mean, math.sqrt(variance)
    statistics = len(own), 0, float(own.mean()), float(own.std())
    is_binary = bool(np.isin(own, (0, 1)).all())
    return compare_column(statistics, pooled, is_included=True, is_binary=is_binary)


def _stands_apart(values: ColumnComparison, logarithms: ColumnComparison | None, *, is_time: bool) -> bool:
    if is_outlying(values, logarithms):
        return True
    return logarithms is not None and _is_rescaled(values, logarithms, is_time=is_time)


def _is_rescaled(values: ColumnComparison, logarithms: ColumnComparison, *, is_time: bool) -> bool:
    """Return whether this site's mean and the other sites' mean differ by a factor that suggests another unit.

    ``is_outlying`` misses times, which are too skewed, and a unit that several sites share.
    """
    low, high = sorted((values.mean, values.other_mean))
    if is_time and _TIME_RATIO * low < high:
        return True
    if values.is_binary:
        return False

    is_separate = logarithms.distance > MAX_Z_SCORE * logarithms.std
    return is_separate and 0 <= _UNIT_RATIO * low < high


def _warn_operator(rows: SiteRows, name: str, comparison: ColumnComparison) -> None:
    is_date = rows.holds_dates(name)
    own_mean = _format(comparison.mean, is_date=is_date)
    other_mean = _format(comparison.other_mean, is_date=is_date)
    rows.warn(
        f"{name} has a mean of {own_mean} here and {other_mean} at the other sites, perhaps by its unit, or by a code "
        f"such as 999 for a missing value. {CAUTION}"
    )


def _format(mean: float, *, is_date: bool) -> str:
    if is_date and abs(mean) < _MAX_FORMATTED_DAYS:
        return str(date(1970, 1, 1) + timedelta(days=mean))
    return f"{mean:.5g}"
