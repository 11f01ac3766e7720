"""Searches and replaces ASCII characters in all cells of a string column at once, far faster than cell by cell."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

_VISIBLE_ASCII = bytes(range(ord("!"), ord("~") + 1))


def contains(text: pa.ChunkedArray, character: str) -> bool:
    """Return whether any cell has an ASCII character."""
    for chunk in text.chunks:
        # A null may have bytes too, so only PyArrow can confirm a match.
        if character.encode() in _content(chunk) and pc.any(pc.match_substring(chunk, character)).as_py():
            return True
    return False


def translate(text: pa.ChunkedArray, old: str, new: str) -> pa.ChunkedArray:
    """Replace each ASCII character of ``old`` with the character of ``new`` at the same position."""
    table = bytes.maketrans(old.encode(), new.encode())
    chunks = []
    for chunk in text.chunks:
        compact = pa.concat_arrays([chunk])  # a slice shares the buffers of the whole array
        validity, offsets, _ = compact.buffers()
        content = pa.py_buffer(_content(compact).translate(table))
        chunks.append(pa.Array.from_buffers(text.type, len(compact), [validity, offsets, content]))
    return pa.chunked_array(chunks, text.type)


def strip(text: pa.ChunkedArray) -> pa.ChunkedArray:
    """Strip whitespace from each cell. A chunk that stays the same takes no further memory."""
    return pa.chunked_array([_strip_chunk(chunk) for chunk in text.chunks], text.type)


def _strip_chunk(chunk: pa.Array) -> pa.Array:
    may_have_whitespace = _content(chunk).translate(None, delete=_VISIBLE_ASCII)
    if not may_have_whitespace:
        return chunk

    stripped = pc.utf8_trim_whitespace(chunk)
    return chunk if stripped.equals(chunk) else stripped


def _content(chunk: pa.Array) -> bytes:
    """Return the bytes of all cells. See "Variable-size Binary Layout" in the Arrow Columnar Format."""
    _, offset_buffer, content = chunk.buffers()
    if not len(chunk) or content is None:
        return b""

    dtype = np.int64 if chunk.type == pa.large_string() else np.int32
    offsets = np.frombuffer(offset_buffer, dtype, count=chunk.offset + len(chunk) + 1)
    return bytes(memoryview(content)[offsets[chunk.offset] : offsets[-1]])
