"""Detects the encoding of a user's text file, with chardet."""

import codecs
import re
from typing import NamedTuple

from appliance.common.errors import MissingPackageError

_CHARDET_RELEASE = 7
_UNICODE_ENCODINGS = ("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be")
_WESTERN_ENCODINGS = ("cp1252",)
"""A table has too few words to tell the Latin code pages apart, so the others must be declared."""
_NON_LATIN_ENCODINGS = ("cp1251", "cp1253", "cp1255", "cp1256", "cp932", "cp949", "gb18030")
_NON_LATIN_WORD = re.compile(rb"([\x80-\xff])(?!\1)[\x80-\xff]{3}")
"""Four bytes in a row that are not ASCII, unlike one repeated symbol such as €€€€."""
_STATEFUL_ENCODINGS = ("iso2022", "hz", "utf-7")
"""In these, one row can change how the following rows are read."""


class DecodedText(NamedTuple):
    """A file's text without a byte order mark, and Python's name of its encoding."""

    text: str
    encoding: str

    @property
    def is_unicode(self) -> bool:
        """Whether the encoding is certain. Any other one is a guess, which the user must be told."""
        return is_unicode(self.encoding)


def detect_encoding(content: bytes) -> str | None:
    """Return Python's name of the encoding of a text, whose end may be cut off; None if no encoding fits."""
    import chardet  # noqa: PLC0415 - most commands read no such file

    if int(chardet.__version__.partition(".")[0]) < _CHARDET_RELEASE:  # a study's packages may replace ours
        raise MissingPackageError(
            f"reading a CSV file needs chardet {_CHARDET_RELEASE}, but this Python has {chardet.__version__}",
            remedy="upgrade it, or remove it from the study's packages",
        )

    candidates = [*_UNICODE_ENCODINGS, *_WESTERN_ENCODINGS]
    if _NON_LATIN_WORD.search(content):  # chardet would take a table of numbers with a single é or € for Cyrillic
        candidates += _NON_LATIN_ENCODINGS

    result = chardet.detect(
        content,
        max_bytes=len(content) + 1,
        include_encodings=candidates,
        no_match_encoding=None,
        prefer_superset=False,
        compat_names=False,
    )
    return result["encoding"]


def decode_text(content: bytes) -> DecodedText:
    """Decode a whole file. Raises UnicodeError."""
    encoding = detect_encoding(content)
    if encoding is None:
        raise UnicodeError("the content is not text in a known encoding")
    return DecodedText(text=content.decode(encoding), encoding=encoding)


def is_unicode(encoding: str) -> bool:
    return encoding in _UNICODE_ENCODINGS


def is_supported_encoding(name: str) -> bool:
    """Return whether a dataset may declare this encoding."""
    try:
        "a".encode(name)  # unlike ``codecs.lookup``, this rejects codecs such as base64
    except (LookupError, ValueError):
        return False
    return not codecs.lookup(name).name.startswith(_STATEFUL_ENCODINGS)
