"""Computes the sums that a round asks of a site (``aggregation.trees.queries``), and the noise that each needs."""

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from appliance.aggregation.trees.binning import count_rows
from appliance.aggregation.trees.forest import LEAVES, Floats, Forest
from appliance.aggregation.trees.growth import MISS_RATE
from appliance.aggregation.trees.queries import RoundQuery, Sums, round_query
from appliance.task_types.tabular_options import Options
from appliance.trainer.tabular.regression import is_in_interval
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.trees.histograms import HistogramBuilder, Pairs
from appliance.trainer.trees.model import TreeModel, interval_widths
from appliance.trainer.trees.score_cache import ScoredRows
from appliance.trainer.trees.traversal import find_leaves

_SPLIT_ROWS = 250_000
"""If all sites together have more rows, each tree chooses its splits on a sample. Leaf values use all rows."""
_MAX_HESSIAN = 0.25
_MAX_CHUNK_ROWS = 2**17
_MAX_CHUNK_SCORES = 2**19
"""With many classes, this limit makes the chunks smaller."""


class SiteSums:
    """Computes the sums over one site's rows. ``validation`` caches the scores of the site's validation set."""

    def __init__(self, task: TabularTask, options: Options) -> None:
        self._task = task
        scores_per_row = max(1, task.classes)
        chunk_rows = min(_MAX_CHUNK_ROWS, _MAX_CHUNK_SCORES // scores_per_row)
        self._training = ScoredRows(task.training.features, chunk_rows)
        self.validation = ScoredRows(task.held_out.features)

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
            for features in torch.split(training.features, _MAX_CHUNK_ROWS):
                heartbeat()
                sums.counts[:] += count_rows(model.forest, features.numpy())

        if len(sums.classes):
            rows_per_class = np.bincount(training.targets.numpy(), minlength=model.forest.classes)
            sums.classes[:] = rows_per_class * self._class_weights

        if len(sums.coverage):
            for rows, chunk in self.validation.chunks(model, heartbeat):
                outputs = model.outputs(torch.from_numpy(chunk.scores))
                is_inside = is_in_interval(outputs, self._task.held_out.targets[rows]).numpy()
                sums.coverage[:] += [np.count_nonzero(is_inside), np.count_nonzero(~is_inside)]

    def _fill_gradient_sums(
        self, sums: Sums, query: RoundQuery, model: TreeModel, heartbeat: Callable[[], object]
    ) -> float:
        """Fill ``sums.leaves`` and ``sums.histograms``. Return the sum of the first output's squared gradients."""
        forest = model.forest
        training = self._task.training

        # The rows are divided into random parts, and each tree chooses its splits on one part.
        needed_parts = math.ceil(forest.rows / _SPLIT_ROWS)
        parts = max(1, min(needed_parts, len(training)))
        used_parts = {histogram.tree % parts for histogram in query.histograms}

        squares = 0.0
        for rows, chunk in self._training.chunks(model, heartbeat):
            channels = self._channels(model, torch.from_numpy(chunk.scores), training.targets[rows])
            squares += np.square(channels[0]).sum()

            for tree, totals in zip(query.trees_to_finish, sums.leaves, strict=True):
                leaves = find_leaves(forest, tree, chunk.bins)
                totals[:] += [np.bincount(leaves, weights=channel, minlength=LEAVES) for channel in channels]

            pairs = _gradient_pairs(forest, channels)
            part_by_row = self._sampling_keys[rows] % parts
            for part in used_parts:
                if parts == 1:
                    builder = HistogramBuilder(chunk.bins, pairs)
                else:
                    sample = np.flatnonzero(part_by_row == part)
                    builder = HistogramBuilder(chunk.bins.take(sample, axis=1), pairs.take(sample, axis=1))

                for histogram, totals in zip(query.histograms, sums.histograms, strict=True):
                    if histogram.tree % parts != part:
                        continue
                    heartbeat()
                    totals[:] += builder.build(forest, histogram)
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

    def _channels(self, model: TreeModel, scores: Tensor, targets: Tensor) -> Floats:
        """Return each row's contribution to ``Sums.leaves``, as [channels, rows]."""
        forest = model.forest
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


def _gradient_pairs(forest: Forest, channels: Floats) -> Pairs:
    """Return each row's gradients and Hessians, [outputs, rows]."""
    if forest.classes:
        hessians = channels[forest.outputs : -1]
    else:
        hessians = channels[-1:]  # the Hessian of the squared error is 1, like the channel that counts rows
    gradients = channels[: len(hessians)]
    return gradients + 1j * hessians
