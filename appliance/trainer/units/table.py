"""The units of a table: each row, or all rows of one person. As in ``PrivateTable``, no row affects another."""

import functools
import hashlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data
from appliance.site.records import EncodedArray, EncodedRecords
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_types import as_text, decode_dictionary
from appliance.tables.file_formats import open_table, read_errors
from appliance.tables.non_data_rows import leave_out_headers
from appliance.tables.numeric_column import UnsupportedTypeError
from appliance.tables.private_column import PrivateColumn
from appliance.tables.table_file import TableFile
from appliance.tables.value_matching import normalize_value
from appliance.trainer.units.persons import LEFT_OUT_WARNING, spell_persons
from appliance.trainer.units.unit_set import Positions, UnitSet, group

_MALFORMED_WARNING = "the table has malformed lines, which are left out"
_HASHED_ROWS = 10_000


class _Column(NamedTuple):
    """A column in both forms, because only the script knows which it wants.

    Attributes:
        cells: the file's text. ``texts`` has the site's ``values`` applied.
        is_invalid: the rows whose cell is neither a number nor missing.
    """

    cells: pa.Array
    texts: pa.Array
    numbers: NDArray[np.float64]
    is_invalid: NDArray[np.bool_]


def list_rows(path: Path, data: Data) -> UnitSet:
    """Raises OperatorError."""
    mapping = ColumnMapping(data)
    declared = [data.id, *(data.columns or {}).values()]
    with read_errors(path):
        file = open_table(path, mapping, expected=[name for name in declared if isinstance(name, str)])
        columns = _read_columns(file, mapping)
        is_data = _find_data_rows(file, columns)

    absent = [name for name, local in (data.columns or {}).items() if local is False]
    read = functools.partial(_read, columns, absent)
    warnings = [_MALFORMED_WARNING] if file.invalid_lines else []
    if not mapping.id:
        keys = enumerate(_hash_rows(columns, len(is_data)))
        return UnitSet(units=[(key, (row,)) for row, key in keys if is_data[row]], read=read, warnings=warnings)

    persons = spell_persons(_find_ids(path, columns, mapping.id))
    if not all(person for person, is_used in zip(persons, is_data, strict=True) if is_used):
        warnings.append(LEFT_OUT_WARNING)
    units = group(person if is_used else "" for person, is_used in zip(persons, is_data, strict=True))
    return UnitSet(units=units, read=read, warnings=warnings)


def _read_columns(file: TableFile, mapping: ColumnMapping) -> dict[str, _Column]:
    """Return the columns by the study's names, except nested and binary ones, and those with an ambiguous name."""
    counts = Counter(map(normalize_value, file.names))
    columns = {}
    for index, column in sorted(file.read(range(len(file.names))).items()):
        local = normalize_value(file.names[index])
        name = mapping.name_in_study(file.names[index])
        is_replaced = normalize_value(mapping.name_at_site(name) or "") != local
        if is_replaced or counts[local] > 1:
            continue
        if cells := _to_cells(column):
            columns[name] = _convert(file, index, name, column, cells, mapping=mapping)

    if not columns:
        raise OperatorError(f"{file.path} has no rows, or no readable column")
    return columns


def _to_cells(column: pa.ChunkedArray) -> pa.Array | None:
    """Whether binary values are text depends on all of them, so they never are."""
    dtype = decode_dictionary(column[:0]).type
    is_binary = pa.types.is_binary(dtype) or pa.types.is_large_binary(dtype) or pa.types.is_fixed_size_binary(dtype)
    text = None if is_binary else as_text(column)
    if text is None:
        return None
    stripped = pc.utf8_trim_whitespace(text.fill_null(""))
    return stripped.cast(pa.large_string()).combine_chunks()


def _convert(
    file: TableFile, index: int, name: str, column: pa.ChunkedArray, cells: pa.Array, *, mapping: ColumnMapping
) -> _Column:
    texts = cells
    if mapping.value_map(name):
        encoded = cells.dictionary_encode()
        mapped = pa.array(mapping.translate(name, encoded.dictionary.to_pylist()), pa.large_string())
        texts = pc.coalesce(mapped.take(encoded.indices), cells)

    typed = np.zeros(len(column), bool)
    typed[file.typed_rows(index)] = True
    try:
        converted = PrivateColumn(name, column, mapping, default=file.default_decimal, typed=typed)
    except UnsupportedTypeError:
        numbers = np.full(len(column), np.nan)
        return _Column(cells=cells, texts=texts, numbers=numbers, is_invalid=np.ones(len(column), bool))

    is_invalid = np.zeros(len(column), bool)
    if converted.problems:  # any further one compares rows
        is_invalid, _ = converted.problems[0]
    return _Column(cells=cells, texts=texts, numbers=converted.to_numpy(pa.float64()), is_invalid=is_invalid)


def _find_data_rows(file: TableFile, columns: dict[str, _Column]) -> NDArray[np.bool_]:
    """Return a mask without the empty rows and the repeated headers."""
    is_filled = (pc.not_equal(column.cells, "").to_numpy(zero_copy_only=False) for column in columns.values())
    is_data: NDArray[np.bool_] = functools.reduce(np.logical_or, is_filled)
    if first := as_text(file.read([0])[0]):
        leave_out_headers(file, first, is_data, limit=None)
    return is_data


def _find_ids(path: Path, columns: dict[str, _Column], name: str) -> list[str]:
    for each, column in columns.items():
        if normalize_value(each) == normalize_value(name):
            ids: list[str] = column.cells.to_pylist()
            return ids
    text = f"{path} has no column {name}, or several, which is declared as the dataset's id; correct that name"
    raise OperatorError(escape_unprintable(text))


def _hash_rows(columns: dict[str, _Column], count: int) -> Iterator[bytes]:
    """The order of the columns does not matter."""
    ordered = [columns[name].cells for name in sorted(columns)]
    separator = pa.scalar("\x1f", pa.large_string())
    for start in range(0, count, _HASHED_ROWS):
        parts = [cells[start : start + _HASHED_ROWS] for cells in ordered]
        for text in pc.binary_join_element_wise(*parts, separator).to_pylist():
            yield hashlib.blake2b(text.encode(), digest_size=16).digest()


def _read(columns: dict[str, _Column], absent: list[str], positions: Positions) -> EncodedRecords:
    rows = np.array(positions)
    numbers = {name: EncodedArray.of(np.full(len(rows), np.nan)) for name in absent}
    texts = {name: [""] * len(rows) for name in absent}
    invalid = []
    for name, column in columns.items():
        numbers[name] = EncodedArray.of(column.numbers[rows])
        texts[name] = [column.texts[row].as_py() for row in positions]
        if column.is_invalid[rows].any():
            invalid.append(name)
    return EncodedRecords(count=len(rows), numbers=numbers, texts=texts, invalid=invalid)
