"""Finds the columns by which a description counts the persons behind a value."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from appliance.common.small_counts import MIN_VALUE_ROWS
from appliance.drafting.columns import Column, Kind
from appliance.tables.column_types import as_text
from appliance.tables.identifiers import (
    are_spelled_like_keys,
    count_values,
    is_named_as_identifier,
    may_identify,
    rank_name,
)
from appliance.tables.name_patterns import PERSON_NAME, name_words
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, normalize_value

_MIN_NUMERIC_KEY = 10_000


@dataclass(slots=True)
class Persons:
    """The columns that may identify persons, under the study's names.

    Attributes:
        keys: for each column that counts, the person of each row.
        identifiers: the columns that are described as identifiers, whatever their inferred kind.
        doubtful: the columns that don't count if ``--group`` names another one.
    """

    keys: dict[str, NDArray[np.int64]] = field(default_factory=dict)
    identifiers: set[str] = field(default_factory=set)
    doubtful: list[str] = field(default_factory=list)


def find_persons(table: Table, columns: Mapping[str, Column], person: str, groups: Sequence[str]) -> Persons:
    """``columns`` has all columns by the file's names, and ``groups`` those of ``--group``. ``person`` may be empty."""
    persons = Persons()
    for name, column in columns.items():
        is_chosen = name in groups or column.name == person
        if not is_chosen and _is_measurement(table, name, column):
            continue

        values, indices = _read_key(table, name, column)
        counts = count_values(values, indices)
        if not is_chosen and not (counts and may_identify(column.name, counts)):
            continue

        is_named = is_named_as_identifier(column.name, counts)
        if is_chosen or is_named or are_spelled_like_keys(counts):
            persons.identifiers.add(column.name)
        if not is_chosen and not is_named:
            if len(counts) == counts.total():  # it counts rows
                continue
            if len(counts) < MIN_VALUE_ROWS:
                persons.doubtful.append(column.name)
                if groups and person:
                    continue

        # The chosen column may be a visit's key. It must then not weaken the patient's.
        is_outranked = rank_name(person) == 1 or not is_named
        is_secondary = bool(person) and is_outranked and not is_chosen
        persons.keys[column.name] = _person_of_each_row(values, indices, is_secondary=is_secondary)
    return persons


def _is_measurement(table: Table, file_name: str, column: Column) -> bool:
    """Return whether a column is of a kind whose values are often rare, and is not named like an identifier."""
    if rank_name(column.name) or PERSON_NAME.fullmatch(name_words(column.name)):
        return False
    if column.kind == Kind.NUMBER:
        values = table.summary(file_name).values
        return bool(values.min() < _MIN_NUMERIC_KEY or (values != values.round()).any())
    return column.kind in {Kind.DATE, Kind.EXPORT_DATE, Kind.TEXT} or column.has_codes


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
