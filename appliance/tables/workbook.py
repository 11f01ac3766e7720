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

_CELL = re.compile(rb"""(<(?:\w+:)?c\s[^>]*?\br=["'])([A-Z]{1,3})(\d{1,7})(?=["'][^>]*(?<!/)>)""")
_CELL_WITHOUT_PLACE = re.compile(rb"<(?:\w+:)?c(?:>|\s(?![^>]*\br=))")
_VALUE = re.compile(rb"[^>]</(?:\w+:)?[vt]>")
_CHUNK_BYTES = 2**20
_SMALL_AREA, _MAX_AREA_PER_CELL = 10**6, 200


@dataclass(frozen=True, slots=True)
class Sheet:
    """A rectangle of cells, which may skip empty rows and columns.

    Attributes:
        row_numbers, column_numbers: their positions in the sheet, from 1.
        merged: the rows and columns of ``rows`` that each merged range covers.
    """

    name: str
    rows: list[list[Any]]
    row_numbers: Sequence[int]
    column_numbers: Sequence[int]
    merged: list[tuple[range, range]]
    warnings: list[str]

    def cell_name(self, row: int, column: int) -> str:
        return f"{_letters(self.column_numbers[column])}{self.row_numbers[row]}"


def load_sheet(path: Path, wanted: str) -> Sheet:
    """Load the sheet ``wanted``, or else the first visible one that has content. Raises OperatorError."""
    try:
        import python_calamine as calamine  # noqa: PLC0415 - a trainer's own Python may lack it
    except ImportError:
        raise OperatorError(f"{path} is a workbook; install python-calamine, or save it as CSV") from None
    try:
        with zipfile.ZipFile(path) as archive:
            name, member, warnings = _choose_sheet(path, archive, wanted)
            compacted, rows, columns = _compact(path, archive, member, warnings)
        with compacted or path.open("rb") as file, calamine.CalamineWorkbook.from_filelike(file) as book:
            sheet = book.get_sheet_by_name(name)
    except (calamine.CalamineError, ET.ParseError, KeyError) as error:
        raise OperatorError(f"{path} is a damaged workbook ({escape_unprintable(str(error))})") from None
    if sheet.start is None:
        raise OperatorError(f"{path}: the sheet {escape_unprintable(name)} is empty")
    cells, (top, left) = sheet.to_python(), sheet.start
    rows, columns = rows[top : top + len(cells)], columns[left : left + len(cells[0])]
    for row in cells:
        del row[len(columns) :]
    merged = [
        (_span(rows, start[0], end[0]), _span(columns, start[1], end[1]))
        for start, end in sheet.merged_cell_ranges or ()
    ]
    return Sheet(name, cells, rows, columns, [each for each in merged if all(each)], warnings)


def _span(numbers: Sequence[int], first: int, last: int) -> range:
    """Return the indices of the numbers in a zero-based, inclusive range."""
    return range(bisect.bisect(numbers, first), bisect.bisect(numbers, last + 1))


def _choose_sheet(path: Path, archive: zipfile.ZipFile, wanted: str) -> tuple[str, str, list[str]]:
    """Return a sheet's name, its member of the archive, and warnings."""
    sheets, visible = _list_sheets(archive)
    found = [name for name in sheets if name.strip().casefold() == wanted.strip().casefold()]
    if wanted and found:
        return found[0], sheets[found[0]], []
    used = [name for name in visible if _has_values(archive, sheets[name])]
    if not used:
        raise OperatorError(f"{path} is empty")
    first, names = escape_unprintable(used[0]), escape_unprintable(", ".join(used))[:300]
    warnings = []
    if wanted and used[1:]:
        raise OperatorError(f"{path} has no sheet {escape_unprintable(wanted)}; it has {names}")
    if wanted:  # the setting is for the site's table, and this may be another file, such as one to predict
        warnings.append(f"there is no sheet {escape_unprintable(wanted)}, so the only one is read, {first}")
    elif used[1:]:
        warnings.append(
            f"only the first sheet is read, {first}. To read another, use --sheet, or in node.toml, under this data, "
            f'set sheet = "{escape_unprintable(used[1])}"'
        )
    return used[0], sheets[used[0]], warnings


def _list_sheets(archive: zipfile.ZipFile) -> tuple[dict[str, str], list[str]]:
    """Return the member of each worksheet by name, and the names of the visible ones."""
    # Expat resolves no external entities, and limits the expansion of others.
    parts = (archive.read(f"xl/{each}").lstrip() for each in ("workbook.xml", "_rels/workbook.xml.rels"))
    book, links = (ET.fromstring(each) for each in parts)  # noqa: S314 - see above
    members = {name.lower(): name for name in archive.namelist()}
    targets = {each.get("Id"): each.get("Target", "") for each in links if each.get("Type", "").endswith("/worksheet")}
    sheets, visible = {}, []
    for each in book.iterfind(".//{*}sheet"):
        if target := targets.get(next((value for key, value in each.items() if key.endswith("}id")), "")):
            place = target if target.startswith("xl/") else posixpath.join("xl", target)
            member = posixpath.normpath(place).lstrip("/")
            sheets[each.attrib["name"]] = members.get(member.lower(), member)
            visible += [each.attrib["name"]] * (each.get("state", "visible") == "visible")
    return sheets, visible


def _has_values(archive: zipfile.ZipFile, member: str) -> bool:
    with archive.open(member) as file:
        return any(map(_VALUE.search, iter(lambda: file.read(_CHUNK_BYTES), b"")))


def _compact(
    path: Path, archive: zipfile.ZipFile, member: str, warnings: list[str]
) -> tuple[io.BytesIO | None, Sequence[int], Sequence[int]]:
    """If a sheet is sparse, return the workbook without its empty rows and columns: calamine allocates every cell.

    Also return the numbers of the rows and columns that remain.
    """
    unchanged = None, range(1, 2**32), range(1, 2**32)
    content, counts, row_set = archive.read(member), Counter[bytes](), set[int]()
    for cell in _CELL.finditer(content):
        counts[cell[2]] += 1
        row_set.add(int(cell[3]))
    rows, letters = sorted(row_set), sorted(counts, key=_number)
    limit = max(_SMALL_AREA, _MAX_AREA_PER_CELL * counts.total())
    is_dense = not rows or rows[-1] * _number(letters[-1]) <= min(limit, max(_SMALL_AREA, 4 * len(rows) * len(letters)))
    if is_dense or _CELL_WITHOUT_PLACE.search(content):
        return unchanged
    extent = f"the sheet extends to {letters[-1].decode()}{rows[-1]}; delete the cells outside the table"
    kept = letters
    if len(rows) * len(letters) > limit:  # such as a header that was filled to the last column
        kept = [each for each in letters if counts[each] > 1]
        if len(rows) * len(kept) > limit or not kept:
            raise OperatorError(f"{path}: {extent}")
        extent += ". Columns with only one cell are left out"
    warnings.append(extent)
    new_rows = {row: b"%d" % index for index, row in enumerate(rows, 1)}
    new_columns = dict.fromkeys(letters, _letters(len(kept) + 1).encode())  # beyond those that are returned
    new_columns |= {each: _letters(index).encode() for index, each in enumerate(kept, 1)}
    content = _CELL.sub(lambda cell: cell[1] + new_columns[cell[2]] + new_rows[int(cell[3])], content)
    with zipfile.ZipFile(result := io.BytesIO(), "w") as copy:
        copy.writestr(member, content)
        for name in archive.namelist():
            if name != member and re.search(r"(?i)(workbook\.xml(\.rels)?|styles\.xml|strings\.xml|/\.rels)$", name):
                copy.writestr(name, archive.read(name))
    result.seek(0)
    return result, rows, [*map(_number, kept)]


def _number(letters: bytes) -> int:
    return sum((letter - ord("A") + 1) * 26**power for power, letter in enumerate(reversed(letters)))


def _letters(number: int) -> str:
    return _letters((number - 1) // 26) + chr(ord("A") + (number - 1) % 26) if number else ""
