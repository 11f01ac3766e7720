"""Compares and selects the rows of each person."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.tables.equal_rows import count_distinct
from appliance.tables.table import Table

NO_PERSON = -1


def number_persons(tables: Sequence[Table], column: str) -> NDArray[np.int64]:
    """Return the person of each row of all tables, or ``NO_PERSON``. Raises OperatorError."""
    numbers = {"": NO_PERSON}
    parts = []
    for table in tables:
        names, indices = table.identifier_column(column)
        persons = np.array([numbers.setdefault(name, len(numbers)) for name in names], np.int64)
        parts.append(persons[indices])
    return np.concatenate(parts)


def has_repeats(persons: NDArray[np.int64]) -> bool:
    known = persons[persons != NO_PERSON]
    return count_distinct(known) < len(known)


def varies_within(persons: NDArray[np.int64], values: NDArray[Any]) -> bool:
    """Return whether any person has two values. A missing value is one of them."""
    _, codes = np.unique(values, return_inverse=True)
    _, first_rows, person_of_row = np.unique(persons, return_index=True, return_inverse=True)
    differs = codes != codes[first_rows[person_of_row]]
    return bool(differs[persons != NO_PERSON].any())


def keep_first(persons: NDArray[np.int64], rows: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return each person's first of the row indices ``rows``, in their order."""
    known = rows[persons[rows] != NO_PERSON]
    _, positions = np.unique(persons[known], return_index=True)
    kept: NDArray[np.int64] = known[np.sort(positions)]
    return kept
