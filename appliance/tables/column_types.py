"""Conversions of typed columns, as in Parquet files and workbooks."""

import contextlib
import decimal
import json

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

_MAX_SLICES = 100
_UNITS_PER_DAY = {"s": 86_400.0, "ms": 86_400e3, "us": 86_400e6, "ns": 86_400e9}
_TEXT_TYPES = (pa.string(), pa.large_string(), pa.string_view(), pa.binary(), pa.large_binary(), pa.binary_view())


def is_text(dtype: pa.DataType) -> bool:
    """Return whether a type holds strings or bytes."""
    return is_text(dtype.value_type) if pa.types.is_dictionary(dtype) else dtype in _TEXT_TYPES


def is_number(dtype: pa.DataType) -> bool:
    """Return whether a type holds integers, floats or decimals."""
    return bool(pa.types.is_integer(dtype) or pa.types.is_floating(dtype) or pa.types.is_decimal(dtype))


def decoded(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a column without dictionary encoding."""
    return column.cast(column.type.value_type) if pa.types.is_dictionary(column.type) else column


def as_text(column: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Return a column as strings; None if it is nested, or its bytes are not UTF-8."""
    if column.type == pa.string():
        return column
    if column.type == pa.uuid():
        return pa.chunked_array([[value and str(value) for value in column.to_pylist()]], pa.string())
    try:
        return decoded(column).cast(pa.string())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
        return None


def to_float64(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return the numbers that the same table has as CSV: a float32 0.1 becomes 0.1, and not 0.10000000149."""
    if pa.types.is_decimal(column.type):
        return column.cast(pa.string()).cast(pa.float64())
    widened = column.cast(pa.float64(), safe=False)
    if column.type not in (pa.float16(), pa.float32()):
        return widened
    return pc.if_else(pc.equal(pc.floor(widened), widened), widened, _shortest_text(column).cast(pa.float64()))


def _shortest_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    if column.type == pa.float16():  # PyArrow would print all digits
        return pa.chunked_array([pa.array(column.to_numpy().astype(str), mask=column.is_null().to_numpy())])
    return column.cast(pa.string())


def is_blank(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a mask of the cells that hold nothing but spaces."""
    text = as_text(column) if is_text(column.type) else None
    if text is None:
        return pc.is_null(column, nan_is_null=True)
    return pc.equal(pc.utf8_trim_whitespace(text), "").fill_null(True)


def matches(text: pa.ChunkedArray, pattern: str) -> NDArray[np.bool_]:
    """Return a mask of the cells that contain a regular expression."""
    mask: NDArray[np.bool_] = pc.match_substring_regex(text, pattern).fill_null(False).to_numpy()
    return mask


def as_days(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return dates and timestamps as days since 1970 (UTC), and durations and times of day as days."""
    if pa.types.is_date(column.type):
        column = column.cast(pa.timestamp("ms"))
    ticks = column.cast(pa.int32() if column.type.bit_width == 32 else pa.int64())
    return pc.divide(ticks.cast(pa.float64(), safe=False), _UNITS_PER_DAY[column.type.unit])


def filter_rows(column: pa.ChunkedArray, mask: NDArray[np.bool_]) -> pa.ChunkedArray:
    """Return the rows of a mask. It slices, which unlike PyArrow's filter works for every type and copies nothing."""
    edges = np.flatnonzero(np.diff(mask, prepend=False, append=False)).reshape(-1, 2)
    if len(edges) > _MAX_SLICES:
        with contextlib.suppress(pa.ArrowNotImplementedError):
            return column.filter(mask)
    return pa.chunked_array([chunk for start, end in edges for chunk in column[start:end].chunks], column.type)


def readable_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return any column as strings: nested values as JSON, bytes in hexadecimal, and durations with their unit."""
    if pa.types.is_duration(column.type):
        scale = {"s": 0, "ms": -3, "us": -6, "ns": -9}[column.type.unit]
        seconds = [
            None if ticks is None else decimal.Decimal(ticks).scaleb(scale)
            for ticks in column.cast(pa.int64()).to_pylist()
        ]
        texts = [None if each is None else f"{'-' * (each < 0)}PT{abs(each).normalize():f}S" for each in seconds]
        return pa.chunked_array([texts], pa.string())
    text = as_text(column)
    return pa.chunked_array([[*map(_cell_text, column.to_pylist())]], pa.string()) if text is None else text


def _cell_text(value: object) -> str | None:
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False, default=_cell_text)
    return None if value is None else value.hex() if isinstance(value, bytes) else str(value)
