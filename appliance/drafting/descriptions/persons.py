"""Finds the columns by which a description counts the persons behind a value."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from appliance.drafting.columns import MIN_VALUE_ROWS, Column, Kind
from appliance.drafting.descriptions.header import is_key_name, leading_cells
from appliance.drafting.group_column import find_group, is_named_as_id, repeats
from appliance.tables.column_types import as_text
from appliance.tables.name_patterns import is_person_key, name_words
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, normalize_value

_MIN_GROUP_COVERAGE = 0.95
_MIN_KEY_SHARE = 0.8
_BINARY = 2
_OWN_NAME = re.compile(r"((first|last|full|sur|patient|customer|client) ?)?name")
_AMBIGUOUS_NAMES = ("account", "id")
_CATEGORY_NAMES = ("subject", "client", "member")
"""With few values, these may be a school subject, a browser or a tier."""
_SERIAL_NUMBER = re.compile(r"(?P<prefix>[^\W\d_]+[-_/ ]?)(?P<digits>\d{3}[\d-]*)")
_LONG_SERIAL_DIGITS = 5
_HASH = re.compile(r"(?=.*[a-f])[\da-f-]{16,}")


@dataclass(slots=True)
class Persons:
    """The columns that may identify persons, under the study's names.

    Attributes:
        group: the column by which a study can split the rows.
        keys: for each column that counts, the person of each row.
        doubtful: the columns that don't count if ``--group`` names another one.
    """

    group: Column | None = None
    keys: dict[str, NDArray[np.int64]] = field(default_factory=dict)
    doubtful: list[str] = field(default_factory=list)


def find_persons(table: Table, columns: Mapping[str, Column], groups: Sequence[str]) -> Persons:
    """``columns`` has all columns by the file's names, and ``groups`` those that the operator has named."""
    found = columns[groups[0]] if groups else find_group(table, list(columns.values()))
    persons = Persons()
    # A study that splits by an incomplete column would lose the rows without a value.
    if found is not None and found.present >= _MIN_GROUP_COVERAGE * table.num_rows:
        persons.group = found

    has_named_group = persons.group is not None and _is_named_after_person(persons.group)
    first_cells = leading_cells(table)
    for name, column in columns.items():
        is_chosen = name in groups or column is found
        is_named = _is_named_after_person(column) or any(map(is_key_name, first_cells[name]))
        is_named = is_named and not _may_be_category(table, name, column)
        if not (is_chosen or is_named or _may_be_key(table, name, column)):
            continue

        if not is_chosen and not is_named and column.distinct < MIN_VALUE_ROWS:
            persons.doubtful.append(column.name)
            if groups and persons.group is not None:
                continue

        # The group may be a visit's key. It must then not weaken the patient's.
        is_outranked = has_named_group or not is_named
        is_secondary = persons.group is not None and not is_chosen and is_outranked
        values, indices = _read_key(table, name, column)
        persons.keys[column.name] = _person_of_each_row(values, indices, is_secondary=is_secondary)
    return persons


def _is_named_after_person(column: Column) -> bool:
    return _has_key_name(column) and name_words(column.name) not in _AMBIGUOUS_NAMES


def _may_be_category(table: Table, file_name: str, column: Column) -> bool:
    """Return whether a column with a person's name, such as ``subject``, has only a few words as its values."""
    if name_words(column.name) not in _CATEGORY_NAMES or column.distinct >= MIN_VALUE_ROWS:
        return False
    return not any(character.isdigit() for cell in table.raw_value_counts(file_name) for character in cell)


def _has_key_name(column: Column) -> bool:
    if column.kind in {Kind.EMPTY, Kind.ROW_NUMBER}:
        return False
    if _OWN_NAME.fullmatch(name_words(column.name)):
        return True

    is_flag = column.distinct == _BINARY and not is_named_as_id(column)  # such as "member", with yes and no
    return is_person_key(column.name) and not is_flag


def _may_be_key(table: Table, file_name: str, column: Column) -> bool:
    """Return whether several rows may share a value because they are one person's, however few persons there are."""
    if column.kind == Kind.IDENTIFIER:
        return repeats(column)
    if _has_key_name(column):
        return True
    if column.kind not in {Kind.CATEGORY, Kind.CONSTANT, Kind.BAD_NAME} or column.has_codes:
        return False
    return _are_spelled_like_keys(table.raw_value_counts(file_name))


def _are_spelled_like_keys(cells: Counter[str]) -> bool:
    """Return whether most rows have a hash, or a serial number with a common prefix. Few short ones are codes."""
    serials = Counter[str]()
    key_rows = 0
    rows = 0
    for cell, count in cells.items():
        value = normalize_value(cell)
        if is_missing(value):
            continue

        rows += count
        if _HASH.fullmatch(value):
            key_rows += count
        elif match := _SERIAL_NUMBER.fullmatch(value):
            if len(match["digits"]) >= _LONG_SERIAL_DIGITS:
                key_rows += count
            elif len(cells) >= MIN_VALUE_ROWS:
                serials[match["prefix"]] += count

    key_rows += max(serials.values(), default=0)
    return key_rows > _MIN_KEY_SHARE * rows


def _read_key(table: Table, file_name: str, column: Column) -> tuple[list[str], NDArray[np.int64]]:
    """Return what ``Table.identifier_column`` does, also for a column with an empty or repeated name."""
    if column.kind != Kind.BAD_NAME:
        return table.identifier_column(column.name)

    ((_, cells),) = table.raw_columns([file_name])
    text = as_text(cells)
    assert text is not None  # noqa: S101 - table.names has only readable columns
    values = [normalize_value(cell) for cell in text.fill_null("").to_pylist()]
    identifiers = ["" if is_missing(value) else value for value in values]
    distinct, indices = np.unique(identifiers, return_inverse=True)
    return distinct.tolist(), indices


def _person_of_each_row(values: list[str], indices: NDArray[np.int64], *, is_secondary: bool) -> NDArray[np.int64]:
    """Number the persons by a key. All rows without it are one person, unless it is secondary and mostly empty."""
    is_empty = np.array([not value for value in values])[indices]
    if is_secondary and 2 * is_empty.sum() > len(indices):
        unused_numbers = len(values) + np.arange(len(indices))
        return np.where(is_empty, unused_numbers, indices)
    return indices
