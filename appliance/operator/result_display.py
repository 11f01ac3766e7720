"""Result tables as text for a reader, shared by the terminal and the console."""

from collections.abc import Sequence

from msgspec import Struct

from appliance.analysis.result import ResultTable


class DisplayTable(Struct, frozen=True):
    name: str
    title: str
    facts: str
    headings: list[str] = []
    rows: list[list[str]] = []
    notes: list[str] = []
    error: str = ""


def display_table(name: str, table: ResultTable, sites: Sequence[str]) -> DisplayTable:
    rows = [[str(cell) for cell in row] for row in zip(*table.columns.values(), strict=True)]
    return DisplayTable(name, table.title, f"{len(sites)} sites", list(table.columns), rows, error=table.error)
