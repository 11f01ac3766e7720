"""Parses numbers with decimal points or decimal commas, and rejects ambiguous ones."""

from collections.abc import Mapping

import pyarrow as pa
import pyarrow.compute as pc

from appliance.trainer.tabular.value_matching import UNKNOWN

_THOUSANDS = r"^[+-]?[1-9]\d{0,2}([.,]\d{3})+$"
_NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$|^[+-]?(?i:inf|infinity|nan)$"
_UNKNOWN = pa.array(sorted(UNKNOWN))


class NotANumberError(ValueError):
    """A value in a numeric column can't be parsed.

    Attributes:
        column: the column's key.
        row: the zero-based row index.
    """

    def __init__(self, column: int, row: int, why: str) -> None:
        super().__init__(why)
        self.column = column
        self.row = row


def numbers_in(
    columns: Mapping[int, pa.ChunkedArray],
    usual: str = "",
    kind: pa.DataType = pa.float32(),  # noqa: B008 - never changes
) -> dict[int, pa.ChunkedArray]:
    """Parse string columns as numbers. Missing values become null.

    In 1.234 or 1,234, the mark may be a thousands separator. The other values of all given columns disambiguate it: a
    mark that can only be decimal, as in 0.5, is taken as the decimal mark everywhere.

    Args:
        default_decimal: the decimal mark to assume if no value disambiguates it.

    Raises NotANumberError.
    """
    texts = {key: known(column) for key, column in columns.items()}
    marks = {
        key: {mark for mark in ".," if pc.any(pc.match_substring(text, mark)).as_py()} for key, text in texts.items()
    }
    doubtful = {key for key, text in texts.items() if len(marks[key]) == 1 and _may_be_thousands(text)}
    sure = {mark for key, found in marks.items() if len(found) == 1 and key not in doubtful for mark in found}
    return {
        key: _converted(key, text, kind, marks[key], sure or set(usual), is_doubtful=key in doubtful)
        for key, text in texts.items()
    }


def known(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Strip whitespace from a string column, and replace missing-value markers with null."""
    text = pc.utf8_trim_whitespace(column)
    return pc.if_else(pc.is_in(text, value_set=_UNKNOWN), None, text)


def _may_be_thousands(text: pa.ChunkedArray) -> bool:
    """Return whether every point or comma in the column could be a thousands separator."""
    marked = (chunk.filter(pc.match_substring_regex(chunk, "[.,]")) for chunk in text.chunks)
    return all(pc.all(pc.match_substring_regex(chunk, _THOUSANDS)).as_py() for chunk in marked)


def _converted(
    key: int, text: pa.ChunkedArray, kind: pa.DataType, marks: set[str], sure: set[str], *, is_doubtful: bool
) -> pa.ChunkedArray:
    if is_doubtful and marks != sure:
        row, value = _first(text, "[.,]")
        digits = value.replace(".", "").replace(",", "")
        raise NotANumberError(key, row, f"has {value}: write {digits} if that is more than a thousand, else {value}0")
    if len(marks) == 2:
        _refuse_both(key, text, sure)
    decimal = "," if "," in marks else "."
    plain = pc.replace_substring(text, ",", ".") if decimal == "," else text
    try:
        return pc.cast(plain, kind)
    except pa.ArrowInvalid:
        tidy = pc.replace_substring(pc.utf8_normalize(plain, "NFKC"), "\N{MINUS SIGN}", "-")
    try:
        return pc.cast(tidy, kind)
    except pa.ArrowInvalid:
        row, _ = _first(tidy, _NUMBER, matches=False)
        raise NotANumberError(key, row, _no_number(text[row].as_py())) from None


def _refuse_both(key: int, text: pa.ChunkedArray, sure: set[str]) -> None:
    """Raise NotANumberError for a column that mixes points and commas, naming the first inconsistent value."""
    for pattern in (r"\..*,|,.*\.", *({".": ",", ",": r"\."}[mark] for mark in sure if len(sure) == 1)):
        if pc.any(pc.match_substring_regex(text, pattern)).as_py():
            row, value = _first(text, pattern)
            raise NotANumberError(key, row, f"{_no_number(value)}; remove the thousands separators")
    with_comma = text.filter(pc.match_substring(text, ","))
    pattern = "," if pc.all(pc.match_substring_regex(with_comma, _THOUSANDS)).as_py() else r"\."
    row, value = _first(text, pattern)
    raise NotANumberError(key, row, f"{_no_number(value)}; the column has decimal points and commas")


def _no_number(value: str) -> str:
    return f"is not a number: {value[:40]!r}"


def _first(text: pa.ChunkedArray, pattern: str, *, matches: bool = True) -> tuple[int, str]:
    """Return the row and value of the first match of a pattern, or of the first mismatch if ``matches`` is false."""
    row = pc.index(pc.match_substring_regex(text, pattern), matches).as_py()
    return row, text[row].as_py()
