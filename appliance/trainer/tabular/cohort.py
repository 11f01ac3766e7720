"""Evaluates a training study's ``where`` and ``derived`` on a table, with the reader and the code of an analysis.

Unlike in an analysis, an unlisted or undefined value is no error. Other sites would notice the error, and a study could
aim it at one patient.
"""

import contextlib
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import MISSING, Category
from appliance.analysis.statistics.columns import Columns, read_all_rows
from appliance.analysis.statistics.conditions import Range, format_value, to_number
from appliance.analysis.statistics.option_parsing import parse_columns
from appliance.analysis.statistics.site_differences import looks_like_date
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.column_mapping import truncate_value, value_mapping_hint
from appliance.tables.errors import InvalidValueError
from appliance.tables.identifiers import count_values
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys
from appliance.task_types.cohort_options import CohortOptions, source_columns, with_numbers
from appliance.task_types.tabular_options import MAX_TARGET, Options
from appliance.trainer.tabular.analysis_rows import ExactView
from appliance.trainer.tabular.cohort_values import RareSelection, find_rare_selection
from appliance.trainer.tabular.private_table import PrivateTable

_MAX_MISSING_SHARE = 0.25


class _SourceRows:
    """A table as ``DatedRows``. A column in ``dispensable`` counts as missing if it has anything but numbers."""

    def __init__(self, table: ExactView | PrivateTable, dispensable: Collection[str]) -> None:
        self._table = table
        self._dispensable = dispensable
        self._numbers: dict[str, NDArray[np.float64]] = {}

    def holds_numbers(self, column: str) -> bool:
        if not self._table.has_column(column):
            return False
        with contextlib.suppress(InvalidValueError):
            self._numbers[column] = self._table.numbers(column)
        return column in self._numbers

    def numbers(self, column: str) -> NDArray[np.float64]:
        may_be_missing = column in self._dispensable or not self._table.has_column(column)
        if may_be_missing and not self.holds_numbers(column):
            return np.full(self._table.num_rows, np.nan)
        if column not in self._numbers:
            self._numbers[column] = self._table.numbers(column)
        return self._numbers[column]

    def holds_dates(self, column: str) -> bool:
        # In a private table, no row may decide how the others are read.
        return isinstance(self._table, PrivateTable) or column in self._table.dates

    def local_times(self, column: str) -> NDArray[np.float64]:
        return self._table.to_local_time(column, self.numbers(column))

    def categories(self, column: str, values: Sequence[Category]) -> NDArray[np.int64]:
        listed = [str(value) for value in values]
        codes = {value: code for code, value in enumerate(listed_keys(listed))}
        found, indices = self._table.categorical_column(column, listed)
        found_codes = np.array([codes.get(value, MISSING) for value in found], np.int64)
        return found_codes[indices]


def match_conditions(table: Table, where: Mapping[str, Any]) -> NDArray[np.bool_]:
    """Return a mask of the rows that meet conditions on a table's own columns. Raises OperatorError."""
    if not where:
        return np.ones(table.num_rows, np.bool_)

    categories = {name: values for name, values in where.items() if isinstance(values, list)}
    numbers = [name for name in where if name not in categories]
    cohort = parse_columns(numbers, categories, where, derived={})
    rows = _SourceRows(ExactView(table, where, optional=()), dispensable=())
    return read_all_rows(rows, cohort).matches(cohort.where)


def apply_cohort(table: Table, options: Options, *, needs_label: bool) -> None:
    """Add the derived columns to a table, and set its ``in_cohort``. Raises OperatorError."""
    cohort = options.cohort
    if not cohort.where and not cohort.derived:
        return

    dispensable = set() if needs_label else _label_only_columns(options)
    source: ExactView | PrivateTable
    if isinstance(table, PrivateTable):
        source = table
    else:
        source = ExactView(table, [*cohort.declared_numbers, *cohort.declared_categories], optional=dispensable)
    rows = _SourceRows(source, dispensable)

    numeric_lists = [column for column in _possible_numbers(options) if rows.holds_numbers(column)]
    cohort = with_numbers(cohort, numeric_lists)
    columns = read_all_rows(rows, cohort)
    for problem in _bound_problems(source, columns, cohort):
        if isinstance(source, ExactView):
            raise OperatorError(problem)
        table.file.warnings.append(problem)  # with differential privacy, one row must not decide whether a site fails

    for name, condition in cohort.where.items():
        matches = columns.matches({name: condition})
        outcomes = dispensable.intersection(cohort.sources(name))
        for column in outcomes:  # new rows have no outcome yet, so they can't fail a condition on it
            matches |= _lacks_value(source, columns, column)
        table.in_cohort &= matches
        if isinstance(condition, Range) and not outcomes:
            table.file.warnings += _missing_warnings(columns, name)

    known_warnings = table.warnings
    table.file.warnings += [text for text in source.warnings if text not in known_warnings]
    rare_selections = _find_rare_selections(source, columns, cohort) if needs_label else {}
    table.file.warnings += rare_selections.values()
    for column in cohort.declared_categories:
        is_reported = column in rare_selections
        table.file.warnings += _value_warnings(source, column, cohort, table.in_cohort, reports_unseen=not is_reported)
    for name in cohort.derived:
        _add_column(table, name, columns, has_condition=name in cohort.where)


def _find_rare_selections(source: Table, columns: Columns, cohort: CohortOptions) -> dict[str, RareSelection]:
    """Return a warning for each of the table's columns in which ``where`` lists a value that few rows have."""
    warnings = {}
    for name, condition in cohort.where.items():
        if isinstance(condition, Range) or name in cohort.derived:
            continue

        selected = {format_value(value): int(columns.matches({name: [value]}).sum()) for value in condition}
        values, indices = source.categorical_column(name, list(selected))
        left_out = count_values(values, indices[~columns.matches({name: condition})])
        if warning := find_rare_selection(name, selected, left_out):
            warnings[name] = warning
    return warnings


def _lacks_value(source: Table, columns: Columns, column: str) -> NDArray[np.bool_]:
    """Return a mask of the missing values. Unlike in ``columns``, an unlisted value of a category is not missing."""
    if column in columns.options.numbers:
        return ~columns.has_values([column])

    listed = [format_value(value) for value in columns.options.categories[column]]
    values, indices = source.categorical_column(column, listed)
    return np.array([is_missing(value) for value in values], np.bool_)[indices]


def _missing_warnings(columns: Columns, name: str) -> Iterator[str]:
    """Warn if many rows fail a condition for lack of a value. The comparison of shares sees only the cohort."""
    missing = np.count_nonzero(~columns.has_values([name]))
    if missing > _MAX_MISSING_SHARE * len(columns):
        yield f"{escape_unprintable(name)} is missing in {missing} of {len(columns)} rows, which are not in the cohort"


def _label_only_columns(options: Options) -> set[str]:
    """Return the columns of a table that the label needs, and no feature does."""
    cohort = options.cohort
    features = [*options.numbers, *options.categories]
    return set(cohort.sources(options.label)) - source_columns(cohort, features)


def _possible_numbers(options: Options) -> list[str]:
    """Return the columns for which ``where`` lists only numbers or dates, and which no other key makes categories."""
    cohort = options.cohort
    categories = {*options.categories, *source_columns(cohort, cohort.derived)}
    if options.classes:
        categories.add(options.label)

    columns = []
    for column, values in cohort.declared_categories.items():
        has_text = any(math.isnan(to_number(value)) for value in values)
        if column not in categories and not has_text:
            columns.append(column)
    return columns


def _bound_problems(source: ExactView | PrivateTable, columns: Columns, cohort: CohortOptions) -> Iterator[str]:
    """Yield a message if the study compares dates with a year, or numbers with a date."""
    for column, bound in cohort.bounds():
        subject = f"{source.file.path}: {escape_unprintable(column)}"
        if column in source.dates:
            if not isinstance(bound, str) and looks_like_date(bound):
                yield f'{subject} holds dates; instead of {bound}, write a date such as "2021-01-01"'
        elif isinstance(bound, str) and columns.has_values([column]).any():
            yield (
                f"{subject} holds numbers, but the study compares it with a date. If they are dates, set date_format "
                "in node.toml, under this data"
            )


def _value_warnings(
    source: Table, column: str, cohort: CohortOptions, in_cohort: NDArray[np.bool_], *, reports_unseen: bool
) -> list[str]:
    """Return warnings if this site seems to have other values in a category than ``where`` and ``merge`` list."""
    name = escape_unprintable(column)
    listed = [format_value(value) for value in cohort.categories[column]]
    keys = set(listed_keys(listed))
    warnings = [f"{name} {text}" for text in source.merged_spellings(column, listed)]

    values, indices = source.categorical_column(column, listed)
    is_unlisted = np.array([value not in keys and not is_missing(value) for value in values])[indices]
    is_unmerged = is_unlisted & in_cohort
    unseen = keys - set(values)
    if is_unmerged.any():
        example = values[indices[is_unmerged.argmax()]]
        finding = f"{is_unmerged.sum()} values that no group lists, and that count as missing"
    elif reports_unseen and unseen and is_unlisted.any():
        example = values[indices[is_unlisted.argmax()]]
        finding = f"no value {truncate_value(min(unseen))}, which the study lists"
    else:
        return warnings

    return [*warnings, f"{name} has {finding}. {value_mapping_hint(column, example, listed, values)}"]


def _add_column(table: Table, name: str, columns: Columns, *, has_condition: bool) -> None:
    definition = columns.options.derived[name]
    values = columns[name]

    if not definition.merge:
        is_undefined = columns.has_values(definition.sources) & ~np.isfinite(definition.number(columns.arrays))
        missing = len(definition.values) if definition.values else np.nan
        values = np.where(is_undefined, missing, values)
        if count := np.count_nonzero(is_undefined & table.in_cohort):
            text = f"{name} is {definition.describe()}, which is undefined in {count} rows, and counts as missing there"
            table.file.warnings.append(escape_unprintable(text))
        if has_condition:
            table.in_cohort &= ~is_undefined

    if definition.values:
        names = [format_value(value) for value in definition.values]
        table.derived_categories[name] = ([*listed_keys(names), ""], values)
    else:
        # Clipped, because an error for a large value would let a study search for a site's maximum.
        table.derived_numbers[name] = values.clip(-MAX_TARGET, MAX_TARGET).astype(np.float32)
