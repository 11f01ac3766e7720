"""Normalization of table values for comparison, and detection of missing values."""

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from decimal import Decimal

_WITH_ZERO_FRACTION = re.compile(r"-?\d+\.0*")
_MARKERS = ("", " ", "NA", "N/A", "#N/A", "NaN", "NULL", "nil", "None", "?", "-", ".", "<NA>", r"\N")
MISSING_MARKERS = frozenset([*_MARKERS, *map(str.lower, _MARKERS), *map(str.upper, _MARKERS)])
"""Strings that denote a missing value."""


def normalize_value(text: str) -> str:
    """Normalize a value for comparison: ``Yes`` becomes ``yes``, and ``2.0`` becomes ``2``.

    Hash buckets, and so stored models and validation splits, depend on the exact result.
    """
    text = unicodedata.normalize("NFKC", text).strip().casefold()
    if "." in text and _WITH_ZERO_FRACTION.fullmatch(text):
        whole, _, _ = text.partition(".")
        return whole
    return text


def normalizer(listed: Iterable[str]) -> Callable[[str], str]:
    """Return ``normalize_value``, but keeping the case of values that are listed in several cases, as AA and Aa."""
    counts = Counter(map(normalize_value, listed))
    if counts.total() == len(counts):
        return normalize_value

    def normalize(text: str) -> str:
        value = normalize_value(text)
        is_case_sensitive = counts[value] > 1 and value.upper() != value
        if is_case_sensitive:
            return unicodedata.normalize("NFKC", text).strip()
        return value

    return normalize


def listed_keys(listed: Collection[str]) -> list[str]:
    """Return the normalized form of each listed value."""
    normalize = normalizer(listed)
    return [normalize(value) for value in listed]


_NORMALIZED_MISSING_MARKERS = frozenset(map(normalize_value, MISSING_MARKERS))


def is_missing(value: str) -> bool:
    """Return whether a normalized value denotes a missing value."""
    return value in _NORMALIZED_MISSING_MARKERS


ABSENCE_WORDS = frozenset(("none", "nil"))
"""Among other words, these markers are a category, as in "seatbelt: none"."""


def present_values(values: Collection[str]) -> set[str]:
    """Return the normalized values of a column that drafts and descriptions don't take for missing."""
    present = {value for value in values if not is_missing(value)}
    words = ABSENCE_WORDS.intersection(values)
    has_negation = present in ({"yes", "no"}, {"true", "false"})  # Python writes an unknown answer as None
    if words and not has_negation and any(isinstance(code_value(value), str) for value in present):
        present |= words
    return present


_NUMBER = re.compile(r"[+-]?(?=[.,]?\d)(0|[1-9]\d*)?([.,]\d*(e[+-]?\d{1,3})?|e[+-]\d{1,3})?", re.ASCII)
"""Excludes 007 and 1e2, which may be codes of their own."""
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")
_MIDNIGHT = re.compile(r"(\d{4}-\d\d-\d\d)[ t]00:00(:00(\.0+)?)?")
_BOOLEANS = {"false": Decimal(0), "true": Decimal(1)}


def code_value(code: str) -> Decimal | str:
    """Return what a normalized code stands for: ``-99.90`` and ``-99,9`` are one number, and ``true`` is 1."""
    if _NUMBER.fullmatch(code) and not _THOUSANDS.fullmatch(code):
        return Decimal(code.replace(",", "."))
    if midnight := _MIDNIGHT.fullmatch(code):
        return midnight[1]  # the date alone
    return _BOOLEANS.get(code, code)


def canonical_spelling(code: str) -> str:
    """Return the same text for all normalized codes with one ``code_value``. Stored models depend on the result."""
    value = code_value(code)
    if isinstance(value, str):
        return value
    if value == 0:  # also -0
        return "0"

    text = f"{value:f}"
    if "." in text:
        return text.rstrip("0").rstrip(".")
    return text


class CodeList:
    """Normalized codes, such as a study's classes, that can be looked up in any spelling of their values."""

    def __init__(self, codes: Iterable[str]) -> None:
        self._codes = set(codes)
        self._by_value = dict[Decimal | str, str | None]()  # None if several codes have the value
        for code in self._codes:
            value = code_value(code)
            self._by_value[value] = None if value in self._by_value else code

    def find(self, code: str) -> str | None:
        """Return the listed code with this spelling, or else the only listed code with this value, or else None."""
        if code in self._codes:
            return code
        if not self._codes:
            return None
        return self._by_value.get(code_value(code))
