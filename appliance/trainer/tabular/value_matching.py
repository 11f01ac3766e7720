"""Normalization of table values for comparison, and detection of missing values."""

import re
import unicodedata

UNKNOWN = frozenset(
    form
    for mark in ("", " ", "NA", "N/A", "#N/A", "NaN", "NULL", "nil", "None", "?", "-", ".", "<NA>", r"\N")
    for form in (mark, mark.lower(), mark.upper())
)
"""Strings that denote a missing value."""


def plain(text: str) -> str:
    """Normalize a value for comparison: ``Yes`` becomes ``yes``, and ``2.0`` becomes ``2``."""
    text = unicodedata.normalize("NFKC", text).strip().casefold()
    return text.partition(".")[0] if re.fullmatch(r"-?\d+\.0*", text) else text


_PLAIN_UNKNOWN = frozenset(map(plain, UNKNOWN))


def is_unknown(value: str) -> bool:
    """Return whether a normalized value denotes a missing value."""
    return value in _PLAIN_UNKNOWN
