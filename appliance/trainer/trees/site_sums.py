"""Computes the sums that a round asks of a site (``aggregation.trees.queries``), and the noise that each needs."""

import math
from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from appliance.aggregation.trees.binning import count_rows
from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, Floats, Forest
from appliance.aggregation.trees.growth import MISS_RATE
from appliance.aggregation.trees.queries import HistogramQuery, RoundQuery, Sums, round_query
from appliance.protocol.tree_settings import MAX_DEPTH
from appliance.task_types.tabular_options import Options
from appliance.trainer.tabular.regression import is_in_interval
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.trees.model import TreeModel, interval_widths
from appliance.trainer.trees.score_cache import CHUNK_ROWS, ScoredRows

_SPLIT_ROWS = 250_000
"""If all sites together have more rows, each tree chooses its splits on a sample. Leaf values use all rows."""
_MAX_HESSIAN = 0.25


class SiteSums:
    """Computes the sums over one site's rows. ``validation`` caches the scores of the site's validation set."""

    def __init__(self, task: TabularTask, options: Options) -> None:
        self._task = task
        self._training = ScoredRows()
        self.validation = ScoredRows()
        weights = np.array(options.class_weights or [1.0] * task.classes)
        self._class_weights = weights / weights.max(initial=0)  # so that no row exceeds the noise
        self._sampling_keys = np.random.default_rng(0).integers(2**30, size=len(task.training), dtype=np.int32)

    def compute(self, model: TreeModel, heartbeat: Callable[[], object]) -> tuple[Floats, Floats]:
        """Return the exact sums of the model's next round, and the size of one row in each sum. Both arrays are flat.

        The size scales the noise. It is a row's largest contribution; for a regression's gradient, the RMS residual.
        """
        query = round_query(model.forest)
        values = np.zeros(query.size)
        row_sizes = np.ones(query.size)
        sums = query.split(values)  # views, through which ``values`` is filled

        self._fill_row_counts(sums, model, heartbeat)
        if model.forest.has_bins:
            squared_errors = self._fill_gradient_sums(sums, query, model, heartbeat)
            self._fill_row_sizes(query.split(row_sizes), model.forest, squared_errors)
        return values, row_sizes

    def _fill_row_counts(self, sums: Sums, model: TreeModel, heartbeat: Callable[[], object]) -> None:
        """Fill ``sums.counts``, ``sums.classes`` and ``sums.coverage``. Each is empty unless the round asks for it."""
        training = self._task.training
        if len(sums.counts):
            sums.counts[:] = count_rows(model.forest, training.features.numpy())

        if len(sums.classes):
            rows_per_class = np.bincount(training.targets.numpy(), minlength=model.forest.classes)
            sums.classes[:] = rows_per_class * self._class_weights

        if len(sums.coverage) and len(self._task.held_out):
            held_out = self._task.held_out
            scores = self.validation.update(model, held_out.features, heartbeat)
            is_inside = is_in_interval(model.outputs(scores), held_out.targets).numpy()
            sums.coverage[:] = [np.count_nonzero(is_inside), np.count_nonzero(~is_inside)]

    def _fill_gradient_sums(
        self, sums: Sums, query: RoundQuery, model: TreeModel, heartbeat: Callable[[], object]
    ) -> float:
        """Fill ``sums.leaves`` and ``sums.histograms``. Return the sum of the first output's squared gradients."""
        forest = model.forest
        training = self._task.training
        self._training.update(model, training.features, heartbeat)

        # The rows are divided into random parts, and each tree chooses its splits on one part.
        needed_parts = math.ceil(forest.rows / _SPLIT_ROWS)
        parts = max(1, min(needed_parts, len(training)))
        used_parts = {histogram.tree % parts for histogram in query.histograms}
        chunk_size = CHUNK_ROWS * parts

        squares = 0.0
        for start in range(0, len(training), chunk_size):
            chunk = slice(start, start + chunk_size)
            bins = self._training.bins[chunk]
            channels = self._channels(model, chunk)
            squares += np.square(channels[0]).sum()

            leaves_by_tree = model.leaves(bins, query.trees_to_finish).numpy().T
            for totals, leaves in zip(sums.leaves, leaves_by_tree, strict=True):
                totals[:] += [np.bincount(leaves, weights=channel, minlength=LEAVES) for channel in channels]

            pairs = _gradient_pairs(forest, channels)
            for part in used_parts:
                rows = np.flatnonzero(self._sampling_keys[chunk] % parts == part)
                part_bins = bins[rows]
                part_pairs = pairs[:, rows]
                bins_by_feature = np.ascontiguousarray(part_bins.numpy().T)

                for histogram, totals in zip(query.histograms, sums.histograms, strict=True):
                    if histogram.tree % parts != part:
                        continue
                    heartbeat()
                    one_tree = range(histogram.tree, histogram.tree + 1)
                    leaves = model.leaves(part_bins, one_tree).numpy()[:, 0]
                    totals[:] += _histograms(histogram, bins_by_feature, leaves, part_pairs)
        return squares

    def _fill_row_sizes(self, sizes: Sums, forest: Forest, squared_errors: float) -> None:
        """Set the size of one row in the sums of gradients and Hessians."""
        if forest.classes:
            gradient = 1.0
            hessian = _MAX_HESSIAN
        else:
            gradient = math.sqrt(squared_errors / len(self._task.training))
            hessian = 1.0

        sizes.leaves[:, 0] = gradient
        sizes.leaves[:, forest.outputs : -1] = hessian
        for gradient_sizes, hessian_sizes in sizes.histograms:
            gradient_sizes[:] = gradient
            hessian_sizes[:] = hessian

    def _channels(self, model: TreeModel, rows: slice) -> Floats:
        """Return each row's contribution to ``Sums.leaves``, as [channels, rows]."""
        forest = model.forest
        scores = self._training.scores[rows]
        targets = self._task.training.targets[rows]

        if forest.classes:
            # With two classes, only the last class has an output.
            probabilities = model.outputs(scores).softmax(dim=1)[:, -forest.outputs :]
            one_hot = functional.one_hot(targets, forest.classes)[:, -forest.outputs :]
            weights = torch.from_numpy(self._class_weights)[targets, None]
            gradients = weights * (probabilities - one_hot)
            hessians = weights * probabilities * (1 - probabilities)
            channels = [gradients, hessians]
        else:
            mean, std = forest.target_scale
            standardized_targets = (targets.double()[:, None] - mean) / std
            errors = scores[:, :1] - standardized_targets
            is_missed = torch.cat([errors, -errors], dim=1) > interval_widths(scores)
            quantile_gradients = MISS_RATE / 2 - is_missed.double()
            channels = [errors, quantile_gradients]

        row_counts = torch.ones(len(targets), 1)
        by_row = torch.cat([*channels, row_counts], dim=1)
        return np.ascontiguousarray(by_row.numpy().T)


def _gradient_pairs(forest: Forest, channels: Floats) -> NDArray[np.complex128]:
    """Return gradients as real parts and Hessians as imaginary parts, [outputs, rows], so one pass adds up both."""
    if forest.classes:
        hessians = channels[forest.outputs : -1]
    else:
        hessians = channels[-1:]  # the Hessian of the squared error is 1, like the channel that counts rows
    gradients = channels[: len(hessians)]
    return gradients + 1j * hessians


def _histograms(
    query: HistogramQuery, bins: NDArray[np.uint8], leaves: NDArray[np.int32], pairs: NDArray[np.complex128]
) -> Floats:
    """Return the sums of gradients and Hessians that a query asks for, in ``query.shape``.

    Args:
        bins: [features, rows].
        leaves: each row's leaf in the query's tree. The rows of an undecided node are in its leftmost leaf.
        pairs: the result of ``_gradient_pairs``.
    """
    _, outputs, nodes, width = query.shape

    # Each queried node has ``width`` consecutive cells. The leaves of all other nodes keep -1.
    first_cell_by_leaf = np.full(LEAVES, -1)
    for index, node in enumerate(query.nodes.tolist()):
        depth = node.bit_length() - 1
        leftmost_leaf = (node << (MAX_DEPTH - depth)) - LEAVES
        first_cell_by_leaf[leftmost_leaf] = index * width
    first_cell_by_row = first_cell_by_leaf.take(leaves)
    rows = np.flatnonzero(first_cell_by_row >= 0)

    queried_bins = bins[query.features].take(rows, axis=1)
    feature_offsets = MAX_BINS * np.arange(len(query.features))[:, None]
    cells = query.cells.take(queried_bins + feature_offsets)
    cells += first_cell_by_row[rows]

    totals = np.zeros((outputs, nodes * width), np.complex128)
    for total, output in zip(totals, query.outputs, strict=True):
        row_pairs = pairs[output].take(rows)
        np.add.at(total, cells.ravel(), np.tile(row_pairs, len(query.features)))
    return np.stack([totals.real, totals.imag]).reshape(query.shape)
