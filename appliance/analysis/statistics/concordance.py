"""Each row's comparable and concordant pairs at one site, for Harrell's C, in O(n log n) time."""

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.newton import Floats

_Integers = NDArray[np.intp]


class Pairs:
    """The pairs of an event and a row that outlives it. With equal times, these are the pairs of the AUROC.

    Attributes:
        outliving: for each row, the number of rows that outlive its event; 0 without an event.
        outlived: for each row, the number of events that it outlives.
    """

    def __init__(self, times: Floats, is_event: NDArray[np.bool_]) -> None:
        _, time_ranks = np.unique(times, return_inverse=True)
        ends = 2 * time_ranks + ~is_event  # a censored row outlives an event at the same time
        self._order = np.argsort(ends)
        self._events = self._order[is_event[self._order]]

        later_rows = len(ends) - np.searchsorted(ends[self._order], ends, side="right")
        self.outliving: _Integers = np.where(is_event, later_rows, 0)
        self.outlived: _Integers = np.searchsorted(ends[self._events], ends)

    def comparable(self) -> Floats:
        """Return each row's number of pairs."""
        return (self.outliving + self.outlived).astype(np.float64)

    def concordant(self, risks: Floats) -> Floats:
        """Return each row's number of pairs in which the event has the higher risk. Equal risks count half."""
        _, ranks = np.unique(risks, return_inverse=True)
        latest_first = ranks[self._order[::-1]]
        concordant_as_event = _count_below(latest_first, lengths=self.outliving, limits=ranks)
        discordant_as_survivor = _count_below(ranks[self._events], lengths=self.outlived, limits=ranks)
        return concordant_as_event + self.outlived - discordant_as_survivor


def _count_below(values: _Integers, lengths: _Integers, limits: _Integers) -> Floats:
    """Return for each i how many of ``values[:lengths[i]]`` are below ``limits[i]``, plus half of the equal values.

    No value may exceed the largest limit. This is the range count of a wavelet matrix (Claude and Navarro, 2012).
    """
    below = np.zeros(len(limits))
    starts = np.zeros_like(lengths)
    ends = lengths
    bits = int(limits.max(initial=0)).bit_length()
    for bit in reversed(range(bits)):
        # Each range holds the values whose higher bits equal those of its limit.
        has_zero = (values >> bit) & 1 == 0
        zeros_before = np.concatenate([[0], has_zero.cumsum()])
        zeros_to_start = zeros_before[starts]
        zeros_to_end = zeros_before[ends]

        has_one = (limits >> bit) & 1 == 1
        below += np.where(has_one, zeros_to_end - zeros_to_start, 0)

        values = np.concatenate([values[has_zero], values[~has_zero]])
        starts = np.where(has_one, zeros_before[-1] + starts - zeros_to_start, zeros_to_start)
        ends = np.where(has_one, zeros_before[-1] + ends - zeros_to_end, zeros_to_end)

    below += (ends - starts) / 2
    return below
