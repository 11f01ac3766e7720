"""How many rows a site reports in a study whose updates are summed: never the exact number.

When a site misses a round, the totals fall by that site's numbers. So a site reports its number of rows in coarse steps
only, and counts everything else on that many of its rows.
"""

import numpy as np
from numpy.typing import NDArray


def coarse(rows: int) -> int:
    """Return the largest of 0, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32 ... that is not above ``rows``."""
    zeros = max(rows.bit_length() - 2, 0)
    return rows >> zeros << zeros


def part_of(rows: int) -> NDArray[np.int64]:
    """Return the places of ``coarse(rows)`` of a site's rows, sorted. The choice doesn't depend on what the rows hold.

    It is always the same part. If it were drawn anew, the mean over many rounds would tell how many rows there are.
    """
    chosen: NDArray[np.int64] = np.random.default_rng(0).permutation(rows)[: coarse(rows)]
    return np.sort(chosen)
