"""Writes the result of an analysis to a folder: CSV files, JSON and plots."""

import importlib
import importlib.util
import re
import textwrap
from pathlib import Path

import click
import msgspec

from appliance.analysis.display.tables import DisplayTable, display_table
from appliance.analysis.result import Cell, ResultTable
from appliance.analysis.result_view import ResultView
from appliance.cli.jobs.trainer_links import require_trusted_output
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable

JSON_FILE = "result.json"
PRINTED_SUFFIX = ".printed.csv"
PLOT_SUFFIXES = (".pdf", ".svg", ".png")
_FORMULA_START = re.compile(r"[\t\r]|\s*[=@+-]")
_HARMLESS = re.compile(r"[+-]+|[+-][\d.,]+([eE][+-]?\d+)? ?%?")
"""Signs and numbers begin like a formula (CSV injection), but compute nothing."""


def write_result(result: ResultView, folder: Path) -> None:
    """Write the valid tables, their plots and the whole result, and list the files on stderr. Raises OperatorError."""
    valid = {name: table for name, table in result.tables.items() if not table.error}
    contents = {f"{name}.csv": render_csv(table).encode() for name, table in valid.items()}
    contents[JSON_FILE] = msgspec.json.format(msgspec.json.encode(result), indent=2) + b"\n"
    shown = [display_table(name, table, result.sites) for name, table in valid.items()]
    contents |= {each.name + PRINTED_SUFFIX: _render_printed(each) for each in shown if valid[each.name].method}
    plotted = [each for each in shown if each.survival or each.forest]
    notes = []
    if plotted and importlib.util.find_spec("matplotlib") is None:
        notes.append("no plots: matplotlib is not installed; to get them: pip install matplotlib")
    else:
        for each in plotted:
            plots, has_all_glyphs = importlib.import_module("appliance.analysis.display.plots").render(
                each, PLOT_SUFFIXES
            )
            contents |= {each.name + suffix: content for suffix, content in plots.items()}
            if not has_all_glyphs:
                notes.append(f"the plot's font lacks some characters; use {each.name}.svg, which has them as text")
    for name in contents:
        require_trusted_output(folder / name)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in contents.items():
            (folder / name).write_bytes(content)
    except OSError as error:
        raise OperatorError(
            f"can't write {error.filename or folder}: {error.strerror}; choose another folder"
        ) from None
    others = (name + suffix for name in result.tables for suffix in (".csv", PRINTED_SUFFIX, *PLOT_SUFFIXES))
    if stale := [name for name in others if name not in contents and (folder / name).exists()]:
        notes.append(f"not from this result, but already in the folder: {', '.join(stale)}")
    for line in (f"wrote to {folder}: {', '.join(contents)}", *notes):
        click.echo(
            textwrap.fill(escape_unprintable(line), 78, subsequent_indent="  ", break_on_hyphens=False), err=True
        )


def render_csv(table: ResultTable) -> str:
    """Return a header and the rows, with all digits. A missing value is an empty field."""
    rows = [list(table.columns), *zip(*table.columns.values(), strict=True)]
    return "".join((",".join(map(_field, row)) or '""') + "\n" for row in rows)  # readers skip an empty line


def _render_printed(shown: DisplayTable) -> bytes:
    """Return the table as it is printed. A spreadsheet needs the byte order mark, and takes a minus sign for text."""
    notes = [[line, *[""] * (len(shown.headings) - 1)] for line in (shown.facts, *shown.notes)]
    rows = (
        [re.sub(r"(?<![^ (\[])-(?=\d)", "\N{MINUS SIGN}", cell) for cell in row]
        for row in (shown.headings, *shown.rows, *notes)
    )
    return "".join(",".join(map(_field, row)) + "\n" for row in rows).encode("utf-8-sig")


def _field(cell: Cell) -> str:
    """Text is quoted, with an apostrophe before what a spreadsheet would run as a formula."""
    if not isinstance(cell, str):
        return "" if cell is None else repr(cell)
    is_formula = _FORMULA_START.match(cell) and not _HARMLESS.fullmatch(cell)
    return '"' + ("'" if is_formula else "") + cell.replace('"', '""') + '"'
