"""Writes a result to a folder: the CSV format, and the CSV files, JSON and plots of an analysis."""

import importlib.util
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import click
import msgspec

from appliance.analysis.display.tables import DisplayTable, display_tables
from appliance.analysis.result import Cell
from appliance.analysis.result_view import ResultView
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.system.installation import install_advice
from appliance.trainer_jobs.trainer_links import require_trusted_output

JSON_FILE = "result.json"
PRINTED_SUFFIX = ".printed.csv"
PLOT_SUFFIXES = (".pdf", ".svg", ".png")
_FORMULA_START = re.compile(r"[\t\r]|\s*[=@+-]")
_HARMLESS = re.compile(r"[+-]+|[+-][\d.,]+([eE][+-]?\d+)? ?%?")
"""Signs and numbers begin like a formula (CSV injection), but compute nothing."""
_NEGATIVE_SIGN = re.compile(r"(?<![^ (\[])-(?=\d)")
"""A hyphen before a digit, at the start of a cell or after a space or an opening bracket."""


def write_result(result: ResultView, folder: Path, other_files: Mapping[str, bytes] | None = None) -> None:
    """Write the valid tables, their plots and the whole result, and list the files on stderr. Raises OperatorError."""
    contents, notes = _render_files(result)
    optional_files = []
    for table_name in result.tables:
        optional_files += [table_name + suffix for suffix in (".csv", PRINTED_SUFFIX, *PLOT_SUFFIXES)]
    if other_files:
        contents = {**other_files, **contents}
    listing = f"wrote to {folder}: {', '.join(contents)}"
    write_files(contents, folder, [listing, *notes], optional_files)


def write_files(contents: Mapping[str, bytes], folder: Path, notes: Sequence[str], optional: Iterable[str]) -> None:
    """Write files by name, and then print the notes on stderr. Raises OperatorError.

    Args:
        optional: the names of files that another result may have left in the folder.
    """
    for name in contents:
        require_trusted_output(folder / name)

    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in contents.items():
            (folder / name).write_bytes(content)
    except OSError as error:
        path = error.filename or folder
        raise OperatorError(f"can't write {path}: {error.strerror}", remedy="choose another folder") from None

    lines = list(notes)
    stale = [name for name in optional if name not in contents and (folder / name).exists()]
    if stale:
        lines.append(f"not from this result, but already in the folder: {', '.join(stale)}")

    for line in lines:
        click.echo(wrap(escape_unprintable(line), indent=2, width=78), err=True)


def _render_files(result: ResultView) -> tuple[dict[str, bytes], list[str]]:
    """Return the content of each file by its name, and notes for the operator about the plots."""
    valid = {name: table for name, table in result.tables.items() if not table.error}
    contents = {f"{name}.csv": render_csv(table.columns).encode() for name, table in valid.items()}
    contents[JSON_FILE] = render_json(result)

    shown_tables = display_tables(valid, result.sites)
    for shown in shown_tables:
        if valid[shown.name].method:
            contents[shown.name + PRINTED_SUFFIX] = _render_printed(shown)

    plotted = [shown for shown in shown_tables if shown.survival or shown.forest]
    if not plotted:
        return contents, []
    if importlib.util.find_spec("matplotlib") is None:
        return contents, [f"no plots: matplotlib is not installed; {install_advice('matplotlib')}"]
    from appliance.analysis.display.plots import render  # noqa: PLC0415 - needs matplotlib

    notes = []
    for shown in plotted:
        plots, has_all_glyphs = render(shown, PLOT_SUFFIXES)
        for suffix, content in plots.items():
            contents[shown.name + suffix] = content
        if not has_all_glyphs:
            notes.append(f"the plot's font lacks some characters; use {shown.name}.svg, which has them as text")
    return contents, notes


def render_json(result: msgspec.Struct) -> bytes:
    return msgspec.json.format(msgspec.json.encode(result), indent=2) + b"\n"


def render_csv(columns: Mapping[str, Sequence[Cell]]) -> str:
    """Return a header and the rows, with all digits. A missing value is an empty field."""
    header = list(columns)
    rows = zip(*columns.values(), strict=True)
    lines = []
    for row in [header, *rows]:
        line = ",".join(map(_field, row))
        if not line:
            line = '""'  # readers skip an empty line
        lines.append(line + "\n")
    return "".join(lines)


def _render_printed(shown: DisplayTable) -> bytes:
    """Return the table as it is printed, in CSV.

    A spreadsheet needs the byte order mark to detect UTF-8. Negative numbers get a Unicode minus sign, so that a
    spreadsheet reads their cells as text, and not as formulas.
    """
    padding = [""] * (len(shown.headings) - 1)
    note_rows = [[note, *padding] for note in (shown.facts, *shown.notes)]

    lines = []
    for row in (shown.headings, *shown.rows, *note_rows):
        cells = [_NEGATIVE_SIGN.sub("\N{MINUS SIGN}", cell) for cell in row]
        line = ",".join(map(_field, cells))
        lines.append(line + "\n")
    return "".join(lines).encode("utf-8-sig")


def _field(cell: Cell) -> str:
    """Return a CSV field. Text is quoted, with an apostrophe before what a spreadsheet would run as a formula."""
    if cell is None:
        return ""
    if not isinstance(cell, str):
        return repr(cell)

    text = cell.replace('"', '""')
    if _FORMULA_START.match(cell) and not _HARMLESS.fullmatch(cell):
        text = "'" + text
    return f'"{text}"'
