"""Finds the column that says which rows belong to one person, by its name or by how its values repeat."""

import functools
import re
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.drafting.columns import FEATURE_KINDS, Column, Kind, sort_values
from appliance.tables.name_patterns import is_person_key, name_words
from appliance.tables.table import Table

_NEARLY_ALL = 0.95
_MAX_GROUP_SHARE = 0.25
"""A value with a larger share of the rows is a placeholder, such as 0 for an unknown person."""
_MIN_KEYS = 25
MANY_KEYS = 100
"""With this many values, a column that is named like an identifier may be one, however many rows each value has."""
_MAX_ROWS_PER_KEY = 30
_MIN_KEY_DIGITS = 5
_MIN_CHANGES = 5
_MIN_CHANGE_SHARE = 0.1
_MAX_COMPARED_COLUMNS = 100

_ID_NAME = re.compile(r"(.* )?(id|key|identifier)|id .*")
_RECORD_NAME = re.compile(r"(.* )?(no|nr|nbr|num|number|ref)|\w*nummer")
_GENERIC_NAMES = ("id", "uuid", "guid")
_ATTRIBUTE_NAME = re.compile(
    r"(.* )?(year|yr|month|week|day|date|time|period|age|zip|zipcode|postcode|postal|plz|phone|income|salary|price)s?"
    r"( .*)?"
    r"|(.* )?(doctor|physician|clinician|nurse|provider|surgeon) (id|key|code)"
    r"|(.* )?(hospital|clinic|ward|site|product|drug|diagnosis|type) (id|key|code)"
)
_SECONDARY_NAME = re.compile(r"(.* )?(user|account|employee).*|(?!patient|customer).*(uuid|guid|iban)")
"""Beside a patient's or a customer's key, these name the staff, or one of a person's accounts or records."""
_TEXT_KEY = re.compile(r"[a-z]+[_-]?\d[\w-]*|[\da-f-]{16,}")

_Ranks = Callable[[str], NDArray[np.int64]]


def find_group(table: Table, columns: Sequence[Column]) -> Column | None:
    """Return the column whose values best identify the persons of a table; None if no column does.

    ``columns`` must include the label, so that the result is the same for all studies of the table.
    """
    own = [column for column in columns if column.table == 0 and column.distinct > 1]
    identifiers = [column for column in own if column.kind == Kind.IDENTIFIER]

    persons = [column for column in identifiers if _names_person(column)]
    candidates = [column for column in persons if _has_small_groups(table, column)]
    if not candidates:
        ranks = functools.cache(functools.partial(_ranks, table))
        keys = [column for column in identifiers if _is_record_key(table, column)]
        keys += [column for column in own if _is_unnamed_key(table, column, own, ranks)]
        candidates = [column for column in keys if _has_small_groups(table, column)]
    return max(candidates, key=_preference, default=None)


def repeats(column: Column) -> bool:
    """Return whether more than a few rows share their value with another row."""
    return column.distinct < _NEARLY_ALL * column.present


def is_named_as_id(column: Column) -> bool:
    return _ID_NAME.fullmatch(name_words(column.name)) is not None


def _preference(column: Column) -> tuple[bool, bool, bool, bool, int, str]:
    """Rank a patient's key above a visit's, which never repeats, and above a ward's, which has fewer values."""
    words = name_words(column.name)
    is_primary = not _SECONDARY_NAME.fullmatch(words)
    is_specific = words not in _GENERIC_NAMES
    return is_primary, repeats(column), is_specific, is_named_as_id(column), column.distinct, words


def _names_person(column: Column) -> bool:
    if name_words(column.name) in _GENERIC_NAMES:
        return repeats(column)
    return is_person_key(column.name)


def _is_record_key(table: Table, column: Column) -> bool:
    """Return whether an identifier outlasts an export. Integers without a telling name may be row numbers."""
    words = name_words(column.name)
    if _ATTRIBUTE_NAME.fullmatch(words):
        return False
    if is_named_as_id(column) or is_person_key(column.name):
        return True
    if _RECORD_NAME.fullmatch(words) and not repeats(column):
        return True
    return _has_text_keys(table, column)


def _has_text_keys(table: Table, column: Column) -> bool:
    values, _ = table.identifier_column(column.name)
    return all(_TEXT_KEY.fullmatch(value) for value in values if value)


def _has_small_groups(table: Table, column: Column) -> bool:
    values, indices = table.identifier_column(column.name)
    sizes = [size for value, size in zip(values, np.bincount(indices), strict=True) if value]
    return bool(max(sizes) <= _MAX_GROUP_SHARE * table.num_rows)


def _is_unnamed_key(table: Table, column: Column, columns: Sequence[Column], ranks: _Ranks) -> bool:
    """Return whether a column has many values with a few rows each, within which another column is constant."""
    if not _repeats_like_key(column) or not _is_spelled_like_key(table, column):
        return False

    keys = ranks(column.name)
    order = np.argsort(keys, kind="stable")
    order = order[keys[order] >= 0]
    is_same_key = np.diff(keys[order]) == 0

    has_attribute = False
    rows_differ = False  # among copies of a row, every column is constant
    others = [other for other in columns if other is not column and other.kind in FEATURE_KINDS]
    for other in others[:_MAX_COMPARED_COLUMNS]:
        steps = np.diff(ranks(other.name)[order])
        changes_within = np.mean(steps[is_same_key] != 0)
        changes_between = np.mean(steps[~is_same_key] != 0)

        is_text_of_code = other.kind == Kind.CATEGORY and other.distinct == column.distinct
        if changes_within > (1 - _NEARLY_ALL) * changes_between:
            rows_differ = True
        elif not is_text_of_code and _is_irregular(steps[~is_same_key]):
            has_attribute = True
    return has_attribute and rows_differ


def _repeats_like_key(column: Column) -> bool:
    if column.kind not in {Kind.NUMBER, Kind.CATEGORY, Kind.IDENTIFIER} or column.has_codes:
        return False
    if _ATTRIBUTE_NAME.fullmatch(name_words(column.name)):
        return False
    if not repeats(column) or min(column.distinct, column.present - column.distinct) < _MIN_KEYS:
        return False

    if is_named_as_id(column) and column.distinct >= MANY_KEYS:
        return True
    return column.present <= _MAX_ROWS_PER_KEY * column.distinct


def _is_spelled_like_key(table: Table, column: Column) -> bool:
    """Tell a key from a person's measurement, which repeats in the same rows."""
    if is_named_as_id(column):
        return True

    values = table.summary(table.column_name_in_file(column.name)).values
    if not len(values):
        return _has_text_keys(table, column)

    are_integers = np.isfinite(values).all() and not (values % 1).any()
    if not are_integers or values.min() < 0:
        return False

    low = int(values.min())
    high = int(values.max())
    is_sorted = np.sum(np.diff(values) < 0) <= (1 - _NEARLY_ALL) * column.distinct
    is_dense = column.distinct >= max(MANY_KEYS, _NEARLY_ALL * (high - low))
    are_long_codes = len(str(low)) == len(str(high)) >= _MIN_KEY_DIGITS
    return bool(is_sorted or is_dense or are_long_codes)


def _ranks(table: Table, name: str) -> NDArray[np.int64]:
    """Return the rank of each row's value among a column's values; -1 for a missing value."""
    values, indices = table.identifier_column(name)
    ordered = sort_values([value for value in values if value])

    rank_by_value = {value: rank for rank, value in enumerate(ordered)}
    ranks = np.array([rank_by_value.get(value, -1) for value in values], np.int64)
    return ranks[indices]


def _is_irregular(steps: NDArray[np.int64]) -> bool:
    """Return whether values often change direction from key to key, which a square or a banding of the key does not."""
    directions = np.sign(steps[steps != 0])
    turns = np.count_nonzero(np.diff(directions))
    return bool(turns >= max(_MIN_CHANGES, _MIN_CHANGE_SHARE * len(steps)))
