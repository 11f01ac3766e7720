"""Sums of values by key, where each site has its own keys and knows no other site's.

The sum is an invertible Bloom lookup table (Goodrich and Mitzenmacher 2011). Each key is added to one cell in each of
three parts. A cell that holds a single key reveals it, and subtracting that key from its other cells reveals more.
"""

import hashlib
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums

Key = tuple[int, ...]

_PARTS = 3
_MIN_WIDTH = 32
_CHECKSUM_BYTES = 5
_POSITION_BYTES = 4
_OTHER_FIELDS = 3
"""Besides the sums of the keys, a cell has the number of additions, and the sums of checksums and of values."""


def sum_by_key(values: Mapping[Key, int], key_length: int, expected_keys: int) -> Sums[dict[Key, int]]:
    """Return the total of each key that any site has, in the order of the keys.

    A key has ``key_length`` numbers of up to 40 bits. More keys than ``expected_keys`` can take further sums.
    """
    width = max(_MIN_WIDTH, expected_keys)
    while True:
        table = np.zeros((_PARTS * width, key_length + _OTHER_FIELDS), np.int64)
        for key, value in values.items():
            cells, checksum = _locate(key, width)
            table[cells] += [1, checksum, *key, value]

        (total,) = yield [table]
        totals = _list_entries(total, width)
        if totals is not None:
            return dict(sorted(totals.items()))
        width *= 3


def _locate(key: Key, width: int) -> tuple[list[int], int]:
    """Return a key's cell in each part of a table, and its checksum."""
    digest = hashlib.sha256(repr(key).encode()).digest()
    cells = []
    for part in range(_PARTS):
        start = part * _POSITION_BYTES
        position = int.from_bytes(digest[start : start + _POSITION_BYTES]) % width
        cells.append(part * width + position)
    return cells, int.from_bytes(digest[-_CHECKSUM_BYTES:])


def _list_entries(table: NDArray[np.int64], width: int) -> dict[Key, int] | None:
    """Empty a table, and return its totals by key; None if it is too full."""
    totals: dict[Key, int] = {}
    pending = list(range(len(table)))
    while pending:
        cell = pending.pop()
        count, checksum_sum, *key_sums, total = table[cell].tolist()
        if count <= 0:
            continue

        key = tuple(key_sum // count for key_sum in key_sums)
        cells, checksum = _locate(key, width)
        has_single_key = checksum_sum == count * checksum
        if has_single_key and key not in totals:
            totals[key] = total
            table[cells] -= table[cell].copy()
            pending += cells

    return None if table.any() else totals
