"""Prints the tables of an analysis, for ``study result``, ``simulate``, ``evidence`` and the demo."""

import shutil
from collections.abc import Iterator, Mapping, Sequence

from rich.cells import cell_len
from rich.table import Table
from rich.text import Text

from appliance.analysis.display.tables import DisplayTable, display_tables
from appliance.analysis.result import ResultTable
from appliance.cli.shared.rendering import console, table
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.api.results import add_inference

_COLUMN_GAP = 2
_MIN_WIDTH = 40
_HEADING_WIDTH = 14
_MAX_WORD_WIDTH = 24
_MIN_LABEL_WIDTH = 17
"""The first column is wrapped to this width before a table is divided."""


def print_tables(tables: Mapping[str, ResultTable], sites: Sequence[str]) -> None:
    """Print each table, or its error. The tables may be as committed, or have their intervals and p-values."""
    output = console()
    output.width = max(_MIN_WIDTH, shutil.get_terminal_size().columns)

    with_intervals = {name: add_inference(result) for name, result in tables.items()}
    for index, shown in enumerate(display_tables(with_intervals, sites)):
        parts: list[Table | Text] = [_text(shown.title, "bold")]
        if shown.facts:
            parts.append(_text(shown.facts))
        if shown.error:
            parts.append(_text(f"failed: {shown.error}", "red"))
        parts += _blocks(shown, output.width)
        parts += [_text(note) for note in shown.notes]

        with output.capture() as capture:
            for part in parts:
                output.print(part)
        lines = [line.rstrip() for line in capture.get().splitlines()]
        if index > 0:
            lines.insert(0, "")
        print(*lines, sep="\n", file=output.file)


def _text(text: str, style: str = "") -> Text:
    return Text(escape_unprintable(text), style)


def _blocks(shown: DisplayTable, width: int) -> Iterator[Table | Text]:
    """Yield the table, in several blocks of columns if it is too wide. Each block repeats the first column."""
    if not shown.headings:
        return

    columns = []  # each is its heading, followed by its cells
    for cells in zip(shown.headings, *shown.rows, strict=True):
        columns.append([escape_unprintable(cell) for cell in cells])
    labels, *value_columns = columns
    label_width = max(map(cell_len, labels))
    max_column_width = width - _MIN_LABEL_WIDTH - _COLUMN_GAP
    widths = [_column_width(column, max_column_width) for column in value_columns]
    groups = _group_columns(widths, available=width - min(label_width, _MIN_LABEL_WIDTH))

    for number, group in enumerate(groups):
        block = table()
        block.padding = (0, _COLUMN_GAP - 1, 0, 0)  # the divider is one more space
        block.pad_edge = False

        values_width = sum(widths[index] + _COLUMN_GAP for index in group)
        fitted_label_width = min(label_width, width - values_width)
        block.add_column(Text(labels[0]), width=max(1, fitted_label_width), overflow="fold")
        for index in group:
            heading = value_columns[index][0]
            block.add_column(Text(heading), width=widths[index], justify="right", overflow="fold")
        for row in range(1, len(labels)):
            values = [Text(value_columns[index][row]) for index in group]
            block.add_row(Text(labels[row]), *values)

        if number > 0:
            yield Text()
        yield block


def _group_columns(widths: Sequence[int], available: int) -> list[list[int]]:
    """Divide the columns' indices into consecutive groups that fit the available width, or have a single column."""
    groups: list[list[int]] = [[]]
    used = 0
    for index, width in enumerate(widths):
        needed = width + _COLUMN_GAP
        if groups[-1] and used + needed > available:
            groups.append([])
            used = 0
        groups[-1].append(index)
        used += needed
    return groups


def _column_width(column: list[str], limit: int) -> int:
    """Return the width at which no cell wraps, within the limit. A long heading may wrap."""
    heading, *cells = column
    heading_width = min(cell_len(heading), _HEADING_WIDTH)
    word_widths = [min(cell_len(word), _MAX_WORD_WIDTH) for word in heading.split()]
    cell_widths = [cell_len(cell) for cell in cells]
    needed = max(1, heading_width, *word_widths, *cell_widths)
    return min(limit, needed)
