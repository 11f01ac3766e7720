"""Computes the sums that a round asks of a site (``aggregation.trees.queries``), and the noise that each needs."""

import math
from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from appliance.aggregation.trees.binning import count_rows
from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, Floats
from appliance.aggregation.trees.growth import MISS_RATE
from appliance.aggregation.trees.queries import HistogramQuery, round_query
from appliance.config.tabular_options import Options
from appliance.protocol.tree_settings import MAX_DEPTH
from appliance.trainer.tabular.regression import is_in_interval
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.trees.model import TreeModel, interval_widths
from appliance.trainer.trees.score_cache import CHUNK_ROWS, ScoredRows

_SPLIT_ROWS = 250_000
"""If all sites together have more rows, each tree chooses its splits on a sample. Leaf values use all rows."""
_MAX_HESSIAN = 0.25


class SiteSums:
    """One site's rows. ``validation`` has the scores of its validation set."""

    def __init__(self, task: TabularTask, options: Options) -> None:
        self._task = task
        self._training, self.validation = ScoredRows(), ScoredRows()
        weights = np.array(options.class_weights or [1.0] * task.classes)
        self._class_weights = weights / weights.max(initial=0)  # so that no row exceeds the noise
        self._random = np.random.default_rng(0).integers(2**30, size=len(task.training), dtype=np.int32)

    def compute(self, model: TreeModel, heartbeat: Callable[[], object]) -> tuple[Floats, Floats]:
        """Return the exact sums, and for each the size of one row: its max contribution, or the RMS residual."""
        forest, query, training, held_out = (
            model.forest,
            round_query(model.forest),
            self._task.training,
            self._task.held_out,
        )
        values, row_sizes = np.zeros(query.size), np.ones(query.size)
        sums, sizes = query.split(values), query.split(row_sizes)
        if len(sums.counts):
            sums.counts[:] = count_rows(forest, training.features.numpy())
        if len(sums.classes):
            sums.classes[:] = np.bincount(training.targets.numpy(), minlength=forest.classes) * self._class_weights
        if len(sums.coverage):
            outputs = model.outputs(self.validation.update(model, held_out.features, heartbeat))
            sums.coverage[:] = np.bincount(~is_in_interval(outputs, held_out.targets).numpy(), minlength=2)
        if not forest.has_bins:
            return values, row_sizes
        self._training.update(model, training.features, heartbeat)
        parts, squares = max(1, min(math.ceil(forest.rows / _SPLIT_ROWS), len(training))), 0.0
        for start in range(0, len(training), CHUNK_ROWS * parts):
            chunk = slice(start, start + CHUNK_ROWS * parts)
            bins, channels = self._training.bins[chunk], self._channels(model, chunk)
            squares += np.square(channels[0]).sum()
            for totals, leaves in zip(sums.leaves, model.leaves(bins, query.complete).numpy().T, strict=True):
                totals[:] += [np.bincount(leaves, channel, LEAVES) for channel in channels]
            hessians = channels[forest.outputs : -1] if forest.classes else channels[-1:]
            pairs = channels[: len(hessians)] + 1j * hessians  # one pass adds up both
            for part in {each.tree % parts for each in query.histograms}:
                rows = np.flatnonzero(self._random[chunk] % parts == part)
                sample, sample_pairs = bins[rows], pairs[:, rows]
                by_feature = np.ascontiguousarray(sample.numpy().T)
                for each, totals in zip(query.histograms, sums.histograms, strict=True):
                    if each.tree % parts == part:
                        heartbeat()
                        leaves = model.leaves(sample, range(each.tree, each.tree + 1)).numpy()[:, 0]
                        totals[:] += _histograms(each, by_feature, leaves, sample_pairs)
        gradient, hessian = (1.0, _MAX_HESSIAN) if forest.classes else (math.sqrt(squares / len(training)), 1.0)
        sizes.leaves[:, 0], sizes.leaves[:, forest.outputs : -1] = gradient, hessian
        for histograms in sizes.histograms:
            histograms[0], histograms[1] = gradient, hessian
        return values, row_sizes

    def _channels(self, model: TreeModel, rows: slice) -> Floats:
        """Return each row's contribution to ``Sums.leaves``, as [channels, rows]."""
        forest, scores, targets = model.forest, self._training.scores[rows], self._task.training.targets[rows]
        if forest.classes:
            probabilities = model.outputs(scores).softmax(1)[:, -forest.outputs :]
            errors = probabilities - functional.one_hot(targets, forest.classes)[:, -forest.outputs :]
            weights = torch.from_numpy(self._class_weights)[targets, None]
            channels = [weights * errors, weights * probabilities * (1 - probabilities)]
        else:
            mean, std = forest.target_scale
            errors = scores[:, :1] - (targets.double()[:, None] - mean) / std
            is_missed = torch.cat([errors, -errors], dim=1) > interval_widths(scores)
            channels = [errors, MISS_RATE / 2 - is_missed.double()]  # the gradient of the quantile loss
        return np.ascontiguousarray(torch.cat([*channels, torch.ones(len(targets), 1)], dim=1).numpy().T)


def _histograms(
    query: HistogramQuery, bins: NDArray[np.uint8], leaves: NDArray[np.int32], pairs: NDArray[np.complex128]
) -> Floats:
    """Return the answer to a query. The rows of an undecided node are in its leftmost leaf."""
    _, outputs, nodes, width = query.shape
    starts = np.full(LEAVES, -1)
    starts[[(node << MAX_DEPTH + 1 - node.bit_length()) - LEAVES for node in query.nodes.tolist()]] = (
        np.arange(nodes) * width
    )
    starts = starts.take(leaves)
    rows = np.flatnonzero(starts >= 0)
    cells = query.cells.take(bins[query.features].take(rows, 1) + MAX_BINS * np.arange(len(query.features))[:, None])
    cells += starts[rows]
    totals = np.zeros((outputs, nodes * width), np.complex128)
    for total, output in zip(totals, query.outputs, strict=True):
        np.add.at(total, cells.ravel(), np.tile(pairs[output].take(rows), len(cells)))
    return np.stack([totals.real, totals.imag]).reshape(query.shape)
