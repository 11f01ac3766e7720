"""Prints the tables of an analysis, for ``study result``, ``simulate``, ``evidence`` and the demo."""

import shutil
from collections.abc import Iterator, Mapping, Sequence

from rich.cells import cell_len
from rich.table import Table
from rich.text import Text

from appliance.analysis.display.tables import DisplayTable, display_table
from appliance.analysis.result import ResultTable
from appliance.cli.shared.rendering import console, table
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.api.results import add_inference

_COLUMN_GAP = 2
_MIN_WIDTH = 40
_HEADING_WIDTH, _MAX_WORD_WIDTH = 14, 24
_MIN_LABEL_WIDTH = 17
"""The first column is wrapped to this width before a table is divided."""


def print_tables(tables: Mapping[str, ResultTable], sites: Sequence[str]) -> None:
    """Print each table, or its error. The tables may be as committed, or have their intervals and p-values."""
    output = console()
    output.width = max(_MIN_WIDTH, shutil.get_terminal_size().columns)
    for index, (name, each) in enumerate(tables.items()):
        shown = display_table(name, add_inference(each), sites)
        parts = [_text(shown.title, "bold"), *[_text(shown.facts)] * bool(shown.facts)]
        if shown.error:
            parts.append(_text(f"failed: {shown.error}", "red"))
        with output.capture() as capture:
            for part in (*parts, *_blocks(shown, output.width), *map(_text, shown.notes)):
                output.print(part)
        lines = [""] * bool(index) + [line.rstrip() for line in capture.get().splitlines()]
        print(*lines, sep="\n", file=output.file)


def _text(text: str, style: str = "") -> Text:
    return Text(escape_unprintable(text), style)


def _blocks(shown: DisplayTable, width: int) -> Iterator[Table | Text]:
    """Yield the table, in several blocks of columns if it is too wide. Each block repeats the first column."""
    if not shown.headings:
        return
    columns = [[escape_unprintable(cell) for cell in each] for each in zip(shown.headings, *shown.rows, strict=True)]
    widths = [_column_width(column, width - _MIN_LABEL_WIDTH - _COLUMN_GAP) for column in columns]
    label_width = max(map(cell_len, columns[0]))
    groups: list[list[int]] = [[]]
    for index in range(1, len(columns)):
        needed = sum(widths[each] + _COLUMN_GAP for each in (*groups[-1], index))
        if groups[-1] and needed + min(label_width, _MIN_LABEL_WIDTH) > width:
            groups.append([])
        groups[-1].append(index)
    for group in groups:
        block = table()
        block.padding, block.pad_edge = (0, _COLUMN_GAP - 1, 0, 0), False  # the divider is one more space
        rest = width - sum(widths[index] + _COLUMN_GAP for index in group)
        block.add_column(Text(columns[0][0]), width=max(1, min(label_width, rest)), overflow="fold")
        for index in group:
            block.add_column(Text(columns[index][0]), width=widths[index], justify="right", overflow="fold")
        for row in range(1, len(columns[0])):
            block.add_row(*(Text(columns[index][row]) for index in (0, *group)))
        yield from [Text()] * (group is not groups[0])
        yield block


def _column_width(column: list[str], limit: int) -> int:
    """Return the width at which no cell wraps, within the limit. A long heading may wrap."""
    heading, *cells = column
    words = [min(cell_len(word), _MAX_WORD_WIDTH) for word in heading.split()]
    return min(limit, max([1, min(cell_len(heading), _HEADING_WIDTH), *words, *map(cell_len, cells)]))
