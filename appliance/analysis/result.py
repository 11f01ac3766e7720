"""The result of an analysis: named tables, encoded as JSON that has the same bytes at every site."""

import json
import math
import re
from collections.abc import Mapping, Sequence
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
        title: the title of the table's plot. With "", the plot has no title; with None, it has the table's title.
        labels: the display names of columns, and of values, whose keys are ``column=value``.
        times: the times at which to show the values of a survival curve.
        dates: the columns whose numbers are days since 1970.
    """

    title: str | None = None
    labels: dict[str, str] = {}
    times: list[float] = []
    dates: list[str] = []


class ResultTable(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One table of an analysis's result. A plain dictionary of columns also works.

    ```python
    ResultTable(columns={"mean": [61.5]}, title="Age in years", rows=412)
    ```

    Each attribute is also an optional argument.
    See docs/reference/operator-api.md#get-v1studiesnameresult-the-result-of-an-analysis.

    Attributes:
        columns: Equally long lists of numbers or strings, by name. NaN becomes None.
        title: One line that says what the table shows.
        rows: The number of rows that were used. A suppressed count is a string.
        rows_left_out: The number of rows that were not used. A suppressed count is a string.
        details: Further values, such as the number of events.
        error: The reason why this table could not be computed. The other tables are valid.
        method: Reserved for the name of the built-in method, which selects the derived columns and the plot.
        sites: Reserved for built-in methods: the number of sites that have rows in the table, or None if unknown.
        warnings: Reserved for built-in methods: what a reader must know before relying on the table.
        covariance: Reserved for built-in methods: the covariance matrix of a regression's estimates, in their order.
        tests: Reserved for built-in methods: the chi-squared tests of a regression's terms.
        layout: Reserved for built-in methods: how to show the table.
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
        lengths = {len(column) for column in self.columns.values()}
        if len(lengths) > 1:
            raise ValueError("the columns of a table differ in length")

    def records(self) -> list[dict[str, Any]]:
        """Return a new dictionary for each row, with its cells by the names of their columns."""
        cells_by_row = zip(*self.columns.values(), strict=True)
        return [dict(zip(self.columns, cells, strict=True)) for cells in cells_by_row]

    def with_records(self, records: Sequence[Mapping[str, Cell]]) -> "ResultTable":
        """Return a copy with the same columns, and these rows."""
        columns = {name: [record[name] for record in records] for name in self.columns}
        return msgspec.structs.replace(self, columns=columns)


def encode_tables(tables: object) -> bytes:
    """Encode what an analysis has returned: by name, a ``ResultTable`` or only its columns. Raises ValueError."""
    problem = 'it must return tables by name, such as {"age": {"mean": [61.5]}}; not a DataFrame'
    if not isinstance(tables, Mapping):
        raise ValueError(problem)
    if not all(isinstance(table, Mapping | ResultTable) for table in tables.values()):
        raise ValueError(problem)

    plain = {}
    for name, table in tables.items():
        if isinstance(table, ResultTable):
            fields = msgspec.structs.asdict(table)
        else:
            fields = {"columns": table}
        plain[name] = _to_builtins(fields)

    validated = msgspec.to_builtins(_validate(plain))
    # The standard library formats a float in the same way in every version.
    return json.dumps(validated, separators=(",", ":")).encode()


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

    has_valid_names = all(_TABLE_NAME.fullmatch(name) for name in tables)
    distinct_names = {name.lower() for name in tables}
    if not has_valid_names or len(distinct_names) < len(tables):
        raise ValueError("the names of tables must differ, and consist of up to 64 letters, digits, - and _")
    return tables


def _to_builtins(value: object) -> object:
    """Convert NumPy values and structs to the types of JSON. NaN becomes None, and infinity raises ValueError."""
    if isinstance(value, np.ndarray | np.generic):
        if value.dtype == np.longdouble:  # tolist would keep this type
            return _to_builtins(value.astype(float))
        return _to_builtins(value.tolist())

    if isinstance(value, TermTest | Layout):
        return _to_builtins(msgspec.structs.asdict(value))
    if isinstance(value, Mapping):
        return {key: _to_builtins(item) for key, item in value.items()}
    if isinstance(value, list | tuple | range):
        return [_to_builtins(item) for item in value]

    if isinstance(value, float) and math.isinf(value):
        raise ValueError("it contains an infinite number")
    if isinstance(value, float) and math.isnan(value):
        return None
    return value
