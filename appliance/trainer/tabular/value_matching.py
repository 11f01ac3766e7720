"""Compares values of tables with values of studies."""

import re
import unicodedata

UNKNOWN = frozenset(
    form
    for mark in ("", " ", "NA", "N/A", "#N/A", "NaN", "NULL", "nil", "None", "?", "-", ".", "<NA>", r"\N")
    for form in (mark, mark.lower(), mark.upper())
)
"""Texts that stand for a missing value."""


def plain(text: str) -> str:
    """Return a value in the form for comparisons: ``Yes`` becomes ``yes``, and ``2.0`` becomes ``2``."""
    text = unicodedata.normalize("NFKC", text).strip().casefold()
    return text.partition(".")[0] if re.fullmatch(r"-?\d+\.0*", text) else text


_PLAIN_UNKNOWN = frozenset(map(plain, UNKNOWN))


def is_unknown(value: str) -> bool:
    """Tell whether a value from ``plain`` stands for a missing one."""
    return value in _PLAIN_UNKNOWN
