"""Finds misplaced quotes in a CSV file."""

import csv
from collections.abc import Iterator

import numpy as np

from appliance.common.errors import OperatorError
from appliance.tables.byte_stream import ByteStream
from appliance.tables.text_encoding import TextEncoding, open_text

_CHUNK_CHARS = 2**20
MAX_FIELD_CHARS = 2**30
"""The maximum length of a field, in characters."""
csv.field_size_limit(MAX_FIELD_CHARS)  # the default of 131,072 rejects longer fields
_QUOTE, _NEWLINE = ord('"'), ord("\n")
_EXCERPT_CHARS = 20


def validate_quotes(stream: ByteStream, encoding: TextEncoding, separator: str) -> None:
    """Raise OperatorError, naming the line, if a quote is misplaced. An unclosed quote would merge several rows."""
    if _quotes_look_valid(stream, encoding, separator):
        return
    path, width = stream.path, 0
    for line, values in _strict_records(stream, encoding, separator):
        if values is None:
            raise OperatorError(
                f"{path}: line {line}: {_unclosed_quote_message(_text_after_quote(stream, encoding, separator, line))}"
            )
        width = width or len(values)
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
        if trimmed_values is None or [*map(str.strip, values or ())] != [*map(str.strip, trimmed_values)]:
            raise OperatorError(f"{path}: line {line} has a space before a quote; remove such spaces")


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
        "or double the "
        'quotes within a value ("")'
    )


def contains_rows(value: str, separator: str, width: int) -> bool:
    """Return whether a field seems to contain whole rows, as after an unclosed quote.

    Multi-line prose does not qualify, because its commas are followed by spaces.
    """
    newlines, separators = value.count("\n"), value.count(separator)
    if not newlines or not separators or separators != newlines * (width - 1):
        return False
    return not any(part[:1].isspace() for part in value.split(separator)[1:])


def _text_after_quote(stream: ByteStream, encoding: TextEncoding, separator: str, line: int) -> str:
    """Return the text after the first unclosed opening quote in a line."""
    with open_text(stream, encoding) as file:
        text = next(text for number, text in enumerate(file, start=1) if number == line).rstrip("\r\n")
    for value in text.split(separator):
        if value.startswith('"') and (len(value) == 1 or not value.endswith('"')):
            return value[1:]
    return text


def _quotes_look_valid(stream: ByteStream, encoding: TextEncoding, separator: str) -> bool:
    """Return whether all quotes are at field boundaries, by a fast vectorized check.

    Also returns False if a field may contain whole rows, which can be the result of an unclosed quote.
    """
    is_boundary = np.zeros(256, bool)
    is_boundary[[ord(separator), _NEWLINE, ord("\r"), _QUOTE]] = True
    quote_count = 0
    for content in _overlapping_chunks(stream, encoding):
        quotes = np.flatnonzero(content[1:-1] == _QUOTE) + 1
        is_closing = (np.arange(len(quotes)) + quote_count) % 2 == 1
        if not is_boundary[content[np.where(is_closing, quotes + 1, quotes - 1)]].all():
            return False
        newlines = np.flatnonzero(content[1:-1] == _NEWLINE) + 1
        is_quoted = (np.searchsorted(quotes, newlines) + quote_count) % 2 == 1
        if is_quoted.any():
            separators = np.flatnonzero(content[1:-1] == ord(separator)) + 1
            quoted_separators = separators[(np.searchsorted(quotes, separators) + quote_count) % 2 == 1]
            if (~np.isin(content[quoted_separators + 1], [ord(" "), ord("\t"), _NEWLINE])).any():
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
