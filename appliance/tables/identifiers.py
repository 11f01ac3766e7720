"""Who a table's rows are about: the declared identifier, suggestions for it, and other columns that may identify."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.common.data_problems import DataError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.equal_rows import count_distinct
from appliance.tables.name_patterns import CLINICAL_CODE_NAME, KEY_NAME, PERSON_NAME, is_person_key, name_words
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing

PersonKeys = Sequence[NDArray[np.int64]]
"""Each row's person, by each of some columns. All rows without a value count as one person."""

_FEW = 10
_MAX_CATEGORY_VALUES = 20
_MAX_ROWS_PER_KEY = 30
_NEARLY_ALL = 0.9
_MIN_KEY_SHARE = 0.8
_LONG_SERIAL_DIGITS = 5

_SECONDARY_NAME = re.compile(r"(.* )?(user|account|emp).*")
"""Beside a patient's or a customer's key, these name the staff, or one of a person's accounts."""
_RECORD_NAME = re.compile(r"id|record ?id|(?!patient|customer)(.* )?(uuid|guid|iban)")
_CASE_NAME = re.compile(r"(case|lesion) ?id")
_CATEGORY_NAMES = ("subject", "client", "member", "account", "customer", "user")
"""With a few words as values, these may be a school subject, a browser or a tier."""
_SERIAL_NUMBER = re.compile(r"(?P<prefix>[^\W\d_]+[-_/ ]?)(?P<digits>\d{3}[\d-]*)")
_HASH = re.compile(r"(?=.*[a-f])[\da-f-]{16,}")
_LEADING_ZEROS = re.compile(r"(?<![\d.])0+(?=\d)")
_DIGIT = re.compile(r"\d")
_NUMBER_OR_EMAIL = re.compile(r"\d{4}|@")


def declared_id(table: Table) -> str:
    """Return the study's name for the dataset's ``id``; empty if it has none. Raises DataError."""
    name = table.mapping.id
    if not name:
        return ""

    found = table.find_columns([name])
    if not found:
        text = f"{table.file.path} has no column {name}, which is declared as the dataset's id; correct that name"
        raise DataError(escape_unprintable(text), "missing-column")
    return table.mapping.name_in_study(found[name])


def find_identifiers(table: Table) -> list[str]:
    """Return the declared identifier, or without a declaration the suggestions, best first. Raises DataError."""
    if table.mapping.id is None:
        return suggest_identifiers(table)
    return [declared_id(table)] if table.mapping.id else []


def suggest_identifiers(table: Table) -> list[str]:
    """Return the columns whose names suggest an identifier, best first, under the study's names."""
    names = [table.mapping.name_in_study(name) for name in table.names if table.is_unique_name(name)]
    suggestions = []
    for name in sorted(filter(rank_name, names), key=rank_name):
        counts = count_values(*table.identifier_column(name))
        if len(counts) > 1 and not _may_be_category(name, counts):
            suggestions.append(name)
    return suggestions


def rank_name(name: str) -> int:
    """Return 1 for the name of a person's key, more for a less likely identifier, and 0 for any other name."""
    words = name_words(name)
    if _CASE_NAME.fullmatch(words):
        return 4
    if _RECORD_NAME.fullmatch(words):
        return 3
    if not is_person_key(name):
        return 0
    return 2 if _SECONDARY_NAME.fullmatch(words) else 1


def count_persons(rows: NDArray[np.bool_], keys: PersonKeys) -> int:
    """Return the lowest number of persons that any key gives for some rows; without keys, the number of rows."""
    return min((count_distinct(key[rows]) for key in keys), default=int(rows.sum()))


def describe_persons(table: Table, name: str) -> str:
    """Return a text such as "patient: 46 persons in 2,232 rows". Raises OperatorError."""
    names, _ = table.identifier_column(name)
    persons = len(names) - names.count("")
    return escape_unprintable(f"{name}: {persons:,} persons in {table.num_rows:,} rows")


def padding_warnings(column: str, values: Iterable[str]) -> list[str]:
    """Return a warning if identifiers differ only in leading zeros. They stay apart, since they may be two persons."""
    spellings = Counter(_LEADING_ZEROS.sub("", value) for value in set(values) if value)
    affected = sum(count for count in spellings.values() if count > 1)
    if not affected:
        return []
    text = (
        f"{affected:,} values of {column} differ from another only in leading zeros, such as 007 and 7, and count as "
        "different persons. If they are the same, write them alike: privacy.epsilon holds for each value alone"
    )
    return [escape_unprintable(text)]


def count_values(values: list[str], indices: NDArray[np.int64]) -> Counter[str]:
    """Count the values of a dictionary-encoded column, except the missing ones."""
    counts = Counter[str]()
    for value, count in zip(values, np.bincount(indices, minlength=len(values)).tolist(), strict=True):
        if count and not is_missing(value):
            counts[value] += count
    return counts


def may_identify(name: str, counts: Counter[str]) -> bool:
    """Return whether a column may identify persons, by its name or by the counts of its normalized values."""
    words = name_words(name)
    if is_named_as_identifier(name, counts):
        return True
    if CLINICAL_CODE_NAME.fullmatch(words):
        return False  # most diagnoses are rare at a small site

    rows = counts.total()
    is_mostly_distinct = len(counts) >= _FEW and 2 * len(counts) > rows
    if is_mostly_distinct or are_spelled_like_keys(counts):
        return True
    if len(counts) <= _MAX_CATEGORY_VALUES:
        return False

    is_like_key = KEY_NAME.fullmatch(words) or all(map(_NUMBER_OR_EMAIL.search, counts))
    if is_like_key and rows <= _MAX_ROWS_PER_KEY * len(counts):
        return True
    rare_rows = sum(count for count in counts.values() if count < _FEW)
    return rare_rows >= _NEARLY_ALL * rows


def is_named_as_identifier(name: str, counts: Counter[str]) -> bool:
    has_name = rank_name(name) > 0 or PERSON_NAME.fullmatch(name_words(name)) is not None
    return has_name and not _may_be_category(name, counts)


def _may_be_category(name: str, counts: Counter[str]) -> bool:
    """Return whether a column such as ``member`` is a flag, or has only a few words as its values."""
    words = name_words(name)
    if " " in words or words.endswith(("id", "name")) or len(counts) >= _FEW:
        return False
    return len(counts) == 2 or (words in _CATEGORY_NAMES and not any(map(_DIGIT.search, counts)))


def are_spelled_like_keys(counts: Counter[str]) -> bool:
    """Return whether most rows have a hash, or a serial number with a common prefix. Few short ones are codes."""
    serials = Counter[str]()
    key_rows = 0
    for value, count in counts.items():
        if _HASH.fullmatch(value):
            key_rows += count
        elif match := _SERIAL_NUMBER.fullmatch(value):
            if len(match["digits"]) >= _LONG_SERIAL_DIGITS:
                key_rows += count
            elif len(counts) >= _FEW:
                serials[match["prefix"]] += count

    key_rows += max(serials.values(), default=0)
    return key_rows > _MIN_KEY_SHARE * counts.total()
