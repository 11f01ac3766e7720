"""Normalization of table values for comparison, and detection of missing values."""

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from decimal import Decimal

MISSING_MARKERS = frozenset(
    form
    for mark in ("", " ", "NA", "N/A", "#N/A", "NaN", "NULL", "nil", "None", "?", "-", ".", "<NA>", r"\N")
    for form in (mark, mark.lower(), mark.upper())
)
"""Strings that denote a missing value."""


def normalize_value(text: str) -> str:
    """Normalize a value for comparison: ``Yes`` becomes ``yes``, and ``2.0`` becomes ``2``.

    Hash buckets, and so stored models and validation splits, depend on the exact result.
    """
    text = unicodedata.normalize("NFKC", text).strip().casefold()
    return text.partition(".")[0] if re.fullmatch(r"-?\d+\.0*", text) else text


def normalizer(listed: Iterable[str]) -> Callable[[str], str]:
    """Return ``normalize_value``, but keeping the case of values that are listed in several cases, as AA and Aa."""
    counts = Counter(map(normalize_value, listed))

    def normalize(text: str) -> str:
        value = normalize_value(text)
        return unicodedata.normalize("NFKC", text).strip() if counts[value] > 1 and value.upper() != value else value

    return normalize


def listed_keys(listed: Collection[str]) -> list[str]:
    """Return the normalized form of each listed value."""
    return [*map(normalizer(listed), listed)]


_NORMALIZED_MISSING_MARKERS = frozenset(map(normalize_value, MISSING_MARKERS))


def is_missing(value: str) -> bool:
    """Return whether a normalized value denotes a missing value."""
    return value in _NORMALIZED_MISSING_MARKERS


_NUMBER = re.compile(r"[+-]?(?=[.,]?\d)(0|[1-9]\d*)?([.,]\d*(e[+-]?\d{1,3})?|e[+-]\d{1,3})?", re.ASCII)
"""Excludes 007 and 1e2, which may be codes of their own."""
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")
_MIDNIGHT = re.compile(r"(\d{4}-\d\d-\d\d)[ t]00:00(:00(\.0+)?)?")
_BOOLEANS = {"false": Decimal(0), "true": Decimal(1)}


def code_value(code: str) -> Decimal | str:
    """Return what a normalized code stands for: ``-99.90`` and ``-99,9`` are one number, and ``true`` is 1."""
    if _NUMBER.fullmatch(code) and not _THOUSANDS.fullmatch(code):
        return Decimal(code.replace(",", "."))
    day = _MIDNIGHT.fullmatch(code)
    return day[1] if day else _BOOLEANS.get(code, code)


def canonical_spelling(code: str) -> str:
    """Return the same text for all normalized codes with one ``code_value``. Stored models depend on the result."""
    value = code_value(code)
    if isinstance(value, str):
        return value
    text = f"{value:f}" if value else "0"
    return text.rstrip("0").rstrip(".") if "." in text else text


class CodeList:
    """Normalized codes, such as a study's classes, that can be looked up in any spelling of their values."""

    def __init__(self, codes: Iterable[str]) -> None:
        self._codes = set(codes)
        self._by_value = dict[Decimal | str, str | None]()
        for code in self._codes:
            value = code_value(code)
            self._by_value[value] = None if value in self._by_value else code

    def find(self, code: str) -> str | None:
        """Return the listed code with this spelling, or else the only one with this value."""
        if code in self._codes:
            return code
        return self._by_value.get(code_value(code)) if self._codes else None
