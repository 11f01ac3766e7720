"""Conversions of typed columns, as in Parquet files and workbooks."""

import contextlib
import decimal
import json

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.tables.text_bytes import strip

ENCODED_TEXT = pa.dictionary(pa.int32(), pa.string())
_MAX_SLICES = 100
_SAMPLE_CELLS = 100
_MATCHED_CELLS = 2**16
"""PyArrow compiles a regular expression for each chunk, and a CSV file has many small chunks."""
_UNIT_EXPONENTS = {"s": 0, "ms": -3, "us": -6, "ns": -9}
"""Each time unit in seconds, as a power of ten."""
_UNITS_PER_DAY = {"s": 86_400.0, "ms": 86_400e3, "us": 86_400e6, "ns": 86_400e9}
_TEXT_TYPES = (pa.string(), pa.large_string(), pa.string_view(), pa.binary(), pa.large_binary(), pa.binary_view())


def is_text(dtype: pa.DataType) -> bool:
    """Return whether a type holds strings or bytes."""
    if pa.types.is_dictionary(dtype):
        return is_text(dtype.value_type)
    return dtype in _TEXT_TYPES


def is_number(dtype: pa.DataType) -> bool:
    """Return whether a type holds integers, floats or decimals."""
    return bool(pa.types.is_integer(dtype) or pa.types.is_floating(dtype) or pa.types.is_decimal(dtype))


def decode_dictionary(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a column without dictionary encoding."""
    if pa.types.is_dictionary(column.type):
        return column.cast(column.type.value_type)
    return column


def as_text(column: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Return a column as strings; None if it is nested, or its bytes are not UTF-8."""
    if column.type == pa.string():
        return column
    if column.type == pa.uuid():
        texts = [None if value is None else str(value) for value in column.to_pylist()]
        return pa.chunked_array([texts], pa.string())

    try:
        return decode_dictionary(column).cast(pa.string())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
        return None


def encode_text(text: pa.ChunkedArray) -> pa.DictionaryArray:
    """Return a string column with dictionary encoding, also if it exceeds 2 GB."""
    return text.cast(pa.large_string()).combine_chunks().dictionary_encode()


def try_cast(text: pa.ChunkedArray, dtype: pa.DataType) -> pa.ChunkedArray | None:
    """Return a string column as another type; None unless PyArrow can parse all cells."""
    try:
        text[:_SAMPLE_CELLS].cast(dtype)  # a failing cast is slow, so try a sample first
        return text.cast(dtype)
    except pa.ArrowInvalid:
        return None


def to_float64(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return the numbers that the same table has as CSV: a float32 0.1 becomes 0.1, and not 0.10000000149."""
    if pa.types.is_decimal(column.type):
        return column.cast(pa.string()).cast(pa.float64())

    widened = column.cast(pa.float64(), safe=False)
    if column.type not in (pa.float16(), pa.float32()):
        return widened

    is_whole = pc.equal(pc.floor(widened), widened)
    from_text = _shortest_text(column).cast(pa.float64())
    return pc.if_else(is_whole, widened, from_text)


def _shortest_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return each float with the fewest digits that identify it in the column's type."""
    if column.type == pa.float16():  # PyArrow would print all digits
        texts = column.to_numpy().astype(str)
        is_null = column.is_null().to_numpy()
        return pa.chunked_array([pa.array(texts, mask=is_null)])
    return column.cast(pa.string())


def is_blank(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a mask of the cells that are null or NaN, or hold nothing but spaces."""
    text = as_text(column) if is_text(column.type) else None
    if text is None:
        return pc.is_null(column, nan_is_null=True)
    return pc.equal(strip(text), "").fill_null(True)


def matches(text: pa.ChunkedArray, pattern: str) -> NDArray[np.bool_]:
    """Return a mask of the cells that contain a regular expression."""
    mask = np.empty(len(text), np.bool_)
    for start in range(0, len(text), _MATCHED_CELLS):
        rows = slice(start, start + _MATCHED_CELLS)
        cells = text[rows].cast(pa.large_string()).combine_chunks()
        is_match = pc.match_substring_regex(cells, pattern).fill_null(False)
        mask[rows] = is_match.to_numpy(zero_copy_only=False)
    return mask


def as_days(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return dates and timestamps as days since 1970 (UTC), and durations and times of day as days."""
    if pa.types.is_date(column.type):
        column = column.cast(pa.timestamp("ms"))
    integer_type = pa.int32() if column.type.bit_width == 32 else pa.int64()
    ticks = column.cast(integer_type)
    return pc.divide(ticks.cast(pa.float64(), safe=False), _UNITS_PER_DAY[column.type.unit])


def filter_rows(column: pa.ChunkedArray, mask: NDArray[np.bool_]) -> pa.ChunkedArray:
    """Return the rows of a mask. It slices, which unlike PyArrow's filter works for every type and copies nothing."""
    edges = np.flatnonzero(np.diff(mask, prepend=False, append=False))
    runs = edges.reshape(-1, 2)  # the start and the end of each run of selected rows
    if len(runs) > _MAX_SLICES:
        with contextlib.suppress(pa.ArrowNotImplementedError):
            return column.filter(mask)

    chunks = []
    for start, end in runs:
        chunks += column[start:end].chunks
    return pa.chunked_array(chunks, column.type)


def readable_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return any column as strings: nested values as JSON, bytes in hexadecimal, and durations with their unit."""
    if pa.types.is_duration(column.type):
        return _duration_text(column)

    text = as_text(column)
    if text is not None:
        return text

    cells = [_cell_text(value) for value in column.to_pylist()]
    return pa.chunked_array([cells], pa.string())


def _duration_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return durations as seconds in ISO 8601 notation, such as PT1.5S."""
    exponent = _UNIT_EXPONENTS[column.type.unit]
    texts: list[str | None] = [None] * len(column)
    tick_counts = column.cast(pa.int64()).to_pylist()
    for row, ticks in enumerate(tick_counts):
        if ticks is not None:
            seconds = decimal.Decimal(ticks).scaleb(exponent)
            sign = "-" if seconds < 0 else ""
            magnitude = abs(seconds).normalize()
            texts[row] = f"{sign}PT{magnitude:f}S"
    return pa.chunked_array([texts], pa.string())


def _cell_text(value: object) -> str | None:
    if value is None:
        return None
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False, default=_cell_text)
    if isinstance(value, bytes):
        return value.hex()
    return str(value)
