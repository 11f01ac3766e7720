"""The rows of a study. They are chosen so that no two tables differ by only a few rows."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import MISSING, Rows, Sums
from appliance.analysis.statistics.options import Cox, Options, Poisson, Range, Summary, Survival
from appliance.analysis.statistics.suppression import is_few
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable

MIN_MAGNITUDE, MAX_MAGNITUDE = 1e-20, 1e20
"""Within these limits, weighted squares keep all their digits in a sum."""
_MAX_COUNT = 2**53


@dataclass(frozen=True, slots=True)
class Columns:
    """Some of this site's rows. A category holds indices into its levels; a missing value has the next index."""

    options: Options
    arrays: dict[str, NDArray[Any]]

    def __getitem__(self, column: str) -> NDArray[Any]:
        return self.arrays[column]

    def __len__(self) -> int:
        return len(next(iter(self.arrays.values())))

    def subset(self, mask: NDArray[np.bool_]) -> "Columns":
        return self if mask.all() else Columns(self.options, {name: each[mask] for name, each in self.arrays.items()})

    def has_values(self, columns: Iterable[str]) -> NDArray[np.bool_]:
        mask = np.ones(len(self), bool)
        for column in columns:
            is_number = column not in self.options.categories
            mask &= ~np.isnan(self[column]) if is_number else self[column] < len(self.options.levels(column))
        return mask

    @property
    def is_complete(self) -> NDArray[np.bool_]:
        return self.has_values(self.options.model_columns)

    def groups(self, by: str | None) -> tuple[NDArray[np.int64], int]:
        """Return each row's group, and the number of groups. With ``by``, the last group is that of missing values."""
        return (np.zeros(len(self), np.int64), 1) if by is None else (self[by], len(self.options.levels(by)) + 1)

    def count(self, by: str | None, mask: NDArray[np.bool_] | None = None) -> NDArray[np.int64]:
        """Count the rows in each group."""
        groups, size = self.groups(by)
        return np.bincount(groups if mask is None else groups[mask], minlength=size)


@dataclass(frozen=True, slots=True)
class Cohort:
    """The rows of counts and summaries. Models use the complete ones among them. All numbers are totals.

    Attributes:
        selected: the number of rows that match ``where``.
        dropped: the number of those that every table leaves out, because they lack a value in ``required``.
        incomplete: the number of further rows that only models leave out.
        revealing: the outcomes whose count among the complete rows, with a summary, would give a small count.
    """

    columns: Columns
    selected: int
    dropped: int
    incomplete: int
    required: tuple[str, ...]
    revealing: frozenset[str] = frozenset()

    def only_complete(self) -> "Cohort":
        required = tuple(sorted({*self.required, *self.columns.options.model_columns}))
        return Cohort(
            self.columns.subset(self.columns.is_complete), self.selected, self.dropped + self.incomplete, 0, required
        )


def select_rows(rows: Rows, options: Options) -> Sums[Cohort]:
    """Apply ``where``. Drop the incomplete rows if they are few, and likewise those that lack a summary's group."""
    columns = _read_columns(rows, options)
    grouping = options.summary_groupings
    lacking = [(~columns.has_values([by])).sum() for by in grouping]
    (totals,) = yield [np.array([len(columns), columns.is_complete.sum(), *lacking])]
    selected, complete, *lacking = totals.tolist()
    size, required = selected, tuple(by for by, count in zip(grouping, lacking, strict=True) if is_few(count))
    if required:
        columns = columns.subset(columns.has_values(required))
        (totals,) = yield [np.array([len(columns), columns.is_complete.sum()])]
        size, complete = totals.tolist()
    cohort = Cohort(columns, selected, selected - size, size - complete, required)
    return cohort.only_complete() if is_few(cohort.incomplete) else cohort


def settle_cohort(cohort: Cohort) -> Sums[Cohort]:
    """Drop the incomplete rows if a summary's sum and a regression's sum would differ by a few of them."""
    if not cohort.incomplete:
        return cohort
    options = cohort.columns.options
    incomplete = cohort.columns.subset(~cohort.columns.is_complete)
    shared, outcomes = options.shared_sums, options.shared_outcomes
    if not shared and not outcomes:
        return cohort
    totals = yield [
        *(incomplete.count(by, incomplete.has_values([column])) for column, by in shared),
        *(incomplete.count(outcome) for outcome in outcomes),
    ]
    has_few = [any(map(is_few, counts.tolist())) for counts in totals]
    if any(has_few[: len(shared)]):
        return cohort.only_complete()
    revealing = (outcome for outcome, few in zip(outcomes, has_few[len(shared) :], strict=True) if few)
    return replace(cohort, revealing=frozenset(revealing))


def _read_columns(rows: Rows, options: Options) -> Columns:
    """Return the rows that match ``where``. A missing value matches no condition. Raises OperatorError."""
    arrays: dict[str, NDArray[Any]] = {column: rows.numbers(column) for column in options.numbers}
    for column, values in options.categories.items():
        levels = options.levels(column)
        indices = np.array([levels.index(value) if value in levels else len(levels) for value in values])
        codes = rows.categories(column, values)
        arrays[column] = np.where(codes == MISSING, len(levels), indices[codes])
    columns = Columns(options, arrays)
    mask = columns.has_values(options.where)
    for column, condition in options.where.items():
        if isinstance(condition, Range):
            mask &= arrays[column] >= (-np.inf if condition.low is None else float(condition.low))
            mask &= arrays[column] <= (np.inf if condition.high is None else float(condition.high))
        elif column in options.numbers:
            mask &= np.isin(arrays[column], np.array(condition, float))
    columns = columns.subset(mask)
    _validate_values(columns)
    return columns


def _validate_values(columns: Columns) -> None:
    """Raise OperatorError before the first sum, so that the site can still correct its table."""

    def require(column: str, is_invalid: NDArray[np.bool_], problem: str) -> None:
        if is_invalid.any():
            raise OperatorError(
                f"{escape_unprintable(column)} is {columns[column][is_invalid][0]:g} in a row ({is_invalid.sum():,} in "
                f"all), but {problem}. Correct this site's table, or exclude such rows with task.options.where"
            )

    options = columns.options
    has_summary = any(isinstance(each, Summary) for each in options.analyses)
    for column in options.numbers:
        if has_summary or column in options.model_columns:
            sizes = np.abs(np.nan_to_num(columns[column]))
            require(column, sizes > MAX_MAGNITUDE, f"the limit is {MAX_MAGNITUDE:g}")
            if sizes.max(initial=0) < MIN_MAGNITUDE:
                require(column, sizes > 0, f"its unit is too large: no value reaches {MIN_MAGNITUDE:g}")
    for analysis in options.analyses:
        if isinstance(analysis, Survival | Cox):
            require(analysis.time, columns[analysis.time] < 0, "a time can't be negative")
        elif isinstance(analysis, Poisson):
            counts = np.nan_to_num(columns[analysis.outcome])
            is_invalid = (counts < 0) | (counts > _MAX_COUNT) | (counts != np.floor(counts))
            require(analysis.outcome, is_invalid, f"a Poisson outcome is a whole number from 0 to {_MAX_COUNT:.0e}")
