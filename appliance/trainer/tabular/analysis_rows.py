"""A site's table as the ``Rows`` of an analysis. Its errors and warnings quote data, so they stay at the site."""

import copy
import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from appliance.analysis.history import History, NoHistory
from appliance.analysis.interface import MISSING, Category
from appliance.analysis.statistics.columns import read_all_rows
from appliance.analysis.statistics.conditions import format_value
from appliance.analysis.statistics.options import OTHER, Options, PerPerson
from appliance.common.errors import OperatorError
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.expectations import Expectation
from appliance.protocol.settings import Data
from appliance.tables.cell_hashes import MISSING_HASH, Hashes, cell_hashes, hash_numbers
from appliance.tables.column_mapping import ColumnMapping, value_mapping_hint
from appliance.tables.copies import copy_warnings
from appliance.tables.csv_reader import CsvFile
from appliance.tables.errors import UnlistedValueError
from appliance.tables.file_formats import read_errors
from appliance.tables.identifiers import count_values, declared_id, describe_persons, may_identify
from appliance.tables.number_parsing import NotANumberError
from appliance.tables.parquet_reader import visible_files
from appliance.tables.table import Table
from appliance.tables.table_file import TableFile
from appliance.tables.table_usage import ColumnGaps, TableUsage
from appliance.tables.value_matching import ABSENCE_WORDS, is_missing, listed_keys, present_values
from appliance.trainer.datasets.file_snapshot import take_snapshot
from appliance.trainer.datasets.shards import partition
from appliance.trainer.tabular import per_person
from appliance.trainer.tabular.cohort_values import (
    IdentifierError,
    describe_frequent,
    find_rare_selection,
    report_warning,
)

_DOUBTFUL_MARKERS = ABSENCE_WORDS | {"-"}
"""Markers of missing values that may also be categories, such as no symptoms or a negative test."""


class TableRows:
    """The rows of ``data.path`` and ``data.held_out``, or this site's shard of them. Raises OperatorError.

    Attributes:
        column_digests: the SHA-256 of each array that was returned, by the column's name and its listed values.
        site, history, findings: see ``SiteRows``; the last has the warnings of the analysis about these rows.
        person_column: the column by which the study keeps one row for each person, or else empty.
        cohort_warnings: what ``keep_one_per_person`` and ``check_cohort`` have found.
    """

    def __init__(
        self,
        data: Data,
        columns: Collection[str] | None = None,
        *,
        expect: Mapping[str, Expectation] | None = None,
        labels: Mapping[str, str] | None = None,
        where_only: Collection[str] = (),
        other_codes: Mapping[str, int] | None = None,
    ) -> None:
        """``columns`` names the columns that will be needed. With None, all are read, to parse the file only once.

        ``expect`` and ``labels`` are the study's keys of these names. In the categories ``where_only``, an unlisted
        value is read as missing, so that its row is not selected. For ``other_codes``, see ``Options``.
        """
        if data.path is None or data.source == "mnist":
            raise OperatorError(f'an analysis needs a table, not {data.source}: set source = "table" and a path')
        if data.alpha is not None:
            raise OperatorError("alpha partitions data by its label, and an analysis has none", remedy="remove alpha")

        self.site = ""
        self.history: History = NoHistory()
        self._labels = labels or {}
        self._where_only = where_only
        self._other_codes = other_codes or {}
        mapping = ColumnMapping(data).with_expectations(expect or {}, hides_few=True)
        self._tables = [_ExactTable(path, mapping, columns) for path in (data.path, data.held_out) if path]
        digests = {table.digest for table in self._tables}
        if len(digests) < len(self._tables):
            raise OperatorError(
                f"{data.held_out} equals {data.path}, so each row would count twice", remedy="remove held_out"
            )

        for table in self._tables:
            table.file.warnings += copy_warnings(table)

        self._arrays: dict[str, NDArray[Any]] = {}
        self._value_sources: dict[str, tuple[str, list[str] | None]] = {}
        self._is_kept = np.ones(sum(table.num_rows for table in self._tables), np.bool_)
        self.person_column = ""
        self._person_warnings: list[str] = []
        shards = self._partition(data.shards, data.seed)
        self._select(shards[data.shard])

    def _partition(self, shards: int, seed: int) -> list[NDArray[np.int64]]:
        """Return the row indices of each shard. Raises OperatorError."""
        rows = len(self._is_kept)
        if shards > rows:
            raise OperatorError(f"{self._tables[0].file.path} has {rows} rows, too few for {shards} shards")
        if shards == 1:
            return [np.arange(rows)]
        return partition(labels=np.zeros(rows, np.uint8), shards=shards, alpha=None, seed=seed)

    def _select(self, indices: NDArray[np.int64]) -> None:
        """Use these rows of the whole table, and forget what was recorded about other rows."""
        self._indices = indices[self._is_kept[indices]]
        self.findings: list[str] = []
        self.cohort_warnings = list(self._person_warnings)
        self._left_out: dict[str, Counter[str]] = {}
        self.column_digests: dict[str, str] = {}
        self._missing: dict[str, int] = {}
        self._value_counts: dict[str, dict[str, int]] = {}

    def split(self, shards: int, seed: int = 0) -> list[Self]:
        """Return all shards of the whole table, which share the parsed columns."""
        parts = []
        for indices in self._partition(shards, seed):
            part = copy.copy(self)
            part._select(indices)
            parts.append(part)
        return parts

    def keep_one_per_person(self, rule: PerPerson, options: Options) -> None:
        """Leave out each person's other rows in the cohort. All shards count, because a person may be in several."""
        self.person_column = rule.id
        [whole] = self.split(1)
        columns = read_all_rows(whole, options)
        cohort = columns.subset(columns.matches(options.where))
        order = whole.numbers(rule.order) if rule.order else np.zeros(whole.count)
        kept, self._person_warnings = per_person.select_rows(self._tables, rule, cohort, order)

        self._is_kept[cohort.index] = False
        self._is_kept[kept] = True
        self._select(self._indices)

    def describe_repeats(self, options: Options) -> str:
        """Return a warning if the cohort has several rows of one person; otherwise an empty string."""
        is_selected = read_all_rows(self, options).matches(options.where)
        return per_person.describe_repeats(self._tables, self._indices[is_selected])

    def count_usage(self, options: Options) -> TableUsage:
        """Count the cohort's rows, and their missing values."""
        is_selected = read_all_rows(self, options).matches(options.where)
        masks = {name: np.isnan(self.numbers(name)) for name in options.declared_numbers}
        for name, values in options.declared_categories.items():
            masks[name] = self.categories(name, values) == MISSING

        missing = {name: int(mask[is_selected].sum()) for name, mask in masks.items()}
        absent = [name for name in missing if not self._tables[0].mapping.name_at_site(name)]
        return TableUsage(
            source=" and ".join(table.file.path.name for table in self._tables),
            rows=len(self._is_kept),
            selected=int(is_selected.sum()),
            absent=absent,
            gaps=[ColumnGaps(name=name, missing=count) for name, count in missing.items() if name not in absent],
        )

    def check_cohort(self, options: Options) -> None:
        """Warn of few selected rows. Raises IdentifierError if a column of ``where`` identifies persons."""
        for column in options.where:
            if any(map(self._tables[0].mapping.is_id, options.sources(column))):
                raise _identifier_error(column)
        for column in options.where_only:
            self._check_selection(column, options.categories[column])

        is_selected = read_all_rows(self, options).matches(options.where)
        if is_selected.sum() < MIN_ROWS:
            self.cohort_warnings.append(f"the cohort has fewer than {MIN_ROWS} rows at this site")

    def _check_selection(self, column: str, values: Sequence[Category]) -> None:
        listed = [str(value) for value in values]
        counts = Counter[str]()
        for table in self._tables:
            counts += count_values(*table.categorical_column(column, listed))
        # The selected values play no part. Otherwise, the answer would tell which site has a person.
        if may_identify(column, counts):
            raise _identifier_error(column)

        for key in listed_keys(listed):
            del counts[key]
        self._left_out[column] = counts
        self.categories(column, values)
        if warning := find_rare_selection(column, self._value_counts[column], counts):
            self.cohort_warnings.append(warning)

    @property
    def count(self) -> int:
        """The number of rows."""
        return len(self._indices)

    @property
    def file_digest(self) -> str:
        """Identifies the contents of the files when they were opened."""
        return " ".join(table.digest for table in self._tables)

    @property
    def warnings(self) -> list[str]:
        """What was left out or assumed in the columns that were read so far."""
        main, *others = self._tables
        warnings = list(main.warnings)
        for table in others:
            warnings += [f"{text} (in {table.file.path})" for text in table.warnings]
        return warnings + self.cohort_warnings

    @property
    def report(self) -> list[str]:
        """The warnings, then a line for each column that was read so far."""
        lines: list[str] = [report_warning(text) for text in self.warnings]
        for table in self._tables:
            person = declared_id(table) or self.person_column
            if person and table.find_columns([person]):
                lines.append(describe_persons(table, person))
        for column, missing in self._missing.items():
            present = self.count - missing
            line = f"{escape_unprintable(column)}: {present} values"
            if column in self._where_only:
                line = f"{escape_unprintable(column)}: {present} of {self.count} rows match"
                if examples := describe_frequent(self._left_out.get(column, Counter())):
                    line += f"; it leaves out {examples}"
            elif missing:
                line += f", {missing} missing"
            lines.append(line)
            lines += self._describe_values(column)

        lines += self._tables[0].mapping.describe_units()
        return lines

    def _describe_values(self, column: str) -> list[str]:
        """Return a line for each value of a labelled category, such as "sex: 1 (male) 262".

        No statistic finds swapped codes that are equally frequent, but the site's operator may know the counts.
        """
        counts = self._value_counts.get(column, {})
        keys = [column, *(f"{column}={value}" for value in counts)]
        if not any(key in self._labels for key in keys):
            return []

        lines = []
        if column in self._labels:
            lines.append(f"{column}: labeled {self._labels[column]}")
        for value, count in counts.items():
            label = self._labels.get(f"{column}={value}")
            name = f"{value} ({label})" if label else f"{value} (no label)"
            lines.append(f"{column}: {name} {count}")
        return [escape_unprintable(line) for line in lines]

    def numbers(self, column: str) -> NDArray[np.float64]:
        """See ``Rows``. A date is a number of days since 1970."""
        array = self._read(repr(column), lambda table: table.numbers(column))
        self._value_sources[column] = (repr(column), None)
        self._missing[column] = int(np.isnan(array).sum())
        return array

    def holds_dates(self, column: str) -> bool:
        """See ``SiteRows``."""
        return any(column in table.dates for table in self._tables)

    def local_times(self, column: str) -> NDArray[np.float64]:
        """See ``DatedRows``."""
        return self._read(f"{column!r} in local time", lambda table: table.to_local_time(column, table.numbers(column)))

    def warn(self, text: str) -> None:
        """See ``SiteRows``."""
        self.findings.append(escape_unprintable(text))

    def categories(self, column: str, values: Sequence[Category]) -> NDArray[np.int64]:
        """See ``Rows``."""
        listed = [str(value) for value in values]
        unlisted_code = MISSING if column in self._where_only else self._other_codes.get(column)
        key = f"{column!r} as {listed!r}"
        array = self._read(key, lambda table: table.categories(column, listed, unlisted_code))
        self._value_sources[column] = (key, listed)
        self._missing[column] = int((array == MISSING).sum())
        counts = np.bincount(array[array != MISSING], minlength=len(values)).tolist()
        self._value_counts[column] = dict(zip(map(format_value, values), counts, strict=True))
        return array

    @property
    def read_columns(self) -> tuple[str, ...]:
        """The columns that were read so far."""
        return tuple(sorted(self._value_sources))

    @property
    def declared_id(self) -> str:
        """The study's name for the dataset's ``id``; empty if it has none."""
        return declared_id(self._tables[0])

    def hash_values(self, column: str, rows: NDArray[np.intp]) -> Hashes:
        """Hash some rows' values in one of ``read_columns``. A number and a level that spells it are equal."""
        key, listed = self._value_sources[column]
        values = self._arrays[key][self._indices[rows]]
        if listed is None:
            return hash_numbers(values)

        level_hashes = cell_hashes(pa.chunked_array([listed], pa.large_string()), decimal=".", date_format="")
        hashes: Hashes = np.append(level_hashes, np.uint64(MISSING_HASH))[values]  # the code of a missing value is -1
        return hashes

    def hash_persons(self, column: str) -> Hashes:
        """Hash each row's identifier in ``column``; if the table has no such column, all of the row's cells."""
        has_column = bool(column) and all(table.find_columns([column]) for table in self._tables)
        if not has_column:
            return per_person.hash_rows(self._tables)[self._indices]

        parts = []
        for table in self._tables:
            [(_, cells)] = table.raw_columns(list(table.find_columns([column]).values()))
            parts.append(cell_hashes(cells, decimal=".", date_format=""))
        hashes: Hashes = np.concatenate(parts)[self._indices]
        return hashes

    def _read(self, key: str, read: Callable[["_ExactTable"], NDArray[Any]]) -> NDArray[Any]:
        """Return the selected rows of a column, and record their digest. The whole column is cached under ``key``."""
        if key not in self._arrays:
            self._arrays[key] = np.concatenate([read(table) for table in self._tables])

        array: NDArray[Any] = self._arrays[key][self._indices]
        if key not in self.column_digests:
            self.column_digests[key] = hashlib.sha256(array.data).hexdigest()
        return array


class _ExactColumns(Table):
    """A table whose columns are read on demand, and without rounding.

    Attributes:
        dates: the columns that ``numbers`` has read as dates.
    """

    def __init__(self, path: Path, mapping: ColumnMapping, columns: Collection[str] | None) -> None:
        self.dates: set[str] = set()
        super().__init__(path, numeric_columns=(), text_columns=(), mapping=mapping)
        if columns is None:
            self._load(range(len(self.file.names)))
        else:
            self._load(self._indices(columns).values())

    def _load(self, indices: Collection[int]) -> None:
        if wanted := set(indices) - self._columns.keys():
            self._columns |= self._read_more(wanted)

    def _read_more(self, indices: Collection[int]) -> dict[int, pa.ChunkedArray]:
        with read_errors(self._path):
            return self._read(indices)

    def _locate(self, name: str) -> int | None:
        """Load a study column and return its index. If it is declared absent, warn and return None."""
        index = self._column_index(name)
        if index is not None:
            self._load([index])
        else:
            self.file.warnings.append(escape_unprintable(f"{name} is declared absent, so it is missing in every row"))
        return index

    def _marks_in_file(self) -> set[str]:
        """Return the decimal marks that the file's numeric columns show."""
        if self._shown is not None:
            return self._shown

        loaded = self.file.likely_numeric & self._columns.keys()
        columns = {index: self._columns[index] for index in loaded}
        if others := self.file.likely_numeric - loaded:
            columns |= self._read_more(others)
        self._shown = self._decimal_marks(columns)

        # Semicolons suggest decimal commas, so the points may belong to codes, such as 250.1.
        has_semicolons = isinstance(self.file, CsvFile) and self.file.separator == ";"
        if self._shown == {"."} and has_semicolons:
            self._shown = set()
        return self._shown

    def numbers(self, name: str) -> NDArray[np.float64]:
        """Return a study column as numbers, with NaN for missing values. Raises OperatorError."""
        index = self._locate(name)
        if index is None:
            return np.full(self.num_rows, np.nan)

        column = self._scan(name, index, self._columns[index])
        try:
            shown = self._marks_in_file() if column.ambiguous_mark else set()
            self._choose_decimal(column, shown)
            values: NDArray[np.float64] = column.to_numpy(pa.float64())
            values = self._in_study_unit(name, column, values)
            is_infinite = np.isinf(values)
            if is_infinite.any():
                row = int(is_infinite.argmax())
                raise NotANumberError(row, "is infinite; leave it empty if it is unknown")
        except NotANumberError as error:
            raise self._number_error(name, index, error) from None

        if column.is_dates:
            self.dates.add(name)
        if column.is_days:
            column.warnings.append("holds dates or durations, which are read as days (dates: since 1970)")
        self._column_warnings[index] = column.warnings + _warn_if_empty(np.isnan(values))
        return values

    def categories(self, name: str, listed: Sequence[str], unlisted_code: int | None = None) -> NDArray[np.int64]:
        """Return each row's index into ``listed``, or ``MISSING``. Without a code, an unlisted value is an error."""
        codes = {value: code for code, value in enumerate(listed_keys(listed))}
        shown = escape_unprintable(", ".join(listed))[:300]
        if len(codes) < len(listed):
            raise OperatorError(f"the study lists a value of {escape_unprintable(name)} twice: {shown}")

        index = self._locate(name)
        if index is None:
            return np.full(self.num_rows, MISSING, np.int64)

        values, indices = self.categorical_column(name, listed)
        unlisted = []
        if unlisted_code is not None and unlisted_code != MISSING:
            unlisted = sorted(present_values([*values, *codes.keys() - {OTHER}]) - codes.keys())
            codes |= dict.fromkeys(unlisted, unlisted_code)
        for position, value in enumerate(values):
            if value not in codes and not is_missing(value) and unlisted_code is None:
                row = int(np.argmax(indices == position))
                raise UnlistedValueError(
                    f"{self.location(row)}: {escape_unprintable(name)} is "
                    f"{value[:40]!r}, but the study lists only {shown}. "
                    "If it is another category, add it to task.options.categories, and start a new study. "
                    f"{value_mapping_hint(name, value, listed, values)}"
                )
        value_codes = np.array([codes.get(value, MISSING) for value in values], np.int64)
        row_codes: NDArray[np.int64] = value_codes[indices]

        if unlisted_code == MISSING:
            self._column_warnings[index] = self.merged_spellings(name, listed)
            return row_codes

        doubtful = _DOUBTFUL_MARKERS.intersection(values) - codes.keys()
        self._column_warnings[index] = [
            f"has {value!r}, which is read as missing. If it is a category, list it in the study, or map it"
            for value in sorted(doubtful)
        ]
        if unlisted and 2 * np.sum(row_codes == unlisted_code) > np.sum(row_codes != MISSING):
            examples = escape_unprintable(", ".join(unlisted))[:100]
            self._column_warnings[index].append(
                f"counts as {OTHER} in most rows, because the study does not list {examples}. If these are other codes "
                f"for {shown}, map them in node.toml"
            )
        self._column_warnings[index] += _warn_if_empty(row_codes == MISSING)
        self._column_warnings[index] += self.merged_spellings(name, listed)
        return row_codes


class _ExactTable(_ExactColumns):
    """One file, whose rows and values do not depend on which columns are asked for.

    Attributes:
        digest: the SHA-256 of the file, or of the files in a folder.
    """

    def __init__(self, path: Path, mapping: ColumnMapping, columns: Collection[str] | None) -> None:
        with read_errors(path):
            self._snapshot = take_snapshot([path])
            self.digest = _hash_files(path)

        super().__init__(path, mapping, columns)

    def _select_rows(self, *, keep_empty: bool) -> None:  # noqa: ARG002 - an empty row is never a case
        super()._select_rows(keep_empty=False)

        first = int(self.is_data.argmax())
        cells = self.file.cells([first])[first]
        has_only_dashes = "-" in cells and set(cells) <= {"", "-"}
        if len(cells) > 1 and has_only_dashes:  # the row would count as a case without values
            self.is_data[first] = False
            self.num_rows -= 1
            (position,) = self.file.positions([first])
            self.file.warn_left_out("as a row of units", [(position, cells)])

    @property
    def has_changed(self) -> bool:
        return take_snapshot([self._path]) != self._snapshot

    def _read_more(self, indices: Collection[int]) -> dict[int, pa.ChunkedArray]:
        """Read some columns. Raises OperatorError if the file has changed, before or during the read."""
        with read_errors(self._path):
            columns = {} if self.has_changed else self._read(indices)
        if self.has_changed:
            raise OperatorError(f"{self._path} changed while it was read; leave it as it is until the analysis ends")
        return columns


class ExactView(_ExactColumns):
    """The rows of an open table, with the values that an analysis reads. The file may lack the ``optional`` columns."""

    def __init__(self, table: Table, columns: Collection[str], optional: Collection[str]) -> None:
        self._table = table
        self._optional_columns = optional
        super().__init__(table.file.path, table.mapping, columns)

    def _open(self) -> TableFile:
        return self._table.file

    def _select_rows(self, *, keep_empty: bool) -> None:  # noqa: ARG002 - the table has selected them
        self.is_data = self._table.is_data
        self.num_rows = self._table.num_rows

    def _column_index(self, name: str) -> int | None:
        site_name = self.mapping.name_at_site(name)
        if name in self._optional_columns and site_name and not self._find(site_name):
            return None
        return super()._column_index(name)


def _identifier_error(column: str) -> IdentifierError:
    return IdentifierError(
        f"the study selects rows by {escape_unprintable(column)}, whose values may identify persons. "
        "The totals could reveal one person's values, so this site takes no part"
    )


def _warn_if_empty(is_absent: NDArray[np.bool_]) -> list[str]:
    return ["is missing in every row"] if is_absent.all() else []


def _hash_files(root: Path) -> str:
    files = sorted(visible_files(root)) if root.is_dir() else [root]
    hasher = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            name = bytes(path.relative_to(root))
            digest = hashlib.file_digest(file, "sha256").digest()
        hasher.update(name + digest)
    return hasher.hexdigest()
