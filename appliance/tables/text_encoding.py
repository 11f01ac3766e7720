"""Detects the encoding of a text file."""

import codecs
import io
import re
from typing import NamedTuple

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.tables.byte_stream import ByteStream

_CHUNK_BYTES = 2**20
_UNAMBIGUOUS_LETTERS = rb"\xc4\xd6\xdc\xe4\xf6\xfc\xdf\xc9\xe9\xd3\xf3"
"""ÄÖÜäöüßÉéÓó: these letters have the same bytes in all of Windows' encodings for Latin alphabets. Other bytes are
ambiguous: a French è is a Czech č."""
_SYMBOLS = rb"\x80\xa0\xa7\xb0"
"""€, the no-break space, § and °."""
_NON_ASCII = rb"\x80-\xff"
_AMBIGUOUS_BYTES = re.compile(
    rb"[^\x00-\x7f" + _UNAMBIGUOUS_LETTERS + _SYMBOLS + rb"]"
    # A word with no ASCII letter suggests another alphabet. A symbol inside a word suggests a DOS or Mac Roman letter.
    rb"|(?<![A-Za-z" + _NON_ASCII + rb"])[" + _UNAMBIGUOUS_LETTERS + rb"]+(?![A-Za-z" + _NON_ASCII + rb"])"
    rb"|(?<=[A-Za-z" + _NON_ASCII + rb"])[" + _SYMBOLS + rb"]"
)


_UNDEFINED_BYTES = re.compile(rb"[\x81\x8d\x8f\x90\x9d]")
"""Bytes that are undefined in Windows-1252."""


class TextEncoding(NamedTuple):
    """The encoding of a text file.

    Attributes:
        name: utf-8, utf-16-le, utf-16-be, or cp1252 (Windows, Western Europe).
        has_quotes: whether the file contains a double quote.
        ambiguous_line: the first line with bytes that mean different letters in other code pages, if any.
        has_bom: whether the file begins with a byte order mark.
    """

    name: str
    has_quotes: bool
    ambiguous_line: int | None = None
    has_bom: bool = False

    def is_ambiguous(self, text: str) -> bool:
        """Return whether a string from the file might have been written in another code page."""
        return self.ambiguous_line is not None and is_ambiguous_in_cp1252(text)


def is_ambiguous_in_cp1252(text: str) -> bool:
    """Return whether a string that was decoded as Windows-1252 might have been written in another code page."""
    if "\ufffd" in text:
        return True
    content = text.encode("cp1252", "replace")
    return _AMBIGUOUS_BYTES.search(content) is not None


def encoding_error(where: str) -> OperatorError:
    """Return the error for a text whose encoding is ambiguous or unknown."""
    return DataError(f"{where} is not UTF-8; save the file as CSV UTF-8")


def open_text(stream: ByteStream, encoding: TextEncoding) -> io.TextIOWrapper:
    """Open a file as text, after its byte order mark and with its line ends unchanged."""
    file = io.TextIOWrapper(stream.open(), encoding.name, newline="")
    if encoding.has_bom:
        file.read(1)
    return file


def detect_encoding(stream: ByteStream) -> TextEncoding:
    """Return a file's encoding: UTF-8, UTF-16 or Windows-1252. Raises OperatorError for any other encoding."""
    head = stream.head()
    name = unicode_encoding(head)

    has_quotes = False
    line = 1
    decoder = codecs.getincrementaldecoder(name)()
    with stream.open() as file:
        try:
            while chunk := file.read(_CHUNK_BYTES):
                text = decoder.decode(chunk)
                has_quotes = has_quotes or '"' in text
                if "\0" in text:
                    line += text.count("\n", 0, text.index("\0"))
                    raise OperatorError(
                        f"{stream.path}: line {line} has NUL bytes, so the file is not text; save the file as CSV UTF-8"
                    )
                line += text.count("\n")
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            if name != "utf-8":
                raise OperatorError(f"{stream.path} is damaged: it starts as UTF-16 but is not valid UTF-16") from None
            if b"\0" in head:
                raise OperatorError(
                    f"{stream.path} has an unknown binary format; export it as CSV or Parquet"
                ) from None
            return _scan_cp1252(stream)

    has_bom = head.startswith("\ufeff".encode(name))
    return TextEncoding(name=name, has_quotes=has_quotes, has_bom=has_bom)


def unicode_encoding(head: bytes) -> str:
    """Return "utf-16-le" or "utf-16-be" if a file's first bytes show that encoding, and otherwise "utf-8"."""
    even_bytes = head[::2]
    odd_bytes = head[1::2]
    if head.startswith(codecs.BOM_UTF16_LE) or _looks_like_utf16(high=odd_bytes, low=even_bytes):
        return "utf-16-le"
    if head.startswith(codecs.BOM_UTF16_BE) or _looks_like_utf16(high=even_bytes, low=odd_bytes):
        return "utf-16-be"
    return "utf-8"


def _looks_like_utf16(*, high: bytes, low: bytes) -> bool:
    """Return whether many high bytes are zero, as in the digits and separators of UTF-16, and few low bytes are."""
    threshold = len(high) / 4 + 4 * low.count(0)
    return high.count(0) > threshold


def _scan_cp1252(stream: ByteStream) -> TextEncoding:
    """Return the encoding of a Windows-1252 file. Raises OperatorError if it has a byte that is undefined there."""
    line = 1
    has_quotes = False
    ambiguous_line = None
    with stream.open() as file:
        while lines := file.readlines(_CHUNK_BYTES):
            content = b"".join(lines)
            if match := _UNDEFINED_BYTES.search(content):
                line += content.count(b"\n", 0, match.start())
                raise encoding_error(f"{stream.path}: line {line}")

            if ambiguous_line is None:
                match = _AMBIGUOUS_BYTES.search(content)
                if match:
                    ambiguous_line = line + content.count(b"\n", 0, match.start())

            line += len(lines)
            has_quotes = has_quotes or b'"' in content
    return TextEncoding(name="cp1252", has_quotes=has_quotes, ambiguous_line=ambiguous_line)
