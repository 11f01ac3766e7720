"""Inference with a study's trees. The module has the inputs and outputs of the network for tables."""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from appliance.aggregation.trees.binning import bin_codes
from appliance.aggregation.trees.forest import LEAVES, MAX_BINS, Forest, parse_forest
from appliance.common.errors import RemoteError
from appliance.config.tabular_options import Options
from appliance.protocol.tree_settings import MAX_DEPTH
from appliance.trainer.tabular.regression import finite_bounds
from appliance.trainer.tabular.tree_model import gather

_VALUES_PER_CHUNK = 64
"""Trees are evaluated together until a row has this many outputs. Larger chunks need more memory and are slower."""
_MAX_LOG_WIDTH = 12.0


def load_model(options: Options, content: bytes) -> "TreeModel":
    """Return a stored model. Raises RemoteError unless it has trees for these columns and classes."""
    forest = parse_forest(content)
    expected = len(options.numbers), options.code_counts, len(options.classes)
    if (forest.numbers, forest.code_counts.tolist(), forest.classes) != expected:
        raise RemoteError("its trees are for other columns or classes")
    return TreeModel(forest, options)


def interval_widths(scores: Tensor) -> Tensor:
    """Return the distances from a regression's mean to both bounds of its interval, standardized."""
    return scores[:, 1:].clamp(-_MAX_LOG_WIDTH, _MAX_LOG_WIDTH).exp()


def _buffer(array: NDArray[Any]) -> Tensor:
    """``torch.export`` can't store an empty buffer. Inference never reads one, so it stays a plain attribute."""
    return nn.Buffer(torch.tensor(array)) if array.size else torch.tensor(array)


class TreeModel(nn.Module):
    """Maps rows to bins, bins to leaves, and the sum of the leaves' values (the scores) to outputs."""

    def __init__(self, forest: Forest, options: Options) -> None:
        super().__init__()
        self.forest = forest
        numbers, codes = forest.numbers, forest.code_counts
        is_edge = np.arange(2, MAX_BINS) < forest.bin_counts[:numbers, None]
        lookup = [bin_codes(forest, feature) for feature in range(numbers, forest.features)]
        constants = [] if forest.classes else [*forest.target_scale, *finite_bounds(*options.bounds)]
        self._edges = _buffer(np.where(is_edge, forest.bins[:numbers], np.inf))
        self._code_bins = _buffer(np.concatenate([*lookup, [0]]).astype(np.uint8))
        self._code_ranges = _buffer(np.stack([codes.cumsum() - codes, codes.cumsum() - 1]))
        self._columns = _buffer(forest.columns.clip(0).ravel())
        self._goes_right = _buffer(forest.goes_right().ravel())
        self._values = _buffer(forest.values.reshape(-1, forest.outputs))
        self._base = _buffer(forest.base)
        self._constants = _buffer(np.array(constants, np.float32))

    def forward(self, rows: Tensor) -> Tensor:
        """Return the logits, or the outputs of ``RegressionNetwork``."""
        return self.outputs(self.scores(self.bins(rows), range(self.forest.finished)))

    def bins(self, rows: Tensor) -> Tensor:
        """Return each value's bin."""
        numbers, parts = self.forest.numbers, []
        if numbers:
            values = rows[:, :numbers].T.contiguous()
            parts.append(torch.where(values.isnan(), 0, 1 + torch.searchsorted(self._edges, values)).byte().T)
        if numbers < self.forest.features:
            first, last = self._code_ranges
            parts.append(self._code_bins[(rows[:, numbers:].nan_to_num().long() + first).clamp(first, last)])
        return torch.cat(parts, dim=1).contiguous()

    def leaves(self, bins: Tensor, trees: range) -> Tensor:
        """Return the leaf that each row reaches, [rows, trees]."""
        splits = np.flatnonzero((self.forest.columns[trees.start : trees.stop] >= 0).any(0))
        depth = int(splits.max(initial=0)).bit_length()
        starts = torch.arange(trees.start, trees.stop, dtype=torch.int32) * LEAVES
        position = torch.ones_like(starts).expand(bins.shape[0], -1)
        for _ in range(depth):
            node = starts + position
            cell = MAX_BINS * node + bins.gather(1, gather(self._columns, node))
            position = 2 * position + gather(self._goes_right, cell)
        return position * (1 << MAX_DEPTH - depth) - LEAVES

    def scores(self, bins: Tensor, trees: range) -> Tensor:
        """Return the sum of these trees' values, as float64 [rows, outputs]."""
        total = torch.zeros(bins.shape[0], self.forest.outputs, dtype=torch.float64)
        step = max(8, _VALUES_PER_CHUNK // self.forest.outputs)
        for chunk in (trees[start : start + step] for start in range(0, len(trees), step)):
            leaves = self.leaves(bins, chunk) + torch.arange(chunk.start, chunk.stop) * LEAVES
            total = total + torch.embedding(self._values, leaves).sum(1, dtype=torch.float64)
        return total

    def outputs(self, scores: Tensor) -> Tensor:
        scores = (scores + self._base).float()
        if self.forest.classes:
            return torch.cat([torch.zeros_like(scores), scores], dim=1) if self.forest.classes == 2 else scores
        mean, widths = scores[:, :1], interval_widths(scores)
        constants = self._constants.expand(scores.shape[0], -1)
        return torch.cat([mean, mean - widths[:, :1], mean + widths[:, 1:], constants], dim=1)
