"""A table for a study with differential privacy.

The guarantee needs each row to be read as a function of itself, the header, the study and node.toml. Whatever compares
rows may only warn, or reject the whole file.
"""

from collections.abc import Collection, Mapping
from pathlib import Path

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from appliance.common.data_problems import DataProblem
from appliance.common.small_counts import MAX_INVALID_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_types import as_text, is_blank, is_text
from appliance.tables.equal_rows import count_distinct
from appliance.tables.errors import InvalidValueError
from appliance.tables.file_formats import open_table
from appliance.tables.identifiers import declared_id
from appliance.tables.non_data_rows import find_data_rows, leave_out_headers, probe_columns
from appliance.tables.numeric_column import NumericColumn
from appliance.tables.person_rows import NO_PERSON, number_persons
from appliance.tables.private_column import PrivateColumn
from appliance.tables.table import Table
from appliance.tables.table_file import TableFile
from appliance.tables.total_rows import Mask
from appliance.tables.value_matching import normalize_value
from appliance.task_types.tabular_options import Options


class PrivateTable(Table):
    """A table in which no row affects how another is read."""

    def __init__(
        self,
        source: Path | TableFile,
        numeric_columns: Collection[str],
        text_columns: Collection[str],
        mapping: ColumnMapping | None,
        *,
        times: Collection[str],
        optional: str,
        options: Options,
        strict: bool,
        by_person: bool = False,
    ) -> None:
        """See ``Table``. With ``strict``, a single invalid row is an error. ``by_person`` counts invalid persons."""
        self._by_person = by_person
        self._options = options
        self._has_labels = True
        self._is_strict = strict
        self.dates: set[str] = set()  # only for warnings, because it depends on all rows
        self._required = {*numeric_columns, *text_columns, *times} - {optional}
        self._required -= options.optional_sources
        super().__init__(source, numeric_columns, text_columns, mapping, times=times, optional=optional)

    def _open(self) -> TableFile:
        site_names = [self.mapping.name_at_site(column) for column in self._required]
        expected = [name for name in site_names if name]
        return open_table(self._path, self.mapping, expected)

    def _select_rows(self, *, keep_empty: bool) -> None:
        probe = self.file.read(probe_columns(self.file))
        self.num_rows = len(probe[0])
        for reason, lines in self.file.invalid_lines.items():
            # Such lines have no readable person, so they may all be one person's.
            is_many = not self._by_person and _is_many(len(lines), total=self.num_rows)
            message = _with_count(f"{self._path}: line {lines[0]} {reason}", len(lines))
            self._report(message, is_error=self._is_strict or is_many)

        if self._optional or not self.num_rows:  # predictions stay at the site, so they can leave out totals
            super()._select_rows(keep_empty=keep_empty)
            return

        self.is_data = self._may_have_label()
        num_warnings = len(self.file.warnings)
        first = as_text(probe[0]) if is_text(probe[0].type) else None
        if first:
            leave_out_headers(self.file, first, self.is_data, limit=None)
        del self.file.warnings[num_warnings:]  # ``find_data_rows`` repeats these warnings
        is_summary = ~find_data_rows(self.file, probe, self.mapping, keep_empty=True)

        if not self.is_data.any():  # the columns need a row, which the dataset then leaves out for lack of a label
            self._has_labels = False
            self.is_data[:1] = True
        self.num_rows = int(self.is_data.sum())

        summary_rows = np.flatnonzero(is_summary & self.is_data)
        if len(summary_rows):
            del self.file.warnings[num_warnings:]  # these warnings say that the totals are left out
            location = self.file.location(int(summary_rows[0]))
            message = (
                f"{location} seems to be a total or a note, which a study with "
                "privacy.epsilon reads as data; remove all such rows"
            )
            # One row can change how many totals are found, so their number must not reject the file.
            self._report(message, is_error=self._is_strict)

    def _may_have_label(self) -> Mask:
        """Return a mask of the rows whose label is not blank; all rows if the column is absent or blank is a value."""
        label = self._options.label
        index = self._column_index(label)
        known_values = {normalize_value(name) for name in self._options.classes}
        known_values.update(self.mapping.value_map(label))
        blank_is_value = "" in known_values or "nan" in known_values
        if index is None or blank_is_value:
            return np.ones(self.num_rows, bool)

        column = self.file.read([index])[index]
        mask: Mask = ~is_blank(column).to_numpy()
        return mask

    def _plain_columns(self, numeric: Mapping[str, int]) -> set[int]:  # noqa: ARG002 - PrivateColumn parses all columns
        return set()

    def _convert(self, name: str, index: int, column: pa.ChunkedArray) -> NumericColumn:
        typed = np.zeros(len(self.is_data), bool)
        typed[self.file.typed_rows(index)] = True
        converted = PrivateColumn(
            name, column, self.mapping, default=self.file.default_decimal, typed=typed[self.is_data]
        )
        if name == self._optional:
            return converted

        for is_invalid, cell in converted.problems:
            if is_invalid.any():
                location = self.location(int(is_invalid.argmax()))
                site_name = escape_unprintable(self._unique_names[index])
                message = f"{location}: {site_name} {cell.problem}"
                self.report_invalid(is_invalid, message, needs_format=cell.needs_format)
        return converted

    def numbers(self, name: str) -> NDArray[np.float64]:
        """Return one of the ``text_columns`` as unrounded numbers, with NaN for missing values."""
        index = self._column_index(name)
        if index is None:
            return np.full(self.num_rows, np.nan)

        column = self._scan(name, index, self._columns[index])
        if column.is_days:
            self.dates.add(name)
        self._column_warnings[index] = column.warnings
        return self._in_study_unit(name, column, column.to_numpy(pa.float64()))

    def report_invalid(
        self,
        rows: Mask,
        message: str,
        problem: DataProblem = "unreadable-values",  # noqa: ARG002 - other sites must not learn it
        *,
        needs_format: bool = False,
    ) -> None:
        """Warn of a few invalid rows, or raise OperatorError; see ``MAX_INVALID_ROWS``."""
        if not self._has_labels:
            return
        all_rows = np.ones(self.num_rows, np.bool_)
        is_many = _is_many(self._count_units(rows), total=self._count_units(all_rows))
        message = _with_count(message, int(rows.sum()))
        self._report(message, is_error=self._is_strict or is_many, needs_format=needs_format)

    def _count_units(self, rows: Mask) -> int:
        """Return the number of privacy units that have some rows."""
        if not self._by_person:
            return int(rows.sum())
        persons = number_persons([self], declared_id(self))[rows]
        return count_distinct(persons[persons != NO_PERSON])

    def _report(self, message: str, *, is_error: bool, needs_format: bool = False) -> None:
        if is_error:
            raise InvalidValueError(message, needs_format=needs_format)
        if message not in self.file.warnings:
            self.file.warnings.append(message)


def _is_many(invalid: int, *, total: int) -> bool:
    return invalid > min(MAX_INVALID_ROWS, total / 2)


def _with_count(message: str, rows: int) -> str:
    return f"{message} ({rows} invalid rows)" if rows > 1 else message
