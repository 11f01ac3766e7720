"""The result of an analysis: named tables, encoded as JSON that has the same bytes at every site."""

import json
import math
import re
from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
from msgspec import Struct

from appliance.common.errors import OperatorError

Cell = bool | int | float | str | None
_TABLE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
"""A table's name is also the name of its files."""


class TermTest(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A chi-squared test of a term. ``p`` is added for display, like the other p-values."""

    kind: str
    term: str
    statistic: float
    df: int
    p: float | None = None


class Layout(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How to show a table.

    Attributes:
        title: that of its plot; empty for none, and None for the table's.
        labels: the names of columns, and of values by ``column=value``.
        times: those at which to show a curve.
        dates: the columns whose numbers are days since 1970.
    """

    title: str | None = None
    labels: dict[str, str] = {}
    times: list[float] = []
    dates: list[str] = []


class ResultTable(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One table of a result.

    Attributes:
        columns: lists of equal length, by name. NaN becomes None.
        title: one line that says what the table shows.
        rows, rows_left_out: the numbers of rows that were used and were not. A suppressed count is a string.
        method: the built-in method that produced it, which selects its derived columns and its plot.
        details: further values, such as the number of events.
        error: the reason why this table could not be computed. The other tables are valid.
        sites: the number of sites that have rows in it, if known.
        warnings: what a reader must know before relying on it.
        covariance: that of a regression's estimates, in their order.
    """

    columns: dict[str, list[Cell]] = {}
    title: str = ""
    rows: int | str | None = None
    rows_left_out: int | str | None = None
    method: str = ""
    details: dict[str, Cell] = {}
    error: str = ""
    sites: int | None = None
    warnings: list[str] = []
    covariance: list[list[float]] = []
    tests: list[TermTest] = []
    layout: Layout | None = None

    def __post_init__(self) -> None:
        if len({len(column) for column in self.columns.values()}) > 1:
            raise ValueError("the columns of a table differ in length")


def encode_tables(tables: object) -> bytes:
    """Encode what an analysis has returned: by name, a ``ResultTable`` or only its columns. Raises ValueError."""
    if not isinstance(tables, Mapping) or not all(isinstance(each, Mapping | ResultTable) for each in tables.values()):
        raise ValueError('it must return tables by name, such as {"age": {"mean": [61.5]}}; not a DataFrame')
    plain = {
        name: _to_builtins(msgspec.structs.asdict(table) if isinstance(table, ResultTable) else {"columns": table})
        for name, table in tables.items()
    }
    # The standard library formats a float in the same way in every version.
    return json.dumps(msgspec.to_builtins(_validate(plain)), separators=(",", ":")).encode()


def decode_tables(content: bytes) -> dict[str, ResultTable]:
    """Decode a committed result. Raises OperatorError."""
    try:
        return _validate(msgspec.json.decode(content))
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise OperatorError(f"the result can't be read: {error}") from None


def _validate(plain: object) -> dict[str, ResultTable]:
    try:
        tables = msgspec.convert(plain, dict[str, ResultTable])
    except msgspec.ValidationError as error:
        raise ValueError(
            f"{error}; a column is a list or a NumPy array of numbers or strings, and rows is an integer"
        ) from None
    if not all(map(_TABLE_NAME.fullmatch, tables)) or len({name.lower() for name in tables}) < len(tables):
        raise ValueError("the names of tables must differ, and consist of up to 64 letters, digits, - and _")
    return tables


def _to_builtins(value: Any) -> object:
    if isinstance(value, np.ndarray | np.generic):
        return _to_builtins(value.tolist()) if value.dtype != np.longdouble else _to_builtins(value.astype(float))
    if isinstance(value, TermTest | Layout):
        return _to_builtins(msgspec.structs.asdict(value))
    if isinstance(value, Mapping):
        return {key: _to_builtins(item) for key, item in value.items()}
    if isinstance(value, list | tuple | range):
        return [_to_builtins(item) for item in value]
    if isinstance(value, float) and math.isinf(value):
        raise ValueError("it contains an infinite number")
    return None if isinstance(value, float) and math.isnan(value) else value
