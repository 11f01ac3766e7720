"""Normalization of table values for comparison, and detection of missing values."""

import re
import unicodedata

MISSING_MARKERS = frozenset(
    form
    for mark in ("", " ", "NA", "N/A", "#N/A", "NaN", "NULL", "nil", "None", "?", "-", ".", "<NA>", r"\N")
    for form in (mark, mark.lower(), mark.upper())
)
"""Strings that denote a missing value."""


def normalize_value(text: str) -> str:
    """Normalize a value for comparison: ``Yes`` becomes ``yes``, and ``2.0`` becomes ``2``."""
    text = unicodedata.normalize("NFKC", text).strip().casefold()
    return text.partition(".")[0] if re.fullmatch(r"-?\d+\.0*", text) else text


_NORMALIZED_MISSING_MARKERS = frozenset(map(normalize_value, MISSING_MARKERS))


def is_missing(value: str) -> bool:
    """Return whether a normalized value denotes a missing value."""
    return value in _NORMALIZED_MISSING_MARKERS
