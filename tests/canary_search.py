"""Searches files and messages for values that a test has planted in a site's data."""

import base64
import io
import re
import zipfile
from collections.abc import Iterable, Iterator

import numpy as np


def encodings_of(value: str | float) -> Iterator[bytes]:
    """Yield a value as text, and a number also as float32 and float64 of both byte orders.

    A number must be exactly representable in float32, and have enough digits not to occur by chance.
    """
    yield from (str(value).encode(), str(value).lower().encode(), str(value).encode("utf-16-le"))
    if not isinstance(value, str):
        assert float(np.float32(value)) == value
        yield from (np.array(value, dtype).tobytes() for dtype in ("<f4", ">f4", "<f8", ">f8"))


def unpacked(content: bytes) -> Iterator[bytes]:
    """Yield the content, the members of archives at any depth, and whatever is encoded as Base64 or hexadecimal."""
    yield content
    if content.startswith(b"PK\x03\x04"):
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            for name in archive.namelist():
                yield from unpacked(archive.read(name))
    for text in re.findall(rb"[A-Za-z0-9+/]{16,}", content):
        yield base64.b64decode(text[: len(text) // 4 * 4])
    for text in re.findall(rb"(?:[0-9a-f]{2}){8,}", content):
        yield bytes.fromhex(text.decode())


def found_in(content: bytes, values: Iterable[str | float]) -> set[str | float]:
    """Return the values that the content contains, in any encoding."""
    parts = list(unpacked(content))
    return {value for value in values if any(needle in part for needle in encodings_of(value) for part in parts)}
