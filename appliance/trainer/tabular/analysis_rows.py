"""A site's table as the ``Rows`` of an analysis. Its errors and warnings quote data, so they stay at the site."""

import copy
import hashlib
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, Self

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from appliance.analysis.interface import MISSING, Category
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping, value_mapping_hint
from appliance.tables.csv_reader import CsvFile
from appliance.tables.file_formats import read_errors
from appliance.tables.number_parsing import NotANumberError
from appliance.tables.parquet_reader import visible_files
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys
from appliance.trainer.datasets.shards import partition

DOUBTFUL_MARKERS = frozenset(("none", "nil", "-"))
"""Markers of missing values that may also be categories, such as no symptoms or a negative test."""


class TableRows:
    """The rows of ``data.path`` and ``data.held_out``, or this site's shard of them. Raises OperatorError.

    Attributes:
        column_digests: the SHA-256 of each array that was returned, by what was asked for.
        site, findings: the site's name, and the warnings of the analysis about these rows (``SiteRows``).
    """

    def __init__(self, data: Data, columns: Collection[str] | None = None, *, is_legacy: bool = False) -> None:
        """``columns`` are those that will be asked for. Without them, all are read, so the file is parsed only once."""
        if data.path is None or data.source == "mnist":
            raise OperatorError(f'an analysis needs a table, not {data.source}: set source = "table" and a path')
        if data.alpha is not None:
            raise OperatorError("alpha partitions data by its label, and an analysis has none; remove alpha")
        self.site, mapping = "", ColumnMapping(data).with_rules(is_legacy=is_legacy)
        self._tables = [_ExactTable(path, mapping, columns) for path in (data.path, data.held_out) if path]
        if len({table.digest for table in self._tables}) < len(self._tables):
            raise OperatorError(f"{data.held_out} equals {data.path}, so each row would count twice; remove held_out")
        self._arrays: dict[str, NDArray[Any]] = {}
        self._select(self._partition(data.shards, data.seed)[data.shard])

    def _partition(self, shards: int, seed: int) -> list[NDArray[np.int64]]:
        rows = sum(table.num_rows for table in self._tables)
        if shards > rows:
            raise OperatorError(f"{self._tables[0].file.path} has {rows} rows, too few for {shards} shards")
        return [np.arange(rows)] if shards == 1 else partition(np.zeros(rows, np.uint8), shards, None, seed)

    def _select(self, indices: NDArray[np.int64]) -> Self:
        self._indices, self.findings = indices, list[str]()
        self.column_digests, self._missing = dict[str, str](), dict[str, int]()
        return self

    def split(self, shards: int, seed: int = 0) -> list[Self]:
        """Return all shards of the whole table, which share the parsed columns."""
        return [copy.copy(self)._select(part) for part in self._partition(shards, seed)]

    @property
    def count(self) -> int:
        """The number of rows."""
        return len(self._indices)

    @property
    def file_digest(self) -> str:
        """Identifies the contents of the files when they were opened."""
        return " ".join(table.digest for table in self._tables)

    @property
    def has_changed(self) -> bool:
        """Whether a file was written or replaced after it was opened."""
        return any(table.has_changed for table in self._tables)

    @property
    def warnings(self) -> list[str]:
        """What was left out or assumed in the columns that were read so far."""
        main, *others = self._tables
        return [*main.warnings, *(f"{text} (in {table.file.path})" for table in others for text in table.warnings)]

    @property
    def report(self) -> list[str]:
        """The warnings, then a line for each column that was read so far."""
        return [*map(warning_line, self.warnings)] + [
            f"{escape_unprintable(column)}: {self.count - missing} values" + f", {missing} missing" * bool(missing)
            for column, missing in self._missing.items()
        ]

    def numbers(self, column: str) -> NDArray[np.float64]:
        """See ``Rows``. A date is a number of days since 1970."""
        array = self._read(repr(column), lambda table: table.numbers(column))
        self._missing[column] = int(np.isnan(array).sum())
        return array

    def holds_dates(self, column: str) -> bool:
        """See ``SiteRows``."""
        return any(column in table.dates for table in self._tables)

    def warn(self, text: str) -> None:
        """See ``SiteRows``."""
        self.findings.append(escape_unprintable(text))

    def categories(self, column: str, values: Sequence[Category]) -> NDArray[np.int64]:
        """See ``Rows``."""
        listed = [*map(str, values)]
        array = self._read(f"{column!r} as {listed!r}", lambda table: table.categories(column, listed))
        self._missing[column] = int((array == MISSING).sum())
        return array

    def _read(self, key: str, read: Callable[["_ExactTable"], NDArray[Any]]) -> NDArray[Any]:
        if key not in self._arrays:
            self._arrays[key] = np.concatenate([read(table) for table in self._tables])
        array: NDArray[Any] = self._arrays[key][self._indices]
        if key not in self.column_digests:
            self.column_digests[key] = hashlib.sha256(array.data).hexdigest()
        return array


class _ExactTable(Table):
    """One file, whose rows and values do not depend on which columns are asked for.

    Attributes:
        digest: the SHA-256 of the file, or of the files in a folder.
        dates: the columns that ``numbers`` has read as dates.
    """

    def __init__(self, path: Path, mapping: ColumnMapping, columns: Collection[str] | None) -> None:
        with read_errors(path):
            self._status = _file_status(path)
            self.digest = _hash_files(self._status, path)
        self.dates: set[str] = set()
        super().__init__(path, (), (), mapping)
        self._load(range(len(self.file.names)) if columns is None else self._indices(columns).values())

    def _select_rows(self, *, keep_empty: bool) -> None:  # noqa: ARG002 - an empty row is never a case
        super()._select_rows(keep_empty=False)
        first = int(self.is_data.argmax())
        cells = self.file.cells([first])[first]
        if len(cells) > 1 and "-" in cells and set(cells) <= {"", "-"}:  # it would count as a case without values
            self.is_data[first], self.num_rows = False, self.num_rows - 1
            self.file.warn_left_out("as a row of units", [(self.file.positions([first])[0], cells)])

    @property
    def has_changed(self) -> bool:
        try:
            return _file_status(self._path) != self._status
        except OSError:
            return True

    def _load(self, indices: Collection[int]) -> None:
        if wanted := set(indices) - self._columns.keys():
            self._columns |= self._read_unchanged(wanted)

    def _read_unchanged(self, indices: Collection[int]) -> dict[int, pa.ChunkedArray]:
        with read_errors(self._path):
            columns = {} if self.has_changed else self._read(indices)
        if self.has_changed:
            raise OperatorError(f"{self._path} changed while it was read; leave it as it is until the analysis ends")
        return columns

    def _locate(self, name: str) -> int | None:
        index = self._column_index(name)
        if index is not None:
            self._load([index])
        else:
            self.file.warnings.append(escape_unprintable(f"{name} is declared absent, so it is missing in every row"))
        return index

    def _marks_in_file(self) -> set[str]:
        """Return the decimal marks that the file's numeric columns show."""
        if self._shown is None:
            loaded = {index: self._columns[index] for index in self.file.likely_numeric & self._columns.keys()}
            others = self.file.likely_numeric - loaded.keys()
            self._shown = self._decimal_marks(loaded | (self._read_unchanged(others) if others else {}))
            # Semicolons suggest decimal commas, so the points may be those of codes, such as 250.1.
            if self._shown == {"."} and isinstance(self.file, CsvFile) and self.file.separator == ";":
                self._shown = set()
        return self._shown

    def numbers(self, name: str) -> NDArray[np.float64]:
        if (index := self._locate(name)) is None:
            return np.full(self.num_rows, np.nan)
        column = self._scan(name, index, self._columns[index])
        try:
            self._choose_decimal(column, self._marks_in_file() if column.ambiguous_mark else set())
            values: NDArray[np.float64] = column.to_numpy(pa.float64())
            if (is_infinite := np.isinf(values)).any():
                raise NotANumberError(int(is_infinite.argmax()), "is infinite; leave it empty if it is unknown")
        except NotANumberError as error:
            raise self._number_error(name, index, error) from None
        self.dates |= {name} if column.is_dates else set()
        if column.is_days:
            column.warnings.append("holds dates or durations, which are read as days (dates: since 1970)")
        self._column_warnings[index] = [*column.warnings, *_warn_if_empty(np.isnan(values))]
        return values

    def categories(self, name: str, listed: Sequence[str]) -> NDArray[np.int64]:
        codes = {value: code for code, value in enumerate(listed_keys(listed))}
        shown = escape_unprintable(", ".join(listed))[:300]
        if len(codes) < len(listed):
            raise OperatorError(f"the study lists a value of {escape_unprintable(name)} twice: {shown}")
        if (index := self._locate(name)) is None:
            return np.full(self.num_rows, MISSING, np.int64)
        values, rows = self.categorical_column(name, listed)
        for position, value in enumerate(values):
            if value not in codes and not is_missing(value):
                raise OperatorError(
                    f"{self.location(int(np.argmax(rows == position)))}: {escape_unprintable(name)} is "
                    f"{value[:40]!r}, but the study lists only {shown}. {value_mapping_hint(name, value, listed)}"
                )
        result: NDArray[np.int64] = np.array([codes.get(value, MISSING) for value in values], np.int64)[rows]
        self._column_warnings[index] = [
            f"has {value!r}, which is read as missing. If it is a category, list it in the study, or map it"
            for value in sorted(DOUBTFUL_MARKERS.intersection(values) - codes.keys())
        ] + _warn_if_empty(result == MISSING)
        self._column_warnings[index] += self.merged_spellings(name, listed)
        return result


def _warn_if_empty(is_absent: NDArray[np.bool_]) -> list[str]:
    return ["is missing in every row"] if is_absent.all() else []


def _file_status(path: Path) -> dict[Path, tuple[int, ...]]:
    statuses = {file: file.stat() for file in (sorted(visible_files(path)) if path.is_dir() else [path])}
    return {file: (each.st_ino, each.st_size, each.st_mtime_ns, each.st_ctime_ns) for file, each in statuses.items()}


def _hash_files(files: Collection[Path], root: Path) -> str:
    hasher = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            hasher.update(bytes(path.relative_to(root)) + hashlib.file_digest(file, "sha256").digest())
    return hasher.hexdigest()
