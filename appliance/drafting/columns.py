"""Infers what each column of a table is: a number, a date, a category, or something that a model should not see."""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from enum import StrEnum

import numpy as np

from appliance.common.small_counts import MIN_VALUE_ROWS
from appliance.tables.column_summary import ColumnSummary
from appliance.tables.name_patterns import CLINICAL_CODE_NAME, KEY_NAME, PERSON_NAME, name_words
from appliance.tables.row_identity import is_export_date, is_row_number
from appliance.tables.table import Table
from appliance.tables.value_matching import code_value, normalize_value, normalizer, present_values

MAX_LISTED_VALUES = 20
_MIN_LISTED_SHARE = 0.8
_MAX_VALUE_CHARS = 60
_MAX_PRINTED_NAMES = 12
_MIN_PERSONS = 6
_MAX_ROWS_PER_IDENTIFIER = 20
_NEARLY_ALL = 0.95
_MIN_WORDS_OF_TEXT = 4
_LONG_INTEGER = 10**7
_MAX_CODES = 10_000
"""Counting the spellings of more values is slow, and does not change an identifier's kind."""
_MIN_LETTER_CODES = 3
"""Fewer distinct values such as V57 among numbers may be typing errors."""

_SERIAL_NUMBER_OR_EMAIL = re.compile(r"\d{4}|@")
_GENOTYPE = re.compile(r"(([a-z])/?\2 ?)+", re.IGNORECASE)
_CODE_NAME = re.compile(r"(.* )?(id|code( ?\d+)?|zip|zipcode|postcode|plz)|.* cd")
_LETTER_CODE = re.compile(r"[A-Z]{1,3}\d[A-Z\d.]*|\d{3,}[A-Z]")


class Kind(StrEnum):
    """What a column is. The values are printed."""

    NUMBER = "numbers"
    DATE = "dates"
    CATEGORY = "categories"
    UNTYPED = "numbers or categories"
    IDENTIFIER = "identifiers"
    ROW_NUMBER = "row numbers"
    EXPORT_DATE = "export dates"
    TEXT = "free text"
    CONSTANT = "constant at this site"
    EMPTY = "empty at this site"
    UNREADABLE = "unreadable"
    UNKNOWN = "no described type"
    CONFLICTING = "the sites' types differ"
    UNIFORM = "one frequent value at all sites"
    PARTIAL = "not at every site"
    UNTRAINED = "not at any training site"
    BAD_NAME = "no unique name"
    OVERFLOW = "over the size limit"
    SPLIT_TIME = "the time of the split"
    EXCLUDED = "by choice"


FEATURE_KINDS = (Kind.NUMBER, Kind.DATE, Kind.CATEGORY, Kind.UNTYPED)


@dataclass(frozen=True, slots=True)
class Column:
    """A column under the study's name for it.

    Attributes:
        distinct: the number of distinct values.
        present: the number of rows with a value.
        values: the values that a study may list; empty if the column is no category, or should be hashed.
        table: the index of the table from which the kind was inferred; 0 is this site's table.
        is_constant: whether the column is a feature although it varies in no table.
        lacking: the sites that lack the column. In a draft from tables, a table's path stands for its site.
        values_by_site: a category's values at each site that lists any.
        sites_by_kind: the tables in which the column has each kind; empty for codes and for descriptions.
        has_codes: whether the column is a category even where its values are numbers.
    """

    name: str
    kind: Kind
    distinct: int = 0
    present: int = 0
    values: list[str] = field(default_factory=list)
    table: int = 0
    is_constant: bool = False
    lacking: list[str] = field(default_factory=list)
    values_by_site: dict[str, list[str]] = field(default_factory=dict)
    sites_by_kind: dict[Kind, list[str]] = field(default_factory=dict)
    has_codes: bool = False

    @property
    def is_optional(self) -> bool:
        return bool(self.lacking)


def format_columns(columns: Sequence[Column]) -> str:
    """Return the names of the first columns, and the number of the other columns."""
    names = ", ".join(column.name for column in columns[:_MAX_PRINTED_NAMES])
    num_hidden = len(columns) - _MAX_PRINTED_NAMES
    if num_hidden > 0:
        return f"{names} and {num_hidden} more"
    return names


def infer_column(table: Table, file_name: str, name: str) -> Column:
    """Infer the kind of the column ``file_name``, which the study calls ``name``."""
    if not table.is_unique_name(file_name):
        return Column(name=name, kind=Kind.BAD_NAME)

    summary = table.summary(file_name)
    present = table.num_rows - summary.missing
    if not present:
        return Column(name=name, kind=Kind.EMPTY)
    if table.mapping.is_id(name):
        return Column(name=name, kind=Kind.IDENTIFIER, distinct=summary.distinct, present=present)
    if is_export_date(table, file_name):
        return Column(name=name, kind=Kind.EXPORT_DATE, distinct=summary.distinct, present=present)
    if is_row_number(table, file_name):
        return Column(name=name, kind=Kind.ROW_NUMBER, distinct=summary.distinct, present=present)
    # A flag, whose cells are "x" or empty, has only one value too. It varies if both cases have enough rows.
    if summary.distinct == 1 and min(present, summary.missing) < MIN_VALUE_ROWS:
        return Column(name=name, kind=Kind.CONSTANT)
    return _infer_from_values(table, file_name, name, summary)


def _infer_from_values(table: Table, file_name: str, name: str, summary: ColumnSummary) -> Column:
    present = table.num_rows - summary.missing
    is_numeric = summary.minimum is not None
    if is_numeric:
        kind = _numeric_kind(table, file_name, name, summary)
        if kind != Kind.CATEGORY:
            return Column(name=name, kind=kind, distinct=summary.distinct, present=present)

    may_have_codes = is_numeric or summary.distinct <= _MAX_CODES or CLINICAL_CODE_NAME.fullmatch(name_words(name))
    if not may_have_codes and _is_named_as_identifier(name, summary.distinct, present):
        return Column(name=name, kind=Kind.IDENTIFIER, distinct=summary.distinct, present=present)

    counts = value_counts(table, file_name, as_text=not is_numeric)
    values = listed_values(counts)
    has_codes = not is_numeric and _has_letter_codes(name, counts)
    if is_numeric or has_codes:
        kind = Kind.CATEGORY
    elif _is_named_as_identifier(name, len(counts), present):
        kind = Kind.IDENTIFIER
    elif not values and (table.has_warning(file_name) or _are_mostly_fractions(counts)):
        kind = Kind.UNREADABLE  # numbers or dates with an error, which hash buckets would hide
    else:
        kind = _text_kind(counts)

    listed = values if kind == Kind.CATEGORY else []
    return Column(name=name, kind=kind, distinct=len(counts), present=present, values=listed, has_codes=has_codes)


def _has_letter_codes(name: str, counts: Counter[str]) -> bool:
    """Return whether a column has codes of which some are numbers, as the diagnoses 401, 250.01 and V57 are."""
    words = name_words(name)
    letter_codes = [value for value in counts if _LETTER_CODE.fullmatch(value)]
    if letter_codes and CLINICAL_CODE_NAME.fullmatch(words):
        return True

    is_mostly_unique = 2 * len(counts) > counts.total()
    if is_mostly_unique or _is_named_as_identifier(name, len(counts), counts.total()):
        return False

    needed = 1 if _CODE_NAME.fullmatch(words) else _MIN_LETTER_CODES
    return len(letter_codes) >= needed and bool(_numbers_among(counts))


def _are_mostly_fractions(values: Collection[str]) -> bool:
    """Return whether the values are measurements, except for a placeholder such as "Missing"."""
    numbers = _numbers_among(values)
    has_fractions = any(number != number.to_integral_value() for number in numbers)
    return has_fractions and len(numbers) >= _NEARLY_ALL * len(values)


def _numbers_among(values: Collection[str]) -> list[Decimal]:
    return [code for code in map(code_value, values) if isinstance(code, Decimal)]


def kind_elsewhere(table: Table, name: str) -> Kind:
    """Infer what a column that is constant or empty in this table holds at other sites."""
    file_name = table.column_name_in_file(name)
    summary = table.summary(file_name)
    is_empty = summary.missing == table.num_rows
    words = name_words(name)

    is_empty_key = is_empty and KEY_NAME.fullmatch(words) is not None
    if PERSON_NAME.fullmatch(words) or is_empty_key:
        return Kind.IDENTIFIER
    if table.has_warning(file_name):  # such as a date that one value leaves ambiguous
        return Kind.CONSTANT

    holds_text = summary.minimum is None and not is_empty
    if _CODE_NAME.fullmatch(words) or holds_text:
        return Kind.CATEGORY
    if is_empty:
        return Kind.UNTYPED
    return Kind.DATE if summary.is_days else Kind.NUMBER


def value_counts(table: Table, file_name: str, *, as_text: bool = False) -> Counter[str]:
    """Count a column's values that are not missing. Equal values, such as Yes and yes, get their commonest spelling.

    With ``as_text``, codes that are equal as numbers stay apart, such as the diagnoses 250.1 and 250.10.
    """
    by_frequency = table.raw_value_counts(file_name).most_common()
    normalized = {cell: normalize_value(cell) for cell, _ in by_frequency}
    present = present_values(normalized.values())
    cell_counts = {cell: count for cell, count in by_frequency if normalized[cell] in present}
    normalize = normalizer(_case_sensitive_cells(cell_counts))

    spellings = dict[Decimal | str, str]()
    counts = Counter[str]()
    for cell, count in cell_counts.items():
        value = normalize(cell)
        key = value if as_text else code_value(value)
        if key not in spellings:
            spellings[key] = cell if isinstance(key, str) else value
        counts[spellings[key]] += count
    return counts


def _case_sensitive_cells(cells: Collection[str]) -> list[str]:
    """Return the cells whose case has a meaning. A heterozygote shows that, as Aa does for AA, Aa and aa."""
    genotypes = [cell for cell in cells if _GENOTYPE.fullmatch(cell)]
    heterozygotes = {normalize_value(cell) for cell in genotypes if not cell.isupper() and not cell.islower()}
    if not heterozygotes:
        return []
    return [cell for cell in cells if normalize_value(cell) in heterozygotes]


def sort_values(values: list[str]) -> list[str]:
    """Sort numbers by size, and other values alphabetically. The order reveals nothing about their frequencies."""

    def key(value: str) -> tuple[bool, Decimal | str, str]:
        code = code_value(normalize_value(value))
        return isinstance(code, str), code, value

    return sorted(values, key=key)


def listed_values(counts: Counter[str]) -> list[str]:
    """Return the values that a study may list; an empty list if they are too many, or cover too few rows."""
    common = [value for value, count in counts.items() if count >= MIN_VALUE_ROWS and len(value) <= _MAX_VALUE_CHARS]
    covered_rows = sum(counts[value] for value in common)
    covers_column = covered_rows >= _MIN_LISTED_SHARE * counts.total()
    if covers_column and len(common) <= MAX_LISTED_VALUES:
        return sort_values(common)
    return []


def _is_named_as_identifier(name: str, distinct: int, rows: int) -> bool:
    words = name_words(name)
    if PERSON_NAME.fullmatch(words):
        return distinct >= _MIN_PERSONS
    return _is_named_as_key(name, distinct) and rows < MIN_VALUE_ROWS * distinct


def _is_named_as_key(name: str, distinct: int) -> bool:
    """Return whether a column holds either identifiers or, if each value has many rows, codes."""
    return distinct > MAX_LISTED_VALUES and KEY_NAME.fullmatch(name_words(name)) is not None


def _numeric_kind(table: Table, file_name: str, name: str, summary: ColumnSummary) -> Kind:
    if summary.is_days:
        return Kind.DATE

    words = name_words(name)
    values = summary.values
    are_integers = np.isfinite(values).all() and (values == np.round(values)).all()
    if not are_integers:
        return Kind.NUMBER
    if _is_named_as_identifier(name, summary.distinct, len(values)):
        return Kind.IDENTIFIER
    if _CODE_NAME.fullmatch(words):
        return Kind.CATEGORY
    if values.min() < 0:
        return Kind.NUMBER
    if _is_named_as_key(name, summary.distinct):
        return Kind.CATEGORY

    is_nearly_unique = summary.distinct >= _NEARLY_ALL * len(values)
    if summary.distinct > MAX_LISTED_VALUES and is_nearly_unique:
        # Measurements can be unique too, but they rarely fill their range, or all have the same large number of digits.
        low = int(values.min())
        high = int(values.max())
        is_dense = high - low < 3 * len(values)
        is_first_column = file_name == table.names[0]
        is_serial = is_first_column and (np.diff(values) > 0).all()
        are_equally_long = len(str(low)) == len(str(high))
        are_long_codes = low >= _LONG_INTEGER and are_equally_long
        if is_dense or is_serial or are_long_codes:
            return Kind.IDENTIFIER
    return Kind.NUMBER


def _text_kind(counts: Counter[str]) -> Kind:
    distinct = len(counts)
    rows = counts.total()
    is_mostly_unique = 2 * distinct > rows and distinct >= _MIN_PERSONS
    if distinct <= MAX_LISTED_VALUES and not is_mostly_unique:
        return Kind.CATEGORY

    total_words = sum(len(value.split()) for value in counts)
    words_per_value = total_words / distinct
    are_values_rare = rows < MIN_VALUE_ROWS * distinct
    if words_per_value >= _MIN_WORDS_OF_TEXT and are_values_rare:
        return Kind.TEXT

    look_like_keys = all(_SERIAL_NUMBER_OR_EMAIL.search(value) for value in counts)
    is_repeated_key = look_like_keys and rows <= _MAX_ROWS_PER_IDENTIFIER * distinct
    if is_mostly_unique or is_repeated_key:
        return Kind.IDENTIFIER
    return Kind.CATEGORY


def has_identifier_name(name: str) -> bool:
    """Return whether a column's name suggests that its values identify persons or records."""
    words = name_words(name)
    return bool(PERSON_NAME.fullmatch(words) or KEY_NAME.fullmatch(words))
