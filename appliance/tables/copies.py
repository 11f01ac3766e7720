"""Counts the rows of a table that repeat an earlier row. The result stays at the site."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.equal_rows import are_equal_by_chance, combine_codes, encode_cells
from appliance.tables.row_identity import identifying_codes
from appliance.tables.table import Table

MAX_DISTINCT_SHARE = 0.5
"""In a table with few distinct rows, at most this share of the rows is distinct."""
_MIN_COPIES = 5
_MIN_COPY_SHARE = 0.01
"""Copies below both limits get no warning, because many sound tables have one or two."""
_MAX_TIE_SHARE = 0.25
"""In one or two columns, a rounded measurement looks like an identifier, so this share of copies is tolerated."""


@dataclass(frozen=True, slots=True)
class Copies:
    """The copies in one table.

    Attributes:
        count: the number of rows that equal an earlier row.
        are_expected: whether the columns have so few values that different people have equal rows.
        rule: the value of ``split.copies`` that suits the table.
        warnings: what the site is told; empty if the copies are very few, or expected.
    """

    count: int = 0
    are_expected: bool = False
    rule: Literal["together", "separate"] = "together"
    warnings: list[str] = field(default_factory=list)


def copy_warnings(table: Table) -> list[str]:
    """Return the warnings of ``count_copies``. A damaged column that the study does not use is no error."""
    try:
        return count_copies(table).warnings
    except OperatorError as error:
        return [f"copies of rows can't be counted: {error}"]


def count_copies(table: Table, columns: Collection[str] | None = None) -> Copies:
    """Compare the rows in some study columns; by default, in all except row numbers and export dates."""
    if columns is None:
        codes = identifying_codes(table)
    else:
        names = list(table.find_columns(columns).values())
        codes = {name: encode_cells(column) for name, column in table.raw_columns(names)}
    if not codes:
        return Copies()

    rows = table.filled_rows()
    compared = [column[rows] for column in codes.values()]
    _, originals = np.unique(combine_codes(compared), return_index=True)
    copies = np.delete(rows, originals)
    if not len(copies):
        return Copies()

    if are_equal_by_chance(compared):
        has_few_rows = len(originals) <= MAX_DISTINCT_SHARE * len(rows)
        return Copies(count=len(copies), are_expected=True, rule="separate" if has_few_rows else "together")

    are_isolated = len(copies) < min(_MIN_COPIES, _MIN_COPY_SHARE * len(rows))
    may_be_ties = len(compared) <= 2 and len(copies) < _MAX_TIE_SHARE * len(rows)
    if are_isolated or may_be_ties:
        return Copies(count=len(copies))

    text = f"{len(copies)} of {len(rows)} rows are copies of other rows"
    if ignored := [name for name in table.names if name not in codes]:
        listed = escape_unprintable(", ".join(ignored))[:100]
        text += f", apart from {listed}"

    first = table.location(int(copies[0]))
    warning = (
        f"{text}; the first is {first}. Each copy counts as a case. "
        "If an export ran twice, or a join or several snapshots repeat rows, export the table again"
    )
    return Copies(count=len(copies), warnings=[warning])
