"""Parses numbers with decimal points or decimal commas, and rejects ambiguous ones."""

from collections.abc import Mapping

import pyarrow as pa
import pyarrow.compute as pc

from appliance.trainer.tabular.value_matching import MISSING_MARKERS

_THOUSANDS = r"^[+-]?[1-9]\d{0,2}([.,]\d{3})+$"
_NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$|^[+-]?(?i:inf|infinity|nan)$"
_MISSING_MARKERS = pa.array(sorted(MISSING_MARKERS))


class NotANumberError(ValueError):
    """A value in a numeric column can't be parsed.

    Attributes:
        column: the column's key in the mapping that was passed to ``parse_numbers``.
        row: the zero-based row index.
    """

    def __init__(self, column: int, row: int, reason: str) -> None:
        super().__init__(reason)
        self.column = column
        self.row = row


def parse_numbers(
    columns: Mapping[int, pa.ChunkedArray],
    default_decimal: str = "",
    dtype: pa.DataType = pa.float32(),  # noqa: B008 - never changes
) -> dict[int, pa.ChunkedArray]:
    """Parse string columns as numbers. Missing values become null.

    In 1.234 or 1,234, the mark may be a thousands separator. The other values of all given columns disambiguate it: a
    mark that can only be decimal, as in 0.5, is taken as the decimal mark everywhere.

    Args:
        default_decimal: the decimal mark to assume if no value disambiguates it.

    Raises NotANumberError.
    """
    texts = {key: strip_and_nullify(column) for key, column in columns.items()}
    marks = {
        key: {mark for mark in ".," if pc.any(pc.match_substring(text, mark)).as_py()} for key, text in texts.items()
    }
    ambiguous = {key for key, text in texts.items() if len(marks[key]) == 1 and _may_be_thousands(text)}
    decimal_marks = {
        mark
        for key, column_marks in marks.items()
        if len(column_marks) == 1 and key not in ambiguous
        for mark in column_marks
    }
    return {
        key: _parse_column(
            key, text, dtype, marks[key], decimal_marks or set(default_decimal), is_ambiguous=key in ambiguous
        )
        for key, text in texts.items()
    }


def strip_and_nullify(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Strip whitespace from a string column, and replace missing-value markers with null."""
    text = pc.utf8_trim_whitespace(column)
    return pc.if_else(pc.is_in(text, value_set=_MISSING_MARKERS), None, text)


def _may_be_thousands(text: pa.ChunkedArray) -> bool:
    """Return whether every point or comma in the column could be a thousands separator."""
    marked = (chunk.filter(pc.match_substring_regex(chunk, "[.,]")) for chunk in text.chunks)
    return all(pc.all(pc.match_substring_regex(chunk, _THOUSANDS)).as_py() for chunk in marked)


def _parse_column(
    key: int, text: pa.ChunkedArray, dtype: pa.DataType, marks: set[str], decimal_marks: set[str], *, is_ambiguous: bool
) -> pa.ChunkedArray:
    if is_ambiguous and marks != decimal_marks:
        row, value = _find_first(text, "[.,]")
        digits = value.replace(".", "").replace(",", "")
        raise NotANumberError(key, row, f"has {value}: write {digits} if that is more than a thousand, else {value}0")
    if len(marks) == 2:
        _reject_mixed_marks(key, text, decimal_marks)
    decimal = "," if "," in marks else "."
    with_points = pc.replace_substring(text, ",", ".") if decimal == "," else text
    try:
        return pc.cast(with_points, dtype)
    except pa.ArrowInvalid:
        normalized = pc.replace_substring(pc.utf8_normalize(with_points, "NFKC"), "\N{MINUS SIGN}", "-")
    try:
        return pc.cast(normalized, dtype)
    except pa.ArrowInvalid:
        row, _ = _find_first(normalized, _NUMBER, matches=False)
        raise NotANumberError(key, row, _not_a_number_message(text[row].as_py())) from None


def _reject_mixed_marks(key: int, text: pa.ChunkedArray, decimal_marks: set[str]) -> None:
    """Raise NotANumberError for a column that mixes points and commas, naming the first inconsistent value."""
    for pattern in (
        r"\..*,|,.*\.",
        *({".": ",", ",": r"\."}[mark] for mark in decimal_marks if len(decimal_marks) == 1),
    ):
        if pc.any(pc.match_substring_regex(text, pattern)).as_py():
            row, value = _find_first(text, pattern)
            raise NotANumberError(key, row, f"{_not_a_number_message(value)}; remove the thousands separators")
    with_comma = text.filter(pc.match_substring(text, ","))
    pattern = "," if pc.all(pc.match_substring_regex(with_comma, _THOUSANDS)).as_py() else r"\."
    row, value = _find_first(text, pattern)
    raise NotANumberError(key, row, f"{_not_a_number_message(value)}; the column has decimal points and commas")


def _not_a_number_message(value: str) -> str:
    return f"is not a number: {value[:40]!r}"


def _find_first(text: pa.ChunkedArray, pattern: str, *, matches: bool = True) -> tuple[int, str]:
    """Return the row and value of the first match of a pattern, or of the first mismatch if ``matches`` is false."""
    row = pc.index(pc.match_substring_regex(text, pattern), matches).as_py()
    return row, text[row].as_py()
