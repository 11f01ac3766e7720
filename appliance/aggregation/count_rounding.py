"""Rounding of the row counts that a site reports under secure aggregation.

When a site misses a round, the totals drop by exactly its contribution and so reveal it (a differencing attack). A site
therefore rounds its row count down to a coarse grid, and computes all other statistics on a subset of that size.
"""

import numpy as np
from numpy.typing import NDArray

from appliance.protocol.study import Study


def round_down_count(rows: int) -> int:
    """Round ``rows`` down to one of 0, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32, ..."""
    dropped_bits = max(rows.bit_length() - 2, 0)
    leading_bits = rows >> dropped_bits
    return leading_bits << dropped_bits


def update_weight(study: Study, samples: int) -> int:
    """Return the weight of an update in the mean."""
    if study.privacy.hides_row_counts:
        samples = round_down_count(samples)
    return min(samples, study.aggregation.most_samples)


def subset_indices(rows: int) -> NDArray[np.int64]:
    """Return the sorted indices of ``round_down_count(rows)`` rows, chosen independently of their content.

    The subset is always the same. With a fresh sample each time, the mean over many rounds would reveal the row count.
    """
    shuffled: NDArray[np.int64] = np.random.default_rng(seed=0).permutation(rows)
    return np.sort(shuffled[: round_down_count(rows)])
