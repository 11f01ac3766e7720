"""Checks that a table's column names are a header, and not a title or somebody's row, before they are published."""

import re

import pyarrow as pa
import pyarrow.compute as pc

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.drafting.columns import value_counts
from appliance.protocol.data_descriptions import MAX_VALUE_CHARS
from appliance.tables.column_types import readable_text
from appliance.tables.table import Table
from appliance.tables.text_bytes import strip
from appliance.tables.value_matching import normalize_value

_NUMBER_OR_DATE = re.compile(r"\W*\d[\d\W]*(e[+-]?\d+|t\d[\d\W]*z?)?")
_EMAIL = re.compile(r"\S+@\S+\.\w+")


def require_header(table: Table) -> None:
    """Raise OperatorError if the column names look like a title or a row of data."""
    if doubt := _find_doubt(table):
        raise OperatorError(
            f"{table.file.path} may have a title or a row of data in place of its header: {doubt}. "
            "Start the file with one line of column names, or pass --has-header if it already does"
        )


def _has_cell(column: pa.ChunkedArray, text: str) -> bool:
    cells = strip(readable_text(column))
    return bool(pc.any(pc.equal(cells, text)).as_py())


def _find_doubt(table: Table) -> str | None:
    for name in filter(table.has_header, table.names):
        normalized = normalize_value(name)
        if _NUMBER_OR_DATE.fullmatch(normalized) or _EMAIL.fullmatch(normalized):
            return f'the column name "{escape_unprintable(name[:MAX_VALUE_CHARS])}" looks like a value'

    named = filter(table.has_header, table.names)
    repeating = [name for name in named if 2 * table.summary(name).distinct <= table.num_rows]
    recurring = [name for name, column in table.raw_columns(repeating) if _has_cell(column, name)]
    if len(recurring) > max(1, len(repeating) / 2):
        return "the names of most categories also occur as their values"

    # R and pandas don't name their first column, which has the row numbers.
    unnamed = [name for name in table.names[1:] if not table.has_header(name) and value_counts(table, name)]
    if len(unnamed) >= sum(map(table.has_header, table.names)):
        return "half or more of the columns have no name"
    return None
