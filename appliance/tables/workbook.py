"""Loads the cells of one sheet of an .xlsx workbook, in memory that grows with its content and not with its extent."""

import bisect
import io
import posixpath
import re
import zipfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.toml_text import format_setting

_CELL = re.compile(
    rb"""(?P<start><(?:\w+:)?c\s[^>]*?\br=["'])(?P<column>[A-Z]{1,3})(?P<row>\d{1,7})(?=["'][^>]*(?<!/)>)"""
)
"""The opening tag of a cell with content, up to its reference, such as B7."""
_CELL_WITHOUT_REFERENCE = re.compile(rb"<(?:\w+:)?c(?:>|\s(?![^>]*\br=))")
_VALUE = re.compile(rb"[^>]</(?:\w+:)?[vt]>")
_SHARED_MEMBER = re.compile(r"(?i)(workbook\.xml(\.rels)?|styles\.xml|strings\.xml|/\.rels)$")
"""The members of the archive that are needed to read any sheet."""
_ALL_NUMBERS = range(1, 2**32)
_CHUNK_BYTES = 2**20
_SMALL_AREA = 10**6
_MAX_AREA_PER_CELL = 200


@dataclass(frozen=True, slots=True)
class Sheet:
    """A rectangle of cells, which may skip empty rows and columns.

    Attributes:
        row_numbers, column_numbers: the position in the sheet of each row and each column of ``rows``, from 1.
        merged: the rows and columns of ``rows`` that each merged range covers.
    """

    name: str
    rows: list[list[Any]]
    row_numbers: Sequence[int]
    column_numbers: Sequence[int]
    merged: list[tuple[range, range]]
    warnings: list[str]

    def cell_name(self, row: int, column: int) -> str:
        """Return the name, such as B7, of the cell ``rows[row][column]``."""
        letters = _column_letters(self.column_numbers[column])
        return f"{letters}{self.row_numbers[row]}"


def load_sheet(path: Path, wanted: str) -> Sheet:
    """Load the sheet ``wanted``, or else the first visible sheet that has content. Raises OperatorError."""
    try:
        import python_calamine as calamine  # noqa: PLC0415 - a trainer's own Python may lack it
    except ImportError:
        raise OperatorError(f"{path} is a workbook", remedy="install python-calamine, or save it as CSV") from None

    options = {}
    if hasattr(calamine, "MergedCellsNotLoaded"):  # before 0.12, it has no such option and always loads them
        options["load_merged_cells"] = True

    try:
        with zipfile.ZipFile(path) as archive:
            name, member, warnings = _choose_sheet(path, archive, wanted)
            compacted, rows, columns = _compact(path, archive, member, warnings)
        source = compacted or path.open("rb")
        with source as file, calamine.CalamineWorkbook.from_filelike(file) as book:
            sheet = book.get_sheet_by_name(name, **options)
    except (calamine.CalamineError, ET.ParseError, KeyError) as error:
        reason = escape_unprintable(str(error))
        raise OperatorError(f"{path} is a damaged workbook ({reason})") from None
    if sheet.start is None:
        raise OperatorError(f"{path}: the sheet {escape_unprintable(name)} is empty")

    cells = sheet.to_python()
    top, left = sheet.start
    rows = rows[top : top + len(cells)]
    columns = columns[left : left + len(cells[0])]
    for row in cells:
        del row[len(columns) :]  # the spare column of ``_renumber_cells``, if there is one

    merged = []
    merged_ranges = sheet.merged_cell_ranges or []
    for (first_row, first_column), (last_row, last_column) in merged_ranges:
        row_span = _span(rows, first_row, last_row)
        column_span = _span(columns, first_column, last_column)
        if row_span and column_span:
            merged.append((row_span, column_span))

    return Sheet(name=name, rows=cells, row_numbers=rows, column_numbers=columns, merged=merged, warnings=warnings)


def _span(numbers: Sequence[int], first: int, last: int) -> range:
    """Return the indices of the sorted, one-based ``numbers`` that lie in a zero-based, inclusive range."""
    return range(bisect.bisect(numbers, first), bisect.bisect(numbers, last + 1))


def _choose_sheet(path: Path, archive: zipfile.ZipFile, wanted: str) -> tuple[str, str, list[str]]:
    """Return a sheet's name, its member of the archive, and warnings."""
    sheets, visible = _list_sheets(archive)
    if wanted:
        for name, member in sheets.items():
            if name.strip().casefold() == wanted.strip().casefold():
                return name, member, []

    used = [name for name in visible if _has_values(archive, sheets[name])]
    if not used:
        raise OperatorError(f"{path} is empty")
    if wanted and len(used) > 1:
        names = escape_unprintable(", ".join(used))[:300]
        raise OperatorError(f"{path} has no sheet {escape_unprintable(wanted)}; it has {names}")

    first = escape_unprintable(used[0])
    warnings = []
    if wanted:  # the setting is for the site's table, and this may be another file, such as one to predict
        warnings.append(f"there is no sheet {escape_unprintable(wanted)}, so the only one is read, {first}")
    elif len(used) > 1:
        warnings.append(
            f"only the first sheet is read, {first}. To read another, use --sheet, or in node.toml, under this data, "
            f"set {format_setting('sheet', used[1])}"
        )
    return used[0], sheets[used[0]], warnings


def _list_sheets(archive: zipfile.ZipFile) -> tuple[dict[str, str], list[str]]:
    """Return each worksheet's member of the archive by the sheet's name, and the names of the visible sheets."""
    book = _read_xml(archive, "xl/workbook.xml")
    relationships = _read_xml(archive, "xl/_rels/workbook.xml.rels")
    targets = {}
    for relationship in relationships:
        if relationship.get("Type", "").endswith("/worksheet"):
            targets[relationship.get("Id")] = relationship.get("Target", "")

    members = {name.lower(): name for name in archive.namelist()}
    sheets = {}
    visible = []
    for sheet in book.iterfind(".//{*}sheet"):
        target = targets.get(_relationship_id(sheet))
        if not target:
            continue
        if not target.startswith("xl/"):
            target = posixpath.join("xl", target)
        member = posixpath.normpath(target).lstrip("/")

        name = sheet.attrib["name"]
        sheets[name] = members.get(member.lower(), member)
        if sheet.get("state", "visible") == "visible":
            visible.append(name)
    return sheets, visible


def _read_xml(archive: zipfile.ZipFile, member: str) -> ET.Element:
    content = archive.read(member).lstrip()
    # Expat resolves no external entities, and limits the expansion of others.
    return ET.fromstring(content)  # noqa: S314 - see above


def _relationship_id(sheet: ET.Element) -> str:
    """Return a sheet's attribute ``id`` in any namespace, or "" if it has none."""
    for key, value in sheet.items():
        if key.endswith("}id"):
            return value
    return ""


def _has_values(archive: zipfile.ZipFile, member: str) -> bool:
    with archive.open(member) as file:
        while chunk := file.read(_CHUNK_BYTES):
            if _VALUE.search(chunk):
                return True
    return False


def _compact(
    path: Path, archive: zipfile.ZipFile, member: str, warnings: list[str]
) -> tuple[io.BytesIO | None, Sequence[int], Sequence[int]]:
    """Remove the empty rows and columns of a sparse sheet, because calamine allocates every cell. Adds to ``warnings``.

    Returns:
        The new workbook, or None if the sheet stays as it is; and the numbers of the rows and columns that remain.
    """
    unchanged = (None, _ALL_NUMBERS, _ALL_NUMBERS)
    content = archive.read(member)
    rows, cell_counts = _find_cells(content)
    if not rows:
        return unchanged

    columns = sorted(cell_counts, key=_column_number)
    area = rows[-1] * _column_number(columns[-1])
    compacted_area = len(rows) * len(columns)
    max_area = max(_SMALL_AREA, _MAX_AREA_PER_CELL * cell_counts.total())
    is_dense = area <= min(max_area, 4 * compacted_area)
    if area <= _SMALL_AREA or is_dense or _CELL_WITHOUT_REFERENCE.search(content):
        return unchanged

    last_cell = f"{columns[-1].decode()}{rows[-1]}"
    warning = f"the sheet extends to {last_cell}; delete the cells outside the table"
    kept = columns
    if compacted_area > max_area:  # such as a header that was filled to the last column
        kept = [column for column in columns if cell_counts[column] > 1]
        if len(rows) * len(kept) > max_area or not kept:
            raise OperatorError(f"{path}: {warning}")
        warning += ". Columns with only one cell are left out"
    warnings.append(warning)

    content = _renumber_cells(content, rows, columns, kept)
    column_numbers = [_column_number(column) for column in kept]
    return _with_only_sheet(archive, member, content), rows, column_numbers


def _find_cells(content: bytes) -> tuple[list[int], Counter[bytes]]:
    """Return the sorted numbers of the rows that a sheet's XML uses, and the number of cells by column letters."""
    rows = set[int]()
    cell_counts = Counter[bytes]()
    for cell in _CELL.finditer(content):
        cell_counts[cell["column"]] += 1
        rows.add(int(cell["row"]))
    return sorted(rows), cell_counts


def _renumber_cells(content: bytes, rows: list[int], columns: list[bytes], kept: list[bytes]) -> bytes:
    """Return a sheet's XML without gaps between ``rows`` and between the ``kept`` columns.

    All other columns move to one spare column on the right, which ``load_sheet`` cuts off.
    """
    new_rows = {row: b"%d" % number for number, row in enumerate(rows, start=1)}
    spare_column = _column_letters(len(kept) + 1).encode()
    new_columns = dict.fromkeys(columns, spare_column)
    for number, column in enumerate(kept, start=1):
        new_columns[column] = _column_letters(number).encode()

    def move(cell: re.Match[bytes]) -> bytes:
        column = new_columns[cell["column"]]
        row = new_rows[int(cell["row"])]
        return cell["start"] + column + row

    return _CELL.sub(move, content)


def _with_only_sheet(archive: zipfile.ZipFile, member: str, content: bytes) -> io.BytesIO:
    """Return a copy of a workbook in which the sheet ``member`` has new content, without the other sheets."""
    workbook = io.BytesIO()
    with zipfile.ZipFile(workbook, "w") as copy:
        copy.writestr(member, content)
        for name in archive.namelist():
            if name != member and _SHARED_MEMBER.search(name):
                copy.writestr(name, archive.read(name))
    workbook.seek(0)
    return workbook


def _column_number(letters: bytes) -> int:
    """Return a column's number: 1 for A, and 27 for AA."""
    number = 0
    for letter in letters:
        digit = letter - ord("A") + 1
        number = 26 * number + digit
    return number


def _column_letters(number: int) -> str:
    """Return a column's letters: A for 1, and AA for 27."""
    letters = ""
    while number:
        number, offset = divmod(number - 1, 26)
        letters = chr(ord("A") + offset) + letters
    return letters
