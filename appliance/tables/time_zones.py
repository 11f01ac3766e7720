"""The local time of timestamps that have a time zone."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.tables.column_types import as_days, as_text, decode_dictionary, is_text

_OFFSET = r"(?i)\d:\d\d(?:[.,]\d+)? ?(?:[AP]M)? ?(?P<sign>[+-])(?P<hours>\d\d):?(?P<minutes>(?:\d\d)?)\s*$"
_SECONDS_PER_DAY = 86_400
_MICROSECONDS_PER_DAY = 86_400e6


def to_local_days(days: NDArray[np.float64], column: pa.ChunkedArray) -> NDArray[np.float64]:
    """Return the times that the clocks of a column's time zone showed. ``days`` has the column's times in UTC."""
    offsets = _utc_offsets(decode_dictionary(column))
    # Add whole microseconds, because a rounding error would move midnight to the day before.
    microseconds = np.round(days * _MICROSECONDS_PER_DAY) + offsets * 1e6
    return np.where(offsets == 0, days, microseconds / _MICROSECONDS_PER_DAY)


def _utc_offsets(column: pa.ChunkedArray) -> NDArray[np.float64]:
    """Return each cell's offset from UTC in seconds; 0 for a cell without a time zone."""
    if pa.types.is_timestamp(column.type) and column.type.tz:
        days = pc.subtract(as_days(pc.local_timestamp(column)), as_days(column))
        return np.asarray(days.fill_null(0).to_numpy() * _SECONDS_PER_DAY).round()
    if not is_text(column.type):
        return np.zeros(len(column))

    parts = pc.extract_regex(as_text(column), _OFFSET)
    seconds = 3600 * _to_number(parts, "hours") + 60 * _to_number(parts, "minutes")
    is_negative = pc.equal(pc.struct_field(parts, "sign"), "-").fill_null(False)
    return np.where(is_negative.to_numpy(), -seconds, seconds)


def _to_number(parts: pa.ChunkedArray, name: str) -> NDArray[np.float64]:
    """Return a group of digits of each match; 0 if the group or the match is absent."""
    digits = pc.struct_field(parts, name).fill_null("")
    padded = pc.utf8_lpad(digits, width=1, padding="0")
    return np.asarray(padded.cast(pa.float64()).to_numpy())
