"""Adds up the gradients and Hessians of rows in the cells of the trees' histograms."""

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, Floats, Forest, Integers
from appliance.aggregation.trees.queries import HistogramQuery
from appliance.protocol.tree_settings import MAX_DEPTH
from appliance.trainer.trees.traversal import Bins, find_leaves, look_up

Pairs = NDArray[np.complex128]
"""Gradients as real parts and Hessians as imaginary parts, so that one pass adds up both."""

_MANY_ROWS = 4000
"""With fewer rows, the calls for each feature cost more time than they save."""
_SAMPLE_STRIDE = 17
"""A sample of the rows finds the largest slot, because a wrong choice only costs time."""


class HistogramBuilder:
    """Answers the queries of all trees for the same rows. ``pairs`` is [outputs, rows].

    A slot is an index into a query's nodes. The rows of all other nodes share one further slot.
    """

    def __init__(self, bins: Bins, pairs: Pairs) -> None:
        self._bins = bins
        self._pairs = pairs
        self._root_sums: dict[tuple[int, int], Pairs] = {}

    def build(self, forest: Forest, query: HistogramQuery) -> Floats:
        """Return the sums of gradients and Hessians that a query asks for, in ``query.shape``."""
        leaves = find_leaves(forest, query.tree, self._bins)
        slots = look_up(_slot_by_leaf(query.nodes), leaves)

        is_queried = slots < len(query.nodes)
        if np.count_nonzero(is_queried) < _MANY_ROWS:
            totals = self._sum_at_once(query, slots, rows=np.flatnonzero(is_queried))
        else:
            # Histogram subtraction: the largest slot follows from the root's sums, which all trees share.
            largest = int(np.bincount(slots[::_SAMPLE_STRIDE]).argmax())
            by_slot = self._sum_by_feature(query, slots, rows=np.flatnonzero(slots != largest))
            by_slot[:, largest] = self._sum_root(query) - by_slot.sum(axis=1)
            totals = by_slot[:, :-1]
        return np.stack([totals.real, totals.imag])

    def _sum_at_once(self, query: HistogramQuery, slots: NDArray[np.uint8], rows: Integers) -> Pairs:
        """Return the sums over ``rows``, [outputs, nodes, cells], with one pass for all features."""
        _, outputs, nodes, width = query.shape
        bins = self._bins[query.features].take(rows, axis=1)
        feature_offsets = MAX_BINS * np.arange(len(query.features))[:, None]
        cells = query.cells.ravel()[bins + feature_offsets]
        cells += width * slots[rows].astype(np.int64)

        totals = np.zeros((outputs, nodes * width), np.complex128)
        for total, output in zip(totals, query.outputs, strict=True):
            pairs = self._pairs[output][rows]
            np.add.at(total, cells.ravel(), np.tile(pairs, len(query.features)))
        return totals.reshape(outputs, nodes, width)

    def _sum_by_feature(self, query: HistogramQuery, slots: NDArray[np.uint8], rows: Integers) -> Pairs:
        """Return the sums over ``rows``, [outputs, slots, cells]. Adding by bin saves looking up each row's cell."""
        _, outputs, nodes, width = query.shape
        slot_count = nodes + 1
        slot_starts = MAX_BINS * look_up(slots, rows).astype(np.uint16)
        first_cells = width * np.arange(slot_count)[:, None]
        pairs_by_output = [look_up(self._pairs[output], rows) for output in query.outputs]

        totals = np.zeros((outputs, slot_count * width), np.complex128)
        for feature, cell_by_bin in zip(query.features, query.cells, strict=True):
            positions = slot_starts + look_up(self._bins[feature], rows)
            cells = first_cells + cell_by_bin
            for total, pairs in zip(totals, pairs_by_output, strict=True):
                by_bin = _sum_by_index(positions, pairs, size=slot_count * MAX_BINS)
                np.add.at(total, cells.ravel(), by_bin)
        return totals.reshape(outputs, slot_count, width)

    def _sum_root(self, query: HistogramQuery) -> Pairs:
        """Return the sums over all rows, [outputs, cells]."""
        totals = []
        for output in query.outputs.tolist():
            by_bin = [self._sum_root_by_bin(output, feature) for feature in query.features.tolist()]
            by_cell = _sum_by_index(query.cells.ravel(), np.concatenate(by_bin), size=query.shape[-1])
            totals.append(by_cell)
        return np.stack(totals)

    def _sum_root_by_bin(self, output: int, feature: int) -> Pairs:
        key = (output, feature)
        if key not in self._root_sums:
            self._root_sums[key] = _sum_by_index(self._bins[feature], self._pairs[output], size=MAX_BINS)
        return self._root_sums[key]


def _slot_by_leaf(nodes: Integers) -> NDArray[np.uint8]:
    slots = np.full(LEAVES, len(nodes), np.uint8)
    for slot, node in enumerate(nodes.tolist()):
        depth = node.bit_length() - 1
        leftmost_leaf = (node << (MAX_DEPTH - depth)) - LEAVES
        slots[leftmost_leaf] = slot
    return slots


def _sum_by_index(indices: NDArray[np.integer], pairs: Pairs, size: int) -> Pairs:
    sums = np.zeros(size, np.complex128)
    np.add.at(sums, indices, pairs)
    return sums
