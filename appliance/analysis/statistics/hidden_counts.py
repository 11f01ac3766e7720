"""The counts that a result's tables hide, by the columns whose values define them."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.methods import Count, Summary
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.suppression import SMALL

ALL = "all"
"""The group of all rows."""
MISSING = "(missing)"
"""The label of the rows that lack a value."""


@dataclass(frozen=True, slots=True)
class Value:
    """The rows with one value of a column. ``label`` is ``column=value``, ``MISSING``, or the name of a number."""

    column: str
    label: str


@dataclass(frozen=True, slots=True)
class HiddenCell:
    """The hidden number of rows with a value, in a group or else in all. It may be small, or protect a small one."""

    value: Value
    group: Value | None
    is_small: bool


class HiddenCounts:
    """The hidden cells of a result. A derived column stands for its sources, because it has the same rows."""

    def __init__(self, options: Options, cells: Iterable[HiddenCell]) -> None:
        self._options = options
        self._cells = set(cells)
        for cell in list(self._cells):
            if cell.group is not None:
                self._cells.add(HiddenCell(value=cell.group, group=cell.value, is_small=cell.is_small))

    def find(self, column: str, by: str | None = None) -> list[HiddenCell]:
        """Return the hidden counts of a column's values: in the groups of ``by``, or else in all rows."""
        cells = []
        for cell in self._cells:
            if cell.group is None or by is None:
                has_grouping = cell.group is None and by is None
            else:
                has_grouping = are_related(self._options, cell.group.column, by)
            if has_grouping and are_related(self._options, cell.value.column, column):
                cells.append(cell)
        return cells

    def has_values(self, column: str, by: str | None = None) -> bool:
        """Return whether the count of any value of a column is hidden. Missing values don't count."""
        return any(cell.value.label != MISSING for cell in self.find(column, by))

    def has_group_sizes(self, required: Iterable[str], by: str) -> bool:
        """Return whether the groups' numbers of rows that have the ``required`` columns give a hidden count."""
        cells = [cell for column in required for cell in self.find(column, by)]
        return any(cell.value.label == MISSING for cell in cells)


def are_related(options: Options, first: str, second: str) -> bool:
    """Return whether two columns have a source in common."""
    return not set(options.sources(first)).isdisjoint(options.sources(second))


def find_hidden_cells(table: ResultTable, analysis: Count | Summary) -> Iterator[HiddenCell]:
    """Yield the hidden cells of a table of counts or a summary."""
    for row in table.records():
        yield from hidden_cells_of_row(row, analysis.by)


def hidden_cells_of_row(row: dict[str, Any], by: str | None) -> Iterator[HiddenCell]:
    """Yield the counts that one row of a table of counts or of a summary hides."""
    group = None
    if by is not None and row["group"] != ALL:
        group = Value(column=by, label=row["group"])

    count = row["count"]
    if is_group_size(row):
        if group is not None and isinstance(count, str):
            yield HiddenCell(value=group, group=None, is_small=count == SMALL)
        return

    column = row["variable"]
    if isinstance(row["missing"], str):
        yield HiddenCell(value=Value(column, MISSING), group=group, is_small=False)

    if row["level"] is not None:
        if isinstance(count, str):
            value = Value(column, label=f"{column}={row['level']}")
            yield HiddenCell(value=value, group=group, is_small=count == SMALL)
    elif row["median"] is None and count != SMALL:
        # A number without statistics may be other than 0, or other than 1, in only a few rows.
        yield HiddenCell(value=Value(column, column), group=group, is_small=True)


def is_group_size(row: dict[str, Any]) -> bool:
    """Return whether a row of a table of counts or of a summary has a group's number of rows."""
    return row.get("missing") is None
