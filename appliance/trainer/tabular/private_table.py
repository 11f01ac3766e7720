"""A table for a study with differential privacy.

The guarantee needs each row to be read as a function of itself, the header, the study and node.toml. Whatever compares
rows may only warn, or reject the whole file.
"""

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from appliance.common.data_problems import DataProblem
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.tabular_options import Options
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_types import as_text, is_blank, is_text
from appliance.tables.errors import InvalidValueError
from appliance.tables.file_formats import open_table
from appliance.tables.non_data_rows import find_data_rows, leave_out_headers, probe_columns
from appliance.tables.numeric_column import NumericColumn
from appliance.tables.private_column import PrivateColumn
from appliance.tables.table import Table
from appliance.tables.table_file import TableFile
from appliance.tables.text_encoding import encoding_error, is_ambiguous_in_cp1252
from appliance.tables.total_rows import Mask
from appliance.tables.value_matching import normalize_value

MAX_INVALID_ROWS = 10
"""The rows with one problem that training tolerates. Other sites notice a rejected file, so one row more in a valid
file must not cause that. More rows suggest a wrong setting, on which the site must not spend its budget."""


class PrivateTable(Table):
    """A table in which no row affects how another is read."""

    def __init__(
        self,
        path: Path,
        numeric_columns: Collection[str],
        text_columns: Collection[str],
        mapping: ColumnMapping | None,
        *,
        times: Collection[str],
        optional: str,
        options: Options,
        strict: bool,
    ) -> None:
        """See ``Table``. With ``strict``, a single invalid row is an error."""
        self._options, self._is_strict = options, strict
        self._required = {*numeric_columns, *text_columns, *times} - {optional, *(options.optional or ())}
        super().__init__(path, numeric_columns, text_columns, mapping, times=times, optional=optional)

    def _open(self) -> TableFile:
        return open_table(self._path, self.mapping, [*filter(None, map(self.mapping.site_name, self._required))])

    def _select_rows(self, *, keep_empty: bool) -> None:
        probe = self.file.read(probe_columns(self.file))
        self.num_rows = len(probe[0])
        for reason, lines in self.file.invalid_lines.items():
            self.report_invalid(len(lines), f"{self._path}: line {lines[0]} {reason}")
        if self._optional or not self.num_rows:  # predictions stay at the site, so they can leave out totals
            super()._select_rows(keep_empty=keep_empty)
            return
        self.is_data, earlier = self._may_have_label(), len(self.file.warnings)
        if is_text(probe[0].type) and (first := as_text(probe[0])):
            leave_out_headers(self.file, first, self.is_data, limit=None)
        del self.file.warnings[earlier:]  # the next call repeats them
        is_summary = ~find_data_rows(self.file, probe, self.mapping, keep_empty=True)
        self.num_rows = int(self.is_data.sum())
        if not self.num_rows:
            raise OperatorError(f"{self._path}: no row has a value of {escape_unprintable(self._options.label)}")
        if len(rows := np.flatnonzero(is_summary & self.is_data)):
            del self.file.warnings[earlier:]  # they say that the totals are left out
            # One row can change how many totals are found, so their number must not reject the file.
            message = (
                f"{self.file.location(int(rows[0]))} seems to be a total or a note, which a study with "
                "privacy.epsilon reads as data; remove all such rows"
            )
            self._report(message, is_error=self._is_strict)

    def _may_have_label(self) -> Mask:
        label = self._options.label
        index = self._column_index(label)
        if index is None or {"", "nan"} & {
            *self.mapping.value_map(label),
            *map(normalize_value, self._options.classes),
        }:
            return np.ones(self.num_rows, bool)
        mask: Mask = ~is_blank(self.file.read([index])[index]).to_numpy()
        return mask

    def _plain_columns(self, numeric: Mapping[str, int]) -> set[int]:  # noqa: ARG002
        return set()

    def _convert(self, name: str, index: int, column: pa.ChunkedArray) -> NumericColumn:
        typed = np.zeros(len(self.is_data), bool)
        typed[self.file.typed_rows(index)] = True
        result = PrivateColumn(name, column, self.mapping, self.file.default_decimal, typed[self.is_data])
        for rows, cell in result.problems:
            if rows.any() and name != self._optional:
                where = f"{self.location(int(rows.argmax()))}: {escape_unprintable(self._unique_names[index])}"
                self.report_invalid(int(rows.sum()), f"{where} {cell.problem}", needs_format=cell.needs_format)
        return result

    def _validate_encoding(self, cells: Sequence[str], unlisted: Sequence[int], indices: NDArray[np.int64]) -> None:
        if not self.file.legacy_rows:
            return
        rows = np.isin(indices, [each for each in unlisted if is_ambiguous_in_cp1252(cells[each])])
        rows &= np.isin(np.flatnonzero(self.is_data), self.file.legacy_rows)
        if rows.any():
            self.report_invalid(int(rows.sum()), str(encoding_error(self.location(int(rows.argmax())))))

    def report_invalid(
        self,
        count: int,
        message: str,
        problem: DataProblem = "unreadable-values",  # noqa: ARG002 - other sites must not learn it
        *,
        needs_format: bool = False,
    ) -> None:
        """Warn of a few invalid rows, or raise OperatorError; see ``MAX_INVALID_ROWS``."""
        is_error = self._is_strict or count > min(MAX_INVALID_ROWS, self.num_rows / 2)
        self._report(message + f" ({count} invalid rows)" * (count > 1), is_error=is_error, needs_format=needs_format)

    def _report(self, message: str, *, is_error: bool, needs_format: bool = False) -> None:
        if is_error:
            raise InvalidValueError(message, needs_format=needs_format)
        if message not in self.file.warnings:
            self.file.warnings.append(message)
