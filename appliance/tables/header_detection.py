"""Tells a table's header from the titles above it."""

import re
from collections import Counter
from collections.abc import Collection, Sequence

from appliance.tables.value_matching import MISSING_MARKERS, is_missing, normalize_value

SAMPLE_RECORDS = 50
"""The number of leading records in which the header is searched."""
_NUMERIC = re.compile(r"[^\w]*([A-Z]{3} ?)?\d[\d\s.,']*([eE][+-]?\d+)?( ?[A-Z]{3})?[^\w]*")
"""A number in any format, possibly with a sign or a currency."""
_DATE = re.compile(r"\s*\d+[-/.]\d+[-/.]\d+")
_TWO_LETTERS = re.compile(r"[^\W\d_]{2}")
_SPACE_OR_COLON = re.compile(r"[\s:]")
_FOOTER_MARK = re.compile(r"#.*|[-=*_]{3,}|\x1a")
"""A comment, a horizontal rule, or the end-of-file character of DOS."""


def find_header(records: Sequence[Sequence[str]]) -> int:
    """Return the index of the header among a file's first records: 0, unless earlier records can only be titles."""
    widths = Counter(len(values) for values in records if len(values) > 1)
    if not widths:
        return 0

    width, _ = widths.most_common(1)[0]
    last_width = len(records[-1])
    if last_width > width and widths[last_width] > 1:
        # Narrow lines above the table, such as "key,value", outnumber the table's own rows.
        width = last_width

    if width == 2 and len(records[0]) == 2:
        first_name, second_name = records[0]
        if not first_name.strip() and second_name.strip():  # pandas' unnamed index
            return 0

    filled = [len(_filled_cells(values)) for values in records]
    for index, values in enumerate(records):
        # The candidate is the first record of full width with over half as many values as the fullest record.
        if len(values) == width and 2 * filled[index] > max(filled):
            if index > 0 and _is_header(records, index):
                return index
            return 0

        lacks_one_name = len(values) == width - 1 and filled[index] == len(values)
        if len(values) > 2 and lacks_one_name:
            return 0
    return 0


def count_names(values: Sequence[str], expected: Collection[str]) -> int:
    """Return how many of the expected column names a record has."""
    names = {normalize_value(value) for value in values}
    expected_names = {normalize_value(name) for name in expected}
    return len(names & expected_names)


def _filled_cells(values: Sequence[str]) -> list[str]:
    return [value for value in values if value.strip()]


def is_number_or_date(cell: str) -> bool:
    return bool(_NUMERIC.fullmatch(cell) or _DATE.match(cell))


def _is_header(records: Sequence[Sequence[str]], index: int) -> bool:
    """Return whether a record other than the first holds names rather than values."""
    record = records[index]
    cells = _filled_cells(record)
    values = [cell for cell in cells if is_number_or_date(cell)]
    above = [cell.strip() for cell in records[index - 1]]
    follows_gap = len(above) != len(record) or not any(above)
    if follows_gap:
        return 2 * len(values) < len(cells)

    # If the first line names every numeric column, it is the header, although it leaves other columns unnamed. This
    # record is then a row of data that has text codes in the numeric columns.
    numeric = _numeric_below(records, index)
    words = [cell for cell in _filled_cells(above) if not is_number_or_date(cell) and not cell.endswith(":")]
    is_header_above = len(words) > 1 and all(above[column] in words for column in numeric)
    if index == 1 and is_header_above:
        return False

    names_numeric_column = any(record[column].strip() for column in numeric)
    return names_numeric_column and not values


def _numeric_below(records: Sequence[Sequence[str]], index: int) -> set[int]:
    """Return the columns with numbers below a record, except where the record has NA, as a row of data may."""
    record = records[index]
    rows_below = [values for values in records[index + 1 :] if len(values) == len(record)]
    numeric = numeric_positions(rows_below)
    return {column for column in numeric if not is_missing(normalize_value(record[column]))}


def numeric_positions(rows: Sequence[Sequence[str]]) -> set[int]:
    """Return the columns in which most cells with a value look like numbers."""
    balance = Counter[int]()
    for values in rows:
        for position, value in enumerate(values):
            if value.strip() in MISSING_MARKERS:
                continue
            if _NUMERIC.fullmatch(value) and not _DATE.match(value):
                balance[position] += 1
            else:
                balance[position] -= 1
    return {position for position, count in balance.items() if count > 0}


def is_note(text: str) -> bool:
    """Return whether a text that stands alone in its row reads like a footer, rather than like a truncated row."""
    text = text.strip()
    is_sentence = bool(_TWO_LETTERS.search(text) and _SPACE_OR_COLON.search(text))
    return is_sentence or _FOOTER_MARK.fullmatch(text) is not None
