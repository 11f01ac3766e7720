"""The description of a dataset that a site publishes to the other members. It never enters the log."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from appliance.common.text_sanitizing import escape_unprintable

MAX_DESCRIBED_COLUMNS = 2000
MAX_NAME_CHARS = 200
MAX_VALUES = 20
MAX_VALUE_CHARS = 60
MAX_UNITS = 8

ColumnType = Literal["number", "date", "category", "identifier", "text", "unknown"]
_Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_CHARS)]
_Value = Annotated[str, Meta(min_length=1, max_length=MAX_VALUE_CHARS)]


def is_printable(text: str) -> bool:
    return escape_unprintable(text) == text


class DescribedColumn(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A column as a study sees it, after the site's mapping of names and values.

    Attributes:
        type: ``unknown`` if the column has too few values or can't be read, or if the dataset has a privacy budget.
        values: the frequent values of a category, or of a number that has only a few whole values, such as 0 and 1.
            Their order says nothing about their frequencies.
        has_other_values: whether the column has values besides ``values``; False if none are listed.
        is_group: whether this identifier says which rows belong to one person.
        units: the units to which the site's node.toml converts the column.
    """

    name: _Name
    type: ColumnType
    values: Annotated[tuple[_Value, ...], Meta(max_length=MAX_VALUES)] = ()
    has_other_values: bool = False
    is_group: bool = False
    units: Annotated[tuple[_Value, ...], Meta(max_length=MAX_UNITS)] = ()

    def __post_init__(self) -> None:
        if not all(map(is_printable, (self.name, *self.values, *self.units))):
            raise ValueError("a column has unprintable characters")
        if len(set(self.values)) < len(self.values):
            raise ValueError("a column repeats a value")


class DataDescription(Struct, frozen=True, kw_only=True):
    """A site's table, as it was on the day ``published``.

    Attributes:
        published: the date in UTC, as YYYY-MM-DD.
        rows: the row count, rounded down; 0 if the table is too small for any count, and None with a privacy budget.
        has_budget: whether the dataset has a privacy budget, so that nothing was derived from its rows.
    """

    published: Annotated[str, Meta(pattern=r"\A[0-9]{4}-[0-9]{2}-[0-9]{2}\Z")]
    rows: Annotated[int, Meta(ge=0, le=10**12)] | None
    has_budget: bool = False
    columns: Annotated[tuple[DescribedColumn, ...], Meta(min_length=1, max_length=MAX_DESCRIBED_COLUMNS)]

    def __post_init__(self) -> None:
        names = {column.name for column in self.columns}
        if len(names) < len(self.columns):
            raise ValueError("a description repeats a column")
