"""Hashes of cells that are equal in every file format and notation.

A hash depends only on its own cell, as differential privacy requires. Splits and stored keys depend on the exact
results, so they are part of a format.
"""

import contextlib
import hashlib
import re

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from appliance.tables.column_types import as_days, decode_dictionary, encode_text, matches, readable_text, to_float64
from appliance.tables.date_parsing import looks_like_date, parse_day_in_any_order
from appliance.tables.number_parsing import number_readings, strip_and_nullify
from appliance.tables.text_bytes import contains, translate
from appliance.tables.time_of_day import split_times
from appliance.tables.value_matching import is_missing, normalize_value

Hashes = NDArray[np.uint64]
MISSING_HASH = 0
GOLDEN_GAMMA = np.uint64(0x9E3779B97F4A7C15)

_MIX_MULTIPLIER_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_MULTIPLIER_2 = np.uint64(0x94D049BB133111EB)
_MAX_FLOAT32_INTEGER = 2**24
_MAX_FLOAT64_INTEGER = 2**53
_MILLISECONDS_PER_DAY = 86_400_000
_MONTHS = 12
_SAMPLE_CELLS = 100
_PLAIN_NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$"
_ISO_TIMESTAMP = r"^(19|20)\d\d-\d\d-\d\d([ T]\d\d:\d\d:\d\d(\.\d{1,6})?)?$"
_INTEGER = re.compile(r"[+-]?[0-9]{1,40}")
_PLAIN_TEXT = re.compile(r"\D*|[a-z]+[-_]?\d+|[0-9a-f-]{32,}")
"""Words and common identifiers, which skip the slow parsers."""
_NAMED_NUMBERS = {"false": 0.0, "true": 1.0, "inf": np.inf, "-inf": -np.inf}


def cell_hashes(column: pa.ChunkedArray, decimal: str, date_format: str) -> Hashes:
    """Return each cell's hash, or ``MISSING_HASH``. ``decimal`` and ``date_format`` are empty if they are unknown."""
    column = decode_dictionary(column)
    if pa.types.is_floating(column.type):
        return hash_numbers(to_float64(column).to_numpy())

    if pa.types.is_timestamp(column.type):
        column = column.cast(pa.timestamp("us", column.type.tz), safe=False)
    if pa.types.is_timestamp(column.type) or pa.types.is_date(column.type):
        days = as_days(column).to_numpy()
        return hash_numbers(_date_numbers(days))

    if pa.types.is_decimal(column.type):
        decimal = "."
    text = readable_text(column)
    has_few_values = 2 * len(pc.unique(text[:_SAMPLE_CELLS])) <= _SAMPLE_CELLS
    if not has_few_values:
        return _hash_cells(text, decimal, date_format)

    encoded = encode_text(text.fill_null(""))
    distinct_hashes = _hash_cells(pa.chunked_array([encoded.dictionary]), decimal, date_format)
    hashes: Hashes = distinct_hashes[encoded.indices.to_numpy()]
    return hashes


def _hash_cells(cells: pa.ChunkedArray, decimal: str, date_format: str) -> Hashes:
    text = strip_and_nullify(cells)
    numbers = _plain_numbers(text, decimal)
    hashes = hash_numbers(numbers)

    is_exact = np.abs(numbers) < _MAX_FLOAT64_INTEGER
    is_other = ~is_exact & text.is_valid().to_numpy()
    if is_other.any():
        encoded = encode_text(text.filter(is_other))
        distinct = pa.chunked_array([encoded.dictionary])
        hashes[is_other] = _hash_texts(distinct, decimal, date_format)[encoded.indices.to_numpy()]
    return hashes


def text_hash(text: str) -> int:
    """Return the first 64 bits of a text's SHA-256."""
    digest = hashlib.sha256(text.encode()).digest()
    return int.from_bytes(digest[:8], "little")


def splitmix64(values: Hashes) -> Hashes:
    """Apply the SplitMix64 mixing function (Steele, Lea and Flood 2014), so that each bit depends on all input bits."""
    values = values + GOLDEN_GAMMA
    values = (values ^ (values >> np.uint64(30))) * _MIX_MULTIPLIER_1
    values = (values ^ (values >> np.uint64(27))) * _MIX_MULTIPLIER_2
    return values ^ (values >> np.uint64(31))


def hash_numbers(numbers: NDArray[np.float64]) -> Hashes:
    """Hash numbers with the precision of float32, since programs write different digits. Integers stay exact."""
    with np.errstate(over="ignore"):
        single = numbers.astype(np.float32)
    rounded = np.where(np.abs(numbers) < _MAX_FLOAT32_INTEGER, single, np.rint(numbers))
    rounded += 0.0  # -0 becomes 0

    hashes = splitmix64(rounded.view(np.uint64))
    hashes[np.isnan(numbers)] = MISSING_HASH
    return hashes


def _plain_numbers(text: pa.ChunkedArray, decimal: str) -> NDArray[np.float64]:
    """Return the numbers that have no thousands separator or unit, and NaN for all other cells."""
    if decimal == "," and contains(text, "."):
        text = pc.if_else(pc.match_substring(text, "."), None, text)
    if decimal != ".":
        text = translate(text, ",", ".")

    # A cast is much faster than the regular expression, unless it fails for many cells.
    if matches(text[:_SAMPLE_CELLS].drop_null(), _PLAIN_NUMBER).all():
        with contextlib.suppress(pa.ArrowInvalid):
            return np.asarray(text.cast(pa.float64()))

    plain = pc.if_else(matches(text, _PLAIN_NUMBER), text, None)
    return np.asarray(plain.cast(pa.float64()))


def _hash_texts(cells: pa.ChunkedArray, decimal: str, date_format: str) -> Hashes:
    """Hash dates, formatted numbers and words."""
    days = _iso_days(cells)
    is_other = np.isnan(days)
    days[is_other] = _timestamp_days(cells.filter(is_other), date_format)
    numbers = np.full(len(cells), np.nan)
    hashes = np.full(len(cells), MISSING_HASH, np.uint64)

    positions = np.flatnonzero(np.isnan(days))
    for position, cell in zip(positions.tolist(), cells.take(positions).to_pylist(), strict=True):
        value = normalize_value(cell).replace("\r\n", "\n")
        may_be_formatted = not _PLAIN_TEXT.fullmatch(value)
        if value in _NAMED_NUMBERS:
            numbers[position] = _NAMED_NUMBERS[value]
        elif may_be_formatted and (number := _parse_number(cell, decimal)) is not None:
            numbers[position] = number
        elif may_be_formatted and (day := _parse_day(cell, date_format)) is not None:
            days[position] = day
        elif not is_missing(value):
            hashes[position] = text_hash(value)

    numbers = np.where(np.isnan(days), numbers, _date_numbers(days))
    return np.where(np.isnan(numbers), hashes, hash_numbers(numbers))


def _iso_days(cells: pa.ChunkedArray) -> NDArray[np.float64]:
    """Return the days that PyArrow parses as ``_parse_day`` would, and much faster; NaN for all other cells."""
    timestamps = pc.if_else(matches(cells, _ISO_TIMESTAMP), cells, None)
    try:
        return np.array(as_days(timestamps.cast(pa.timestamp("us"))).to_numpy())
    except pa.ArrowInvalid:
        return np.full(len(cells), np.nan)


def _timestamp_days(cells: pa.ChunkedArray, date_format: str) -> NDArray[np.float64]:
    """Return ``_parse_day`` for the cells with a time of day, and NaN for all other cells."""
    split = split_times(cells, date_format)
    dates = pc.if_else(split.microseconds > 0, split.dates, None)
    distinct = pc.unique(dates).drop_null()
    distinct_days = pa.array([_parse_day(date, date_format) for date in distinct.to_pylist()], pa.float64())
    days = distinct_days.take(pc.index_in(dates, distinct))
    return split.add_times(np.asarray(days))


def _parse_day(cell: str, date_format: str) -> float | None:
    """Return a date or a duration in days; None for other text. A known notation overrides ``date_format``."""
    if not date_format and not looks_like_date(cell):
        return None
    return parse_day_in_any_order(cell, date_format)


def _parse_number(cell: str, decimal: str) -> float | None:
    """Return a formatted number; None for other text, and for an integer that float64 would round."""
    if _INTEGER.fullmatch(cell):
        return float(cell) if float(cell) == int(cell) else None

    readings, _ = number_readings(cell)
    if decimal in readings:
        return float(readings[decimal])
    # Of two readings, the smaller one takes the mark as a decimal mark.
    return min(map(float, readings.values()), key=abs, default=None)


def _date_numbers(days: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return dates as milliseconds since 1970, with day and month in ascending order.

    The cell 03/04/2024 alone does not show which comes first, so both readings must have the same hash.
    """
    whole_days = np.floor(np.nan_to_num(days))
    dates = whole_days.astype(np.int64).astype("datetime64[D]")
    months = dates.astype("datetime64[M]")
    month = months.astype(np.int64) % _MONTHS
    day = (dates - months).astype(np.int64)

    swapped_months = months + (day - month).astype("timedelta64[M]")
    swapped = swapped_months + month.astype("timedelta64[D]")
    shift = np.where(day < month, (swapped - dates).astype(np.int64), 0)
    milliseconds: NDArray[np.float64] = np.rint(days * _MILLISECONDS_PER_DAY) + shift * _MILLISECONDS_PER_DAY
    return milliseconds
