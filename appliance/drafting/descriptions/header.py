"""Checks that a table's column names are a header, and not a title or somebody's row, before they are published."""

import re
from collections import Counter
from collections.abc import Mapping

import numpy as np

from appliance.common.errors import OperatorError
from appliance.common.small_counts import MIN_VALUE_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.data_descriptions import MAX_VALUE_CHARS
from appliance.tables.column_types import as_text
from appliance.tables.name_patterns import is_person_key, name_words
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, normalize_value

_LEADING_ROWS = 10
_DIGIT = re.compile(r"\d")
_NUMBER_OR_DATE = re.compile(r"\W*\d[\d\W]*(e[+-]?\d+|t\d[\d\W]*z?)?")
_EMAIL = re.compile(r"\S+@\S+\.\w+")
_KEY_NAME = re.compile(r".*(id|key|no|nr|nbr|num|number|mrn)")

_Counts = Mapping[str, Counter[str]]
"""For each column with values, the number of rows of each normalized value."""


def require_header(table: Table) -> None:
    """Raise OperatorError unless the table shows that its column names are a header."""
    if doubt := _find_doubt(table):
        raise OperatorError(
            f"{table.file.path} may have a title or a row of data in place of its header: {doubt}. "
            "Start the file with one line of column names, or pass --has-header if it already does"
        )


def _leading_cells(table: Table) -> dict[str, list[str]]:
    """Return each column's first cells, normalized. Below a title, they include the real header."""
    cells = {}
    for name, column in table.raw_columns(table.names):
        text = as_text(column.slice(0, _LEADING_ROWS))
        assert text is not None  # noqa: S101 - table.names has only readable columns
        cells[name] = [normalize_value(cell) for cell in text.fill_null("").to_pylist()]
    return cells


def _is_key_name(text: str) -> bool:
    """Return whether a text names a person's key, and is no plausible value, as "patient" alone is."""
    return is_person_key(text) and _KEY_NAME.fullmatch(name_words(text)) is not None


def _find_doubt(table: Table) -> str | None:
    all_counts = {name: _count_values(table, name) for name in table.names}
    counts = {name: values for name, values in all_counts.items() if values}
    named = [name for name in table.names if table.has_header(name)]
    for name in named:
        if _looks_like_value(normalize_value(name), all_counts[name]):
            return f'the column name "{escape_unprintable(name[:MAX_VALUE_CHARS])}" looks like a value'

    # R and pandas don't name their first column, which has the row numbers.
    unnamed = [name for name in table.names[1:] if name in counts and not table.has_header(name)]
    if unnamed and 2 * len(unnamed) >= len(counts):
        return "half or more of the columns have no name"

    numeric = [name for name, values in counts.items() if _are_mostly_numbers(values)]
    row = _find_second_header(table, counts, numeric)
    if row is not None:
        (position,) = table.file.positions([int(np.flatnonzero(table.is_data)[row])])
        return f"{table.file.unit} {position} looks like a header"

    names = [name for name in named if not is_missing(normalize_value(name))]
    if not any(name in numeric or _is_key_name(name) for name in names):
        return "its named columns hold only text, so their names can't be told from values"
    return None


def _count_values(table: Table, name: str) -> Counter[str]:
    counts = Counter[str]()
    for cell, count in table.raw_value_counts(name).items():
        value = normalize_value(cell)
        if not is_missing(value):
            counts[value] += count
    return counts


def _looks_like_value(name: str, values: Counter[str]) -> bool:
    if _NUMBER_OR_DATE.fullmatch(name) or _EMAIL.fullmatch(name):
        return True
    pattern = _DIGIT.sub("0", name)
    return any(_DIGIT.sub("0", value) == pattern for value in values)


def _are_mostly_numbers(values: Counter[str]) -> bool:
    numbers = sum(count for value, count in values.items() if _NUMBER_OR_DATE.fullmatch(value))
    return 2 * numbers > values.total()


def _find_second_header(table: Table, counts: _Counts, numeric: list[str]) -> int | None:
    """Return the first leading row that names a person's key, or has only rare words, also above numbers."""
    cells = _leading_cells(table)
    for row in range(min(_LEADING_ROWS, table.num_rows)):
        filled = {name: cells[name][row] for name in counts if not is_missing(cells[name][row])}
        words = {name: cell for name, cell in filled.items() if not _NUMBER_OR_DATE.fullmatch(cell)}
        # A cell that node.toml maps to another value has no count.
        rare = {name: cell for name, cell in words.items() if 0 < counts[name][cell] < MIN_VALUE_ROWS}
        if any(map(_is_key_name, rare.values())):
            return row
        if rare == filled and any(name in rare for name in numeric):
            return row
    return None
