"""A site's rows for ``statistics``: read, derived, selected and validated."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.analysis.interface import MISSING, Rows
from appliance.analysis.statistics.conditions import Condition, Range, to_number
from appliance.analysis.statistics.methods import Cox, Method, Poisson, Regression, Survival
from appliance.analysis.statistics.options import Options
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable

MIN_MAGNITUDE, MAX_MAGNITUDE = 1e-20, 1e20
"""Within these limits, weighted squares keep all their digits in a sum."""
_MAX_COUNT = 2**53

Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class Columns:
    """Some of this site's rows. A category holds indices into its levels; a missing value has the next index.

    Attributes:
        index: each row's position in the site's table.
    """

    options: Options
    arrays: dict[str, NDArray[Any]]
    index: NDArray[np.int64]

    def __getitem__(self, column: str) -> NDArray[Any]:
        return self.arrays[column]

    def __len__(self) -> int:
        return len(self.index)

    def subset(self, mask: Mask) -> "Columns":
        if mask.all():
            return self
        return Columns(self.options, {name: each[mask] for name, each in self.arrays.items()}, self.index[mask])

    def only(self, columns: Iterable[str]) -> "Columns":
        return Columns(self.options, {name: self[name] for name in columns}, self.index)

    def has_values(self, columns: Iterable[str]) -> Mask:
        mask = np.ones(len(self), bool)
        for column in columns:
            is_number = column not in self.options.categories
            mask &= ~np.isnan(self[column]) if is_number else self[column] < len(self.options.levels(column))
        return mask

    def telling_rows(self, number: str) -> list[Mask]:
        """Return the rows with a value, and among them those other than 0, and than 1, also in each source.

        If one of these has few rows, the number's sum tells their values.
        """
        present, names = self.has_values([number]), dict.fromkeys((number, *self.options.sources(number)))
        return [present, *(present & (self[name] != value) for name in names for value in (0, 1))]

    def matches(self, where: Mapping[str, Condition]) -> Mask:
        """Return the rows that meet all conditions. A missing value meets none."""
        mask = np.ones(len(self), bool)
        for column, condition in where.items():
            if isinstance(condition, Range):
                mask &= (condition.limits[0] <= self[column]) & (self[column] <= condition.limits[1])
            elif column in self.options.numbers:
                mask &= np.isin(self[column], [*map(to_number, condition)])
            else:
                mask &= np.array([*(value in condition for value in self.options.levels(column)), False])[self[column]]
        return mask

    def select(self, where: dict[str, Condition]) -> "Columns":
        """Return the rows that meet all conditions, with only the levels that those admit."""
        selected, options = self.subset(self.matches(where)), self.options.restricted(where)
        arrays = dict(selected.arrays)
        for column in where.keys() & options.categories.keys():
            is_admitted = [value in options.levels(column) for value in self.options.levels(column)]
            arrays[column] = (np.cumsum(is_admitted) - 1)[arrays[column]]
        return Columns(options, arrays, selected.index)

    def groups(self, by: str | None) -> tuple[NDArray[np.int64], int]:
        """Return each row's group, and the number of groups. With ``by``, the last group is that of missing values."""
        return (np.zeros(len(self), np.int64), 1) if by is None else (self[by], len(self.options.levels(by)) + 1)

    def count(self, by: str | None, mask: Mask | None = None) -> NDArray[np.int64]:
        """Count the rows in each group."""
        groups, size = self.groups(by)
        return np.bincount(groups if mask is None else groups[mask], minlength=size)


def read_columns(rows: Rows, options: Options) -> Columns:
    """Return the rows that match the study's ``where``.

    Raises OperatorError for an invalid value, before the first sum, so that the site can still correct its table.
    """
    arrays: dict[str, NDArray[Any]] = {column: rows.numbers(column) for column in options.declared_numbers}
    for column, values in options.declared_categories.items():
        codes = rows.categories(column, values)
        arrays[column] = np.where(codes == MISSING, len(values), codes)
    arrays |= {name: each.compute(arrays, options.categories) for name, each in options.derived.items()}
    columns = Columns(replace(options, where={}), arrays, np.arange(len(next(iter(arrays.values())))))
    # Before the conditions on derived columns, which would drop an undefined value unnoticed.
    columns = columns.select({column: each for column, each in options.where.items() if column not in options.derived})
    _validate_derived(columns, options.where)
    columns = columns.select({column: each for column, each in options.where.items() if column in options.derived})
    for analysis in options.analyses:
        own = columns.subset(
            columns.matches({x: each for x, each in analysis.where.items() if x not in options.derived})
        )
        _validate_derived(own, [*options.used_columns(analysis), *analysis.where, *analysis.require])
        _validate_values(own.subset(own.matches(analysis.where)), analysis)
    return columns


def _validate_derived(columns: Columns, names: Iterable[str]) -> None:
    for name in names:
        if (derived := columns.options.derived.get(name)) and derived.transform:
            is_undefined = columns.has_values(derived.sources) & ~np.isfinite(derived.number(columns.arrays))
            _require(columns, derived.of, is_undefined, f"{name} is {derived.describe()}, which is undefined there")


def _require(columns: Columns, column: str, is_invalid: Mask, problem: str) -> None:
    if is_invalid.any():
        raise OperatorError(
            escape_unprintable(
                f"{column} is {columns[column][is_invalid][0]:g} in a row ({is_invalid.sum():,} in all), but "
                f"{problem}. Correct this site's table, or exclude such rows with task.options.where"
            )
        )


def _validate_values(columns: Columns, analysis: Method) -> None:
    options = columns.options
    for column in (each for each in options.used_columns(analysis) if each in options.numbers):
        sizes = np.abs(np.nan_to_num(columns[column]))
        _require(columns, column, sizes > MAX_MAGNITUDE, f"the limit is {MAX_MAGNITUDE:g}")
        if sizes.max(initial=0) < MIN_MAGNITUDE:
            _require(columns, column, sizes > 0, f"its unit is too large: no value reaches {MIN_MAGNITUDE:g}")
    if isinstance(analysis, Survival | Cox):
        _require(columns, analysis.time, columns[analysis.time] < 0, "a time can't be negative")
    if isinstance(analysis, Regression) and analysis.weights:
        _require(columns, analysis.weights, columns[analysis.weights] <= 0, "a weight must be above 0")
    if isinstance(analysis, Poisson):
        counts = np.nan_to_num(columns[analysis.outcome])
        is_invalid = (counts < 0) | (counts > _MAX_COUNT) | (counts != np.floor(counts))
        _require(
            columns, analysis.outcome, is_invalid, f"a Poisson outcome is a whole number from 0 to {_MAX_COUNT:.0e}"
        )
        if analysis.exposure:
            _require(columns, analysis.exposure, columns[analysis.exposure] <= 0, "an exposure must be above 0")
