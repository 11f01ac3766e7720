"""Reads a table that gives each image's class and patient."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from appliance.common.data_problems import DataError
from appliance.common.shell import format_command
from appliance.common.toml_text import format_setting
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_types import as_text
from appliance.tables.file_formats import open_table, read_errors
from appliance.tables.identifiers import padding_warnings
from appliance.tables.report_lines import warning_line
from appliance.tables.value_matching import CodeList, canonical_spelling, is_missing, normalize_value
from appliance.trainer.images.directory import canonical, class_indices, format_examples
from appliance.trainer.images.label_query import LabelQuery

_PATIENT_HEADERS = [
    person + key
    for person in ("patient", "subject", "participant", "person")
    for key in ("id", "", "no", "nr", "nbr", "num", "number", "key")
]
_USUAL_HEADERS = {
    "file": ("file", "path", "filepath", "imagepath", "filename", "image", "imagename", "imageid", "isicid"),
    "class": ("class", "label"),
    "group": (*_PATIENT_HEADERS, "mrn", "patid", "pid", "caseid", "lesionid", "group"),
}
"""The headers that need no mapping, in lower case and without separators. An earlier header takes precedence."""
_NUMBER = re.compile(r"-?\d+\.?\d*")


class LabelRow(NamedTuple):
    """A row of the table. ``classes`` is empty without a label, and ``group`` is empty without a patient.

    ``person`` is the value of the dataset's ``id``; None if the site declares none.
    """

    file: str
    classes: frozenset[str]
    group: str
    person: str | None = None


class LabelTable:
    """A table of labels, which the constructor reads. Raises OperatorError.

    Attributes:
        group_column: the header of the patients' column; empty if there is none.
        notes: which columns are used, and the reader's warnings.
        errors: the messages about malformed lines, which are left out.
    """

    def __init__(self, path: Path, data: Data, query: LabelQuery) -> None:
        self._path = path
        self._mapping = ColumnMapping(data)
        self._query = query
        self._label = query.label or "class"

        expected = None
        if query.is_private:
            expected = [self._mapping.name_at_site("file") or "file", *_USUAL_HEADERS["file"]]
        with read_errors(path):
            file = open_table(path, self._mapping, expected)
            self._headers = file.names
            self._columns = file.read(range(len(file.names)))

        file_column = self._require("file")
        group_column = self._find_group()
        files = self._cells(file_column)
        classes, class_source = self._read_classes()
        summary = f"{path.name}: files in {self._headers[file_column]}, classes in {class_source}"

        self.group_column = ""
        groups = [""] * len(files)
        if group_column is not None:
            self.group_column = self._headers[group_column]
            groups = [_code(cell) for cell in self._cells(group_column)]
            summary += f", patients in {self.group_column}"
        elif query.group is None:
            summary += ", no column of patients"

        persons: Sequence[str | None] = [None] * len(files)
        person_column = self._find_persons()
        if person_column is not None:
            persons = [_code(cell) for cell in self._cells(person_column)]
            if query.by_person and (query.group is None or query.group == self._mapping.id):
                self.group_column = self._headers[person_column]
                groups = [person or "" for person in persons]

        rows = map(LabelRow, files, classes, groups, persons)
        self.rows = [row for row in rows if row.file]
        self.errors = [f"{path}: line {lines[0]} {reason}" for reason, lines in file.invalid_lines.items()]
        self.notes = [format_examples([summary]), *map(warning_line, file.warnings)]
        if query.by_person and person_column is not None:
            self.notes += map(warning_line, padding_warnings(self._headers[person_column], filter(None, persons)))

    def _find(self, name: str) -> int | None:
        """Return a column's index; None if it is absent. Raises DataError if it is repeated, or mapped in vain."""
        site_name = self._mapping.name_at_site(name)
        if site_name is None:
            return None

        is_mapped = site_name != name
        is_chosen = name in (self._query.group, self._mapping.id) and name in self._headers
        candidates: Sequence[str] = [_fold(site_name)]
        if not is_mapped and not is_chosen:
            candidates = _USUAL_HEADERS.get(name, candidates)

        headers = [_fold(header) for header in self._headers]
        for candidate in candidates:
            if headers.count(candidate) > 1:
                raise DataError(f"{self._path} has several columns named {format_examples([candidate])}; keep one")
            if candidate in headers:
                return headers.index(candidate)

        if is_mapped:
            raise self._missing_column(name)
        return None

    def _require(self, name: str) -> int:
        index = self._find(name)
        if index is None:
            raise self._missing_column(name)
        return index

    def _missing_column(self, name: str) -> DataError:
        site_name = self._mapping.name_at_site(name) or name
        setting = format_setting("columns", {name: "COLUMN"})
        option = format_command(["--column", f"{name}=COLUMN"])
        remedy = f"name one in node.toml, {setting}, or with {option}"
        if name == "class":
            remedy = f"choose the label with study new --label COLUMN, or {remedy}"

        headers = format_examples(self._headers, limit=20)
        text = f"{self._path} has no column {site_name}, only {headers}; {remedy}"
        return DataError(format_examples([text]), "missing-column")

    def _find_persons(self) -> int | None:
        """Return the column of the dataset's ``id``; None if it is not used."""
        if not self._mapping.id:
            return None
        if self._query.by_person:
            return self._require(self._mapping.id)
        return None if self._query.is_private else self._find(self._mapping.id)

    def _find_group(self) -> int | None:
        """Return the patients' column: the one that the study names, or else the site's."""
        if self._query.group is None:
            return self._find("group")

        index = self._find(self._query.group)
        is_mapped = self._mapping.name_at_site("group") != "group"
        if index is None and (is_mapped or "group" in self._headers):
            return self._find("group")
        return index

    def _cells(self, index: int) -> list[str]:
        text = as_text(self._columns[index])
        if text is None:
            header = format_examples([self._headers[index]])
            raise DataError(f"{self._path}: {header} is nested or binary", remedy="export it as text")
        return [cell.strip() for cell in text.fill_null("").to_pylist()]

    def _read_classes(self) -> tuple[list[frozenset[str]], str]:
        """Return each row's classes, and the headers that they come from."""
        index = self._find(self._label)
        if index is not None:
            values = [(cell,) for cell in self._cells(index)]
            return self._name_classes(values), self._headers[index]
        if self._query.label:
            raise self._missing_column(self._label)

        columns = self._one_hot_columns()
        if len(columns) < 2:
            raise self._missing_column("class")

        marked = []
        for row in zip(*columns.values(), strict=True):
            headers = tuple(header for header, code in zip(columns, row, strict=True) if code == "1")
            marked.append(headers or ("",))
        return self._name_classes(marked), format_examples(list(columns))

    def _one_hot_columns(self) -> dict[str, list[str]]:
        """Return the codes in the columns of the study's classes; without classes, in all columns of 0 and 1."""
        columns = {}
        for index, header in enumerate(self._headers):
            if self._query.classes:
                name = self._class_name(header)
                if not name or class_indices([name], self._query.classes) != [-1]:
                    columns[header] = self._codes(index)
            elif as_text(self._columns[index]) is not None:
                codes = self._codes(index)
                if set(codes) == {"0", "1"}:
                    columns[header] = codes
        return {header: codes for header, codes in columns.items() if header}

    def _codes(self, index: int) -> list[str]:
        cells = self._cells(index)
        codes = {cell: _code(cell) for cell in set(cells)}
        return [codes[cell] for cell in cells]

    def _name_classes(self, rows: Sequence[tuple[str, ...]]) -> list[frozenset[str]]:
        names = {row: frozenset(map(self._class_name, row)) - {""} for row in set(rows)}
        return [names[row] for row in rows]

    def _class_name(self, cell: str) -> str:
        """Return the class that a cell stands for, after the site's mapping; empty for no label."""
        mapped = self._translate(cell)
        name = canonical(cell if mapped is None else mapped)
        if name in self._query.classes:
            return name

        listed = {normalize_value(known): canonical(known) for known in self._query.classes}
        value = normalize_value(name)
        if value in listed and not _NUMBER.fullmatch(name):
            return name
        if spelling := CodeList(listed).find(value):
            return listed[spelling]

        if is_missing(value):
            blank = self._translate("") if mapped is None else None
            return canonical(blank or "")
        return _code(name) if _NUMBER.fullmatch(name) else name

    def _translate(self, cell: str) -> str | None:
        """Return the site's mapping of a cell, or None. ``values.class`` serves each label without its own entry."""
        column = self._label if self._mapping.value_map(self._label) else "class"
        [mapped] = self._mapping.translate(column, [cell])
        return mapped


def _fold(header: str) -> str:
    return re.sub(r"[ _-]", "", normalize_value(header))


def _code(cell: str) -> str:
    """Return a cell in the same spelling for every file format; empty for a missing value."""
    value = normalize_value(cell)
    return "" if is_missing(value) else canonical_spelling(value)
