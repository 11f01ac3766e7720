"""Finds misplaced quotes in a CSV file."""

import csv
from collections.abc import Iterator
from itertools import islice

import numpy as np

from appliance.common.errors import OperatorError
from appliance.tables.byte_stream import ByteStream
from appliance.tables.text_encoding import TextEncoding, open_text

_CHUNK_CHARS = 2**20
MAX_FIELD_CHARS = 2**30
"""The maximum length of a field, in characters."""
csv.field_size_limit(MAX_FIELD_CHARS)  # the default of 131,072 rejects longer fields
_QUOTE = ord('"')
_NEWLINE = ord("\n")
_WHITESPACE = (ord(" "), ord("\t"), _NEWLINE)
_EXCERPT_CHARS = 20


def validate_quotes(stream: ByteStream, encoding: TextEncoding, separator: str) -> None:
    """Raise OperatorError, naming the line, if a quote is misplaced. An unclosed quote would merge several rows."""
    if _quotes_look_valid(stream, encoding, separator):
        return

    path = stream.path
    width = 0
    for line, values in _strict_records(stream, encoding, separator):
        if values is None:
            unclosed = _text_after_quote(stream, encoding, separator, line)
            raise OperatorError(f"{path}: line {line}: {_unclosed_quote_message(unclosed)}")
        if not width:
            width = len(values)
        for value in values:
            if contains_rows(value, separator, width):
                raise OperatorError(f"{path}: line {line}: {_unclosed_quote_message(value)}")

    # A quote after a space is literal unless the reader skips spaces, so the two interpretations may differ.
    record_pairs = zip(
        _strict_records(stream, encoding, separator),
        _strict_records(stream, encoding, separator, skip_spaces=True),
        strict=False,
    )
    for (line, values), (_, trimmed_values) in record_pairs:
        stripped = list(map(str.strip, values or ()))
        if trimmed_values is None or list(map(str.strip, trimmed_values)) != stripped:
            raise OperatorError(f"{path}: line {line} has a space before a quote", remedy="remove such spaces")


def _strict_records(
    stream: ByteStream, encoding: TextEncoding, separator: str, *, skip_spaces: bool = False
) -> Iterator[tuple[int, list[str] | None]]:
    """Yield each record's starting line number and fields. On a quoting error, yield None as the fields and stop."""
    with open_text(stream, encoding) as file:
        reader = csv.reader(file, delimiter=separator, strict=True, skipinitialspace=skip_spaces)
        line = 1
        try:
            for values in reader:
                yield line, values
                line = reader.line_num + 1
        except csv.Error:
            yield line, None


def _unclosed_quote_message(value: str) -> str:
    first_line = value.splitlines()[0] if value else ""
    return (
        f"the quote before {first_line[:_EXCERPT_CHARS]!r} is not closed at the end of that value; remove it, "
        'or double the quotes within a value ("")'
    )


def contains_rows(value: str, separator: str, width: int) -> bool:
    """Return whether a field seems to contain whole rows, as after an unclosed quote.

    Multi-line prose does not qualify, because its commas are followed by spaces.
    """
    newlines = value.count("\n")
    separators = value.count(separator)
    if not newlines or not separators:
        return False
    if separators != newlines * (width - 1):
        return False

    after_separators = value.split(separator)[1:]
    is_prose = any(part[:1].isspace() for part in after_separators)
    return not is_prose


def _text_after_quote(stream: ByteStream, encoding: TextEncoding, separator: str, line: int) -> str:
    """Return the text after the first unclosed opening quote in a line; the whole line if it has no such quote."""
    with open_text(stream, encoding) as file:
        from_line = islice(file, line - 1, None)
        text = next(from_line).rstrip("\r\n")

    for value in text.split(separator):
        is_closed = len(value) > 1 and value.endswith('"')
        if value.startswith('"') and not is_closed:
            return value[1:]
    return text


def _quotes_look_valid(stream: ByteStream, encoding: TextEncoding, separator: str) -> bool:
    """Return whether all quotes are at field boundaries, by a fast vectorized check.

    Also returns False if a field may contain whole rows, which can be the result of an unclosed quote.
    """
    is_boundary = np.zeros(256, bool)
    is_boundary[[ord(separator), _NEWLINE, ord("\r"), _QUOTE]] = True

    # A position is inside a quoted field if an odd number of quotes precede it.
    quote_count = 0
    for content in _overlapping_chunks(stream, encoding):
        interior = content[1:-1]
        quotes = np.flatnonzero(interior == _QUOTE) + 1
        is_closing = (np.arange(len(quotes)) + quote_count) % 2 == 1
        outer_neighbours = content[np.where(is_closing, quotes + 1, quotes - 1)]
        if not is_boundary[outer_neighbours].all():
            return False

        newlines = np.flatnonzero(interior == _NEWLINE) + 1
        quotes_before_newlines = np.searchsorted(quotes, newlines) + quote_count
        is_quoted_newline = quotes_before_newlines % 2 == 1
        if is_quoted_newline.any():
            separators = np.flatnonzero(interior == ord(separator)) + 1
            quotes_before_separators = np.searchsorted(quotes, separators) + quote_count
            quoted_separators = separators[quotes_before_separators % 2 == 1]
            is_prose = np.isin(content[quoted_separators + 1], _WHITESPACE).all()
            if not is_prose:
                return False

        quote_count += len(quotes)
    return quote_count % 2 == 0


def _overlapping_chunks(
    stream: ByteStream, encoding: TextEncoding
) -> Iterator["np.ndarray[tuple[int], np.dtype[np.uint8]]"]:
    """Yield the file as UTF-8 chunks that overlap, so that each byte is in the interior of exactly one chunk."""
    overlap = b"\n"
    with open_text(stream, encoding) as file:
        while text := file.read(_CHUNK_CHARS):
            content = overlap + text.encode()
            yield np.frombuffer(content, np.uint8)
            overlap = content[-2:]
    yield np.frombuffer(overlap + b"\n", np.uint8)
