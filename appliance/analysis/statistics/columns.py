"""A site's rows for ``statistics``: read, derived, selected and validated."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.analysis.interface import MISSING, DatedRows
from appliance.analysis.statistics.conditions import Condition, Range, is_local_time, to_number
from appliance.analysis.statistics.methods import Cox, Method, Poisson, Regression, Survival
from appliance.analysis.statistics.options import Options
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable

# Within these limits, weighted squares keep all their digits in a sum.
MIN_MAGNITUDE = 1e-20
MAX_MAGNITUDE = 1e20
_CORRECT_OR_EXCLUDE = "Correct this site's table, or exclude such rows with task.options.where"
_MAX_COUNT = 2**53

Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class Columns:
    """Some of this site's rows. A category holds indices into its levels; a missing value has the next index.

    Attributes:
        index: each row's position in the site's table.
        local_times: the columns of dates in their own time zones, with all rows of the site's table.
    """

    options: Options
    arrays: dict[str, NDArray[Any]]
    index: NDArray[np.int64]
    local_times: dict[str, NDArray[np.float64]]

    def __getitem__(self, column: str) -> NDArray[Any]:
        return self.arrays[column]

    def __len__(self) -> int:
        return len(self.index)

    def subset(self, mask: Mask) -> "Columns":
        if mask.all():
            return self

        arrays = {name: values[mask] for name, values in self.arrays.items()}
        return Columns(options=self.options, arrays=arrays, index=self.index[mask], local_times=self.local_times)

    def only(self, columns: Iterable[str]) -> "Columns":
        arrays = {name: self[name] for name in columns}
        return Columns(options=self.options, arrays=arrays, index=self.index, local_times=self.local_times)

    def has_values(self, columns: Iterable[str]) -> Mask:
        """Return a mask of the rows that have a value in each of the columns."""
        mask = np.ones(len(self), bool)
        for column in columns:
            if column in self.options.categories:
                missing_code = len(self.options.levels(column))
                has_value = self[column] < missing_code
            else:
                has_value = ~np.isnan(self[column])
            mask &= has_value
        return mask

    def disclosure_masks(self, number: str) -> list[Mask]:
        """Return masks of the rows whose values the sum of a numeric column would disclose, if they were few.

        The first mask has the rows with a value. For the column and for each of its sources, two subsets follow: the
        rows whose value is not 0, and the rows whose value is not 1. They matter because the members know the counts of
        zeros and of ones, and can subtract these rows from the sum.
        """
        present = self.has_values([number])
        masks = [present]
        for name in dict.fromkeys((number, *self.options.sources(number))):
            masks.append(present & (self[name] != 0))
            masks.append(present & (self[name] != 1))
        return masks

    def matches(self, where: Mapping[str, Condition]) -> Mask:
        """Return a mask of the rows that meet all conditions. A missing value meets no condition."""
        mask = np.ones(len(self), bool)
        for column, condition in where.items():
            values = self[column]
            if isinstance(condition, Range):
                low, high = condition.limits
                mask &= self._compared_with(column, condition.low) >= low
                mask &= self._compared_with(column, condition.high) <= high
            elif column in self.options.numbers:
                is_listed = np.zeros(len(self), bool)
                for value in condition:
                    is_listed |= self._compared_with(column, value) == to_number(value)
                mask &= is_listed
            else:
                is_admitted = [level in condition for level in self.options.levels(column)]
                is_admitted.append(False)  # for the code of a missing value
                mask &= np.array(is_admitted)[values]
        return mask

    def _compared_with(self, column: str, bound: object) -> NDArray[Any]:
        """Return a numeric column for a comparison with a bound: in local time if the bound is."""
        if column in self.local_times and is_local_time(bound):
            return self.local_times[column][self.index]
        return self[column]

    def select(self, where: dict[str, Condition]) -> "Columns":
        """Return the rows that meet all conditions. Categories keep only the admitted levels, with new codes."""
        selected = self.subset(self.matches(where))
        options = self.options.restricted(where)

        arrays = dict(selected.arrays)
        for column in where.keys() & options.categories.keys():
            is_admitted = [value in options.levels(column) for value in self.options.levels(column)]
            new_codes = np.cumsum(is_admitted) - 1
            arrays[column] = new_codes[arrays[column]]
        return Columns(options=options, arrays=arrays, index=selected.index, local_times=self.local_times)

    def groups(self, by: str | None) -> tuple[NDArray[np.int64], int]:
        """Return each row's group, and the number of groups. With ``by``, the last group holds the missing values."""
        if by is None:
            return np.zeros(len(self), np.int64), 1
        return self[by], len(self.options.levels(by)) + 1

    def count(self, by: str | None, mask: Mask | None = None) -> NDArray[np.int64]:
        """Count the rows in each group. With a mask, count only the mask's rows."""
        groups, group_count = self.groups(by)
        if mask is not None:
            groups = groups[mask]
        return np.bincount(groups, minlength=group_count)


def read_all_rows(rows: DatedRows, options: Options) -> Columns:
    """Return the declared and the derived columns of all rows, for an analysis or for training."""
    arrays: dict[str, NDArray[Any]] = {column: rows.numbers(column) for column in options.declared_numbers}
    for column, values in options.declared_categories.items():
        codes = rows.categories(column, values)
        arrays[column] = np.where(codes == MISSING, len(values), codes)

    compared = {column for column, bound in options.bounds() if is_local_time(bound)}
    local_times = {column: rows.local_times(column) for column in sorted(compared) if rows.holds_dates(column)}
    for name, derived in options.derived.items():
        arrays[name] = derived.compute(arrays, options.categories, local_times)

    row_count = max(len(array) for array in arrays.values())
    unselected = replace(options, where={})
    return Columns(options=unselected, arrays=arrays, index=np.arange(row_count), local_times=local_times)


def read_columns(rows: DatedRows, options: Options) -> Columns:
    """Return the rows that match the study's ``where``.

    Raises OperatorError for an invalid value, before the first sum, so that the site can still correct its table.
    """
    columns = read_all_rows(rows, options)

    # Validate before the conditions on derived columns, which would drop an undefined value unnoticed.
    on_declared, on_derived = _split_conditions(options.where, options)
    columns = columns.select(on_declared)
    _validate_derived(columns, options.where)
    columns = columns.select(on_derived)

    for analysis in options.analyses:
        _validate_analysis(columns, analysis)
    return columns


def _split_conditions(
    where: Mapping[str, Condition], options: Options
) -> tuple[dict[str, Condition], dict[str, Condition]]:
    """Return the conditions on declared columns, and the conditions on derived columns."""
    on_declared = {column: condition for column, condition in where.items() if column not in options.derived}
    on_derived = {column: condition for column, condition in where.items() if column in options.derived}
    return on_declared, on_derived


def _validate_analysis(columns: Columns, analysis: Method) -> None:
    options = columns.options
    on_declared, _ = _split_conditions(analysis.where, options)
    candidates = columns.subset(columns.matches(on_declared))
    _validate_derived(candidates, [*options.used_columns(analysis), *analysis.where, *analysis.require])

    selected = candidates.subset(candidates.matches(analysis.where))
    _validate_values(selected, analysis)


def _validate_derived(columns: Columns, names: Iterable[str]) -> None:
    for name in names:
        derived = columns.options.derived.get(name)
        if derived is None or not derived.transform:
            continue

        is_finite = np.isfinite(derived.number(columns.arrays))
        is_undefined = columns.has_values(derived.sources) & ~is_finite
        _reject_rows(columns, derived.of, is_undefined, f"{name} is {derived.describe()}, which is undefined there")


def _reject_rows(
    columns: Columns, column: str, is_invalid: Mask, problem: str, remedy: str = _CORRECT_OR_EXCLUDE
) -> None:
    """Raise OperatorError if any row is invalid. The message has the column's value in the first invalid row."""
    if not is_invalid.any():
        return

    invalid_values = columns[column][is_invalid]
    message = f"{column} is {invalid_values[0]:g} in a row ({len(invalid_values):,} in all), but {problem}. {remedy}"
    raise OperatorError(escape_unprintable(message))


def _validate_poisson_outcome(columns: Columns, analysis: Poisson) -> None:
    """No remedy excludes rows, because a selection by the outcome biases the estimates."""
    counts = np.nan_to_num(columns[analysis.outcome])
    _reject_rows(
        columns,
        analysis.outcome,
        (counts < 0) | (counts > _MAX_COUNT),
        problem=f"a Poisson outcome is a number from 0 to {_MAX_COUNT:.0e}",
        remedy="Correct this site's table, or use a linear regression",
    )

    # The estimates need only the right mean (Gourieroux, Monfort and Trognon 1984); the usual errors need counts.
    if not analysis.is_robust:
        _reject_rows(
            columns,
            analysis.outcome,
            counts != np.floor(counts),
            problem="the usual standard errors of a Poisson model need whole numbers",
            remedy="Set robust = true in this analysis, which allows fractions",
        )


def _validate_values(columns: Columns, analysis: Method) -> None:
    options = columns.options
    numbers = [column for column in options.used_columns(analysis) if column in options.numbers]
    for column in numbers:
        magnitudes = np.abs(np.nan_to_num(columns[column]))
        _reject_rows(columns, column, magnitudes > MAX_MAGNITUDE, f"the limit is {MAX_MAGNITUDE:g}")
        if magnitudes.max(initial=0) < MIN_MAGNITUDE:
            _reject_rows(columns, column, magnitudes > 0, f"its unit is too large: no value reaches {MIN_MAGNITUDE:g}")

    if isinstance(analysis, Survival | Cox):
        _reject_rows(columns, analysis.time, columns[analysis.time] < 0, "a time can't be negative")
    if isinstance(analysis, Regression) and analysis.weights:
        _reject_rows(columns, analysis.weights, columns[analysis.weights] <= 0, "a weight must be above 0")

    if isinstance(analysis, Poisson):
        _validate_poisson_outcome(columns, analysis)
        if analysis.exposure:
            _reject_rows(columns, analysis.exposure, columns[analysis.exposure] <= 0, "an exposure must be above 0")
