"""Inference with a study's trees. The module has the inputs and outputs of the network for tables."""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from appliance.aggregation.trees.binning import bin_codes
from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, Forest, parse_forest
from appliance.common.errors import RemoteError
from appliance.protocol.tree_settings import MAX_DEPTH
from appliance.task_types.tabular_options import Options
from appliance.trainer.tabular.regression import finite_bounds
from appliance.trainer.tabular.tree_model import gather

_VALUES_PER_CHUNK = 64
"""Trees are evaluated together until a row has this many outputs. Larger chunks need more memory and are slower."""
_MIN_TREES_PER_CHUNK = 8
_MAX_LOG_WIDTH = 12.0


def load_model(options: Options, content: bytes) -> "TreeModel":
    """Return a stored model. Raises RemoteError unless it has trees for these columns and classes."""
    forest = parse_forest(content)
    has_same_columns = (
        forest.numeric_features == len(options.numbers) and forest.code_counts.tolist() == options.code_counts
    )
    if not has_same_columns or forest.classes != len(options.classes):
        raise RemoteError("its trees are for other columns or classes")
    return TreeModel(forest, options)


def interval_widths(scores: Tensor) -> Tensor:
    """Return the distances from a regression's mean to both bounds of its interval, standardized."""
    return scores[:, 1:].clamp(-_MAX_LOG_WIDTH, _MAX_LOG_WIDTH).exp()


def _buffer(array: NDArray[Any]) -> Tensor:
    """Return an array as a buffer of a module, or as a plain tensor if the array is empty.

    ``torch.export`` can't store an empty buffer, and inference never reads an empty array.
    """
    tensor = torch.tensor(array)
    return nn.Buffer(tensor) if array.size else tensor


class TreeModel(nn.Module):
    """Maps rows to bins, bins to leaves, and the sum of the leaves' values (the scores) to outputs."""

    def __init__(self, forest: Forest, options: Options) -> None:
        super().__init__()
        self.forest = forest

        numeric_features = forest.numeric_features
        # Bin 0 is for missing values, so a feature with n bins has n - 2 edges. Infinity pads the rest of its row.
        is_edge = np.arange(2, MAX_BINS) < forest.bin_counts[:numeric_features, None]
        self._edges = _buffer(np.where(is_edge, forest.bins[:numeric_features], np.inf))

        # One table has the bin of every code. Each categorical feature has a first and a last index in that table.
        bins_by_feature = [bin_codes(forest, feature) for feature in range(numeric_features, forest.features)]
        code_bins = np.concatenate([*bins_by_feature, [0]])
        self._code_bins = _buffer(code_bins.astype(np.uint8))
        code_ends = forest.code_counts.cumsum()
        code_starts = code_ends - forest.code_counts
        self._code_ranges = _buffer(np.stack([code_starts, code_ends - 1]))

        self._columns = _buffer(forest.columns.clip(min=0).ravel())
        self._goes_right = _buffer(forest.goes_right().ravel())
        self._values = _buffer(forest.values.reshape(-1, forest.outputs))
        self._base = _buffer(forest.base)

        constants = []
        if not forest.classes:
            bounds = finite_bounds(*options.bounds)
            constants = [*forest.target_scale, *bounds]
        self._constants = _buffer(np.array(constants, np.float32))

    def forward(self, rows: Tensor) -> Tensor:
        """Return the logits, or the outputs of ``RegressionNetwork``."""
        bins = self.bins(rows)
        scores = self.scores(bins, trees=range(self.forest.finished_trees))
        return self.outputs(scores)

    def bins(self, rows: Tensor) -> Tensor:
        """Return each value's bin, as uint8 [rows, features]. A missing number is in bin 0."""
        numeric_features = self.forest.numeric_features
        parts = []
        if numeric_features:
            values = rows[:, :numeric_features].T.contiguous()
            is_missing = values.isnan()
            bins = 1 + torch.searchsorted(self._edges, values)
            bins = torch.where(is_missing, 0, bins)
            parts.append(bins.byte().T)

        if numeric_features < self.forest.features:
            first, last = self._code_ranges
            codes = rows[:, numeric_features:].nan_to_num().long()
            indices = (codes + first).clamp(first, last)
            parts.append(self._code_bins[indices])
        return torch.cat(parts, dim=1).contiguous()

    def leaves(self, bins: Tensor, trees: range) -> Tensor:
        """Return the leaf that each row reaches, [rows, trees]."""
        # A tree's nodes are numbered as in a binary heap: the root is 1, and node n has the children 2n and 2n + 1.
        is_split = self.forest.columns[trees.start : trees.stop] >= 0
        split_nodes = np.flatnonzero(is_split.any(axis=0))
        depth = int(split_nodes.max(initial=0)).bit_length()

        tree_starts = torch.arange(trees.start, trees.stop, dtype=torch.int32) * LEAVES
        position = torch.ones_like(tree_starts).expand(bins.shape[0], -1)
        for _ in range(depth):
            node = tree_starts + position
            first_cell = MAX_BINS * node
            split_column = gather(self._columns, node)
            cell = first_cell + bins.gather(1, split_column)
            position = 2 * position + gather(self._goes_right, cell)

        # Below the deepest split, every row goes left.
        leaves_per_node = 1 << (MAX_DEPTH - depth)
        return position * leaves_per_node - LEAVES

    def scores(self, bins: Tensor, trees: range) -> Tensor:
        """Return the sum of these trees' values, as float64 [rows, outputs]."""
        total = torch.zeros(bins.shape[0], self.forest.outputs, dtype=torch.float64)
        chunk_size = max(_MIN_TREES_PER_CHUNK, _VALUES_PER_CHUNK // self.forest.outputs)
        for start in range(0, len(trees), chunk_size):
            chunk = trees[start : start + chunk_size]
            leaves = self.leaves(bins, chunk)
            tree_starts = torch.arange(chunk.start, chunk.stop) * LEAVES
            values = torch.embedding(self._values, leaves + tree_starts)
            total = total + values.sum(1, dtype=torch.float64)
        return total

    def outputs(self, scores: Tensor) -> Tensor:
        """Convert the result of ``scores`` to one logit per class, or to the outputs of ``RegressionNetwork``."""
        scores = (scores + self._base).float()
        if self.forest.classes == 2:  # the trees give only the second class's logit
            return torch.cat([torch.zeros_like(scores), scores], dim=1)
        if self.forest.classes:
            return scores

        mean = scores[:, :1]
        widths = interval_widths(scores)
        constants = self._constants.expand(scores.shape[0], -1)
        lower = mean - widths[:, :1]
        upper = mean + widths[:, 1:]
        return torch.cat([mean, lower, upper, constants], dim=1)
