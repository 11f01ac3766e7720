"""Separates the time of day from timestamps. Millions of them have few distinct dates, which Python can then parse."""

import re
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.tables.column_types import matches
from appliance.tables.text_bytes import contains, translate

_TIMESTAMP = (
    r"^(?P<date>[^:]*[\d,][ T]|\w{5}\d{4}:)"
    r"(?P<time>(?:[01]?\d|2[0-3]):[0-5]\d(?::[0-5]\d(?:[.,]\d{1,6})?)?)"
    r"(?P<suffix>(?:[-+ ZAPap].*)?)$"
)
_AM_OR_PM = r"(?i)^ ?[AP]M"
_SEPARABLE_FORMAT = re.compile(r"(%[dmyYbB]|[-/., ])*([ T:]%H:%M(:%S([.,]%f)?)?)?")
"""The values of ``date_format`` that read a time of day as the known notations do."""
_SECONDS_PER_DAY = 86_400
_MICROSECONDS_PER_DAY = 86_400e6


@dataclass(frozen=True, slots=True)
class SplitTimes:
    """Timestamps in two parts. Any other cell is unchanged, and has 0 microseconds.

    Attributes:
        dates: the cells with zeros for the digits of their time, as in ``3/17/2024 0:00 PM +01:00``.
        microseconds: the time that those digits stood for.
    """

    dates: pa.ChunkedArray
    microseconds: NDArray[np.float64]

    def add_times(self, days: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the timestamps as days, given ``dates`` as days. Only the last division rounds."""
        seconds = np.rint(days * _SECONDS_PER_DAY)
        microseconds = seconds * 1e6 + self.microseconds
        return np.where(self.microseconds == 0, days, microseconds / _MICROSECONDS_PER_DAY)


def split_times(text: pa.ChunkedArray, date_format: str) -> SplitTimes:
    """Split each cell of a stripped string column. ``date_format`` may be empty."""
    if not _SEPARABLE_FORMAT.fullmatch(date_format) or not contains(text, ":"):
        return SplitTimes(dates=text, microseconds=np.zeros(len(text)))

    parts = pc.extract_regex(text, _TIMESTAMP)
    time = pc.struct_field(parts, "time")
    suffix = pc.struct_field(parts, "suffix")
    midnight = translate(time, "123456789", "000000000")
    dates = pc.binary_join_element_wise(pc.struct_field(parts, "date"), midnight, suffix, pa.scalar("", text.type))

    microseconds = _to_microseconds(time.cast(pa.string()).fill_null("00:00"))
    microseconds[matches(suffix, _AM_OR_PM)] %= _MICROSECONDS_PER_DAY / 2
    return SplitTimes(dates=pc.coalesce(dates, text), microseconds=microseconds)


def _to_microseconds(time: pa.ChunkedArray) -> NDArray[np.float64]:
    has_short_hour = pc.equal(pc.find_substring(time, ":"), 1)
    prefix = pc.if_else(has_short_hour, "1970-01-01 0", "1970-01-01 ")
    timestamps = pc.binary_join_element_wise(prefix, translate(time, ",", "."), "")
    ticks = timestamps.cast(pa.timestamp("us")).cast(pa.int64())
    return np.array(ticks.to_numpy(), np.float64)
