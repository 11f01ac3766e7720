"""Checks that a table's column names are a header, and not a title or somebody's row, before they are published."""

import re
from collections.abc import Sequence

import numpy as np
import pyarrow.compute as pc

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.drafting.columns import value_counts
from appliance.protocol.data_descriptions import MAX_VALUE_CHARS
from appliance.tables.column_types import readable_text
from appliance.tables.header_detection import SAMPLE_RECORDS, is_number_or_date
from appliance.tables.identifiers import declared_id
from appliance.tables.table import Table
from appliance.tables.text_bytes import strip
from appliance.tables.value_matching import is_missing, normalize_value

_EMAIL = re.compile(r"\S+@\S+\.\w+")
_DIGIT = re.compile(r"\d")
_LETTER = re.compile(r"[^\W\d_]")


def require_header(table: Table) -> None:
    """Raise OperatorError if the column names may be a title or a row of data."""
    if declared_id(table):
        return
    if doubt := _find_doubt(table):
        raise OperatorError(
            f"{table.file.path} may have a title or a row of data in place of its header: {doubt}. "
            "Start the file with one line of column names, or pass --has-header if it already does"
        )


def _find_doubt(table: Table) -> str:
    first_rows = np.flatnonzero(table.is_data)[:SAMPLE_RECORDS].tolist()
    rows = list(table.file.cells(first_rows).values())
    proofs = _count_words_above_numbers(table.file.names, rows)
    for index, row in enumerate(rows[: len(rows) // 2]):
        has_only_words = not any(map(is_number_or_date, row))
        if has_only_words and _count_words_above_numbers(row, rows[index + 1 :]) > proofs:
            return f"{table.location(index).removeprefix(f'{table.file.path}: ')} looks more like one"
    if proofs:
        return ""

    named = [name for name in table.names if table.has_header(name)]
    for name, column in table.raw_columns(named):
        is_a_value = pc.any(pc.equal(strip(readable_text(column)), name)).as_py()
        if is_a_value or is_number_or_date(name) or _EMAIL.fullmatch(name):
            return f'the column name "{escape_unprintable(name[:MAX_VALUE_CHARS])}" looks like one of its values'

    # R and pandas don't name their first column, which has the row numbers.
    if any(value_counts(table, name) for name in table.names[1:] if name not in named):
        return "a column has no name"
    return ""


def _count_words_above_numbers(record: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    """Count the columns in which a record has a word, and the rows below it have only numbers or dates."""
    has_numbers = any(map(is_number_or_date, record))
    count = 0
    for index, column in enumerate(zip(record, *rows, strict=True)):
        name = column[0]
        if not _LETTER.search(name) or is_number_or_date(name) or is_missing(normalize_value(name)):
            continue
        if has_numbers and _DIGIT.search(name):  # in a row of data, this is a code such as V58.1
            continue
        if index == 0 and rows and not column[1]:  # a title, above the empty name of the row numbers
            continue

        values = [cell for cell in column[1:] if not is_missing(normalize_value(cell))]
        if values and all(map(is_number_or_date, values)):
            count += 1
    return count
