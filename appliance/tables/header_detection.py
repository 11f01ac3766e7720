"""Tells a table's header from the titles above it."""

import re
from collections import Counter
from collections.abc import Collection, Sequence

from appliance.tables.value_matching import MISSING_MARKERS, is_missing, normalize_value

SAMPLE_RECORDS = 50
"""The number of leading records in which the header is searched."""
_NUMERIC = re.compile(r"[^\w]*([A-Z]{3} ?)?\d[\d\s.,']*([eE][+-]?\d+)?( ?[A-Z]{3})?[^\w]*")
_DATE = re.compile(r"\s*\d+[-/.]\d+[-/.]\d+")


def find_header(records: Sequence[Sequence[str]]) -> int:
    """Return the index of the header among a file's first records: 0, unless those before it can only be titles."""
    widths = Counter(len(values) for values in records if len(values) > 1)
    if not widths:
        return 0
    width = widths.most_common(1)[0][0]
    if len(records[-1]) > width and widths[len(records[-1])] > 1:  # more lines of "key,value" than rows
        width = len(records[-1])
    if width == len(records[0]) == 2 and not records[0][0].strip() and records[0][1].strip():  # pandas' unnamed index
        return 0
    filled = [len([value for value in values if value.strip()]) for values in records]
    for index, values in enumerate(records):
        if len(values) == width and 2 * filled[index] > max(filled):
            return index if index and _is_header(records, index) else 0
        if len(values) > 2 and len(values) == width - 1 == filled[index]:  # a header that lacks one name
            return 0
    return 0


def count_names(values: Sequence[str], expected: Collection[str]) -> int:
    """Return how many of the expected column names a record has."""
    return len({*map(normalize_value, values)} & {*map(normalize_value, expected)})


def _is_header(records: Sequence[Sequence[str]], index: int) -> bool:
    """Return whether a record holds names rather than values."""
    names = [value for value in records[index] if value.strip()]
    values = [name for name in names if _NUMERIC.fullmatch(name) or _DATE.match(name)]
    follows_gap = len(records[index - 1]) != len(records[index]) or not "".join(records[index - 1]).strip()
    if follows_gap:
        return 2 * len(values) < len(names)
    numeric, above = _numeric_below(records, index), [value.strip() for value in records[index - 1]]
    # A first line that names every numeric column is a header with unnamed columns, and this record has codes there.
    words = [name for name in above if name and not (_NUMERIC.fullmatch(name) or _DATE.match(name) or name[-1] == ":")]
    if index == 1 and len(words) > 1 and all(above[each] in words for each in numeric):
        return False
    return not values and any(records[index][each].strip() for each in numeric)


def _numeric_below(records: Sequence[Sequence[str]], index: int) -> set[int]:
    """Return the columns with numbers below a record. A data row may have NA there, so skip those."""
    numeric = numeric_positions([values for values in records[index + 1 :] if len(values) == len(records[index])])
    return {each for each in numeric if not is_missing(normalize_value(records[index][each]))}


def numeric_positions(rows: Sequence[Sequence[str]]) -> set[int]:
    """Return the columns in which most cells with a value look like numbers."""
    balance = Counter[int]()
    for values in rows:
        for position, value in enumerate(values):
            if value.strip() not in MISSING_MARKERS:
                balance[position] += 1 if _NUMERIC.fullmatch(value) and not _DATE.match(value) else -1
    return {position for position, count in balance.items() if count > 0}


def is_note(text: str) -> bool:
    """Return whether a text that stands alone in its row reads like a footer, rather than like a truncated row."""
    text = text.strip()
    is_sentence = re.search(r"[^\W\d_]{2}", text) is not None and re.search(r"[\s:]", text) is not None
    return is_sentence or re.fullmatch(r"#.*|[-=*_]{3,}|\x1a", text) is not None
