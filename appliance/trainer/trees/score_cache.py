"""Retains the rows' scores between versions, so that a round evaluates only the trees that are new."""

import functools
import hashlib
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn

from appliance.aggregation.trees.forest import Forest
from appliance.trainer.trees.model import TreeModel

CHUNK_ROWS = 8192


class ScoredRows:
    """The bins and scores of fixed rows, for the model of the latest ``update``."""

    def __init__(self) -> None:
        self._model: TreeModel | None = None
        self.bins = torch.empty(0)
        self.scores = torch.empty(0)

    def update(self, model: TreeModel, rows: Tensor, heartbeat: Callable[[], object] = lambda: None) -> Tensor:
        """Return the rows' scores under ``model``, [rows, outputs]. If ``heartbeat`` raises, the cache is unchanged."""
        old = self._model
        common_trees = 0 if old is None else _common_trees(old.forest, model.forest)
        if common_trees:
            bins = self.bins
        else:
            bins = torch.cat([model.bins(chunk) for chunk in torch.split(rows, CHUNK_ROWS)])

        added_trees = range(common_trees, model.forest.finished_trees)
        parts = []
        for start in range(0, max(1, len(rows)), CHUNK_ROWS):  # a private site may have no rows
            heartbeat()
            chunk = slice(start, start + CHUNK_ROWS)
            scores = model.scores(bins[chunk], added_trees)
            if old is not None and common_trees:
                removed_trees = range(common_trees, old.forest.finished_trees)
                scores += self.scores[chunk] - old.scores(bins[chunk], removed_trees)
            parts.append(scores)

        self.scores = torch.cat(parts)
        self.bins = bins
        self._model = model
        return self.scores


@functools.lru_cache(maxsize=4)
def _common_trees(one: Forest, other: Forest) -> int:
    """Return the smaller forest's number of finished trees; 0 unless the larger begins with them, on the same bins."""
    count = min(one.finished_trees, other.finished_trees)
    pairs = (
        (one.bin_counts, other.bin_counts),
        (one.bins, other.bins),
        (one.columns[:count], other.columns[:count]),
        (one.right_bins[:count], other.right_bins[:count]),
        (one.values[:count], other.values[:count]),
    )
    is_prefix = all(np.array_equal(left, right) for left, right in pairs)
    return count if is_prefix else 0


class CachingModel(nn.Module):
    """A ``TreeModel`` that recognizes batches by their content. Evaluation uses the same batches for every version."""

    def __init__(self, model: TreeModel) -> None:
        super().__init__()
        self.model = model

        # One cache for the global model's bins, and one for the local model's.
        @functools.lru_cache(maxsize=2)
        def cache_for_bins(_bins: bytes) -> dict[bytes, ScoredRows]:
            return {}

        self._cache_for_bins = cache_for_bins

    def forward(self, rows: Tensor) -> Tensor:
        batches = self._cache_for_bins(self.model.forest.bins.tobytes())
        values = rows.numpy()
        key = hashlib.sha256(values.tobytes()).digest()

        # The entry leaves the cache while it is updated, because another thread may have an equal batch.
        scored = batches.pop(key, None) or ScoredRows()
        scores = scored.update(self.model, rows)
        outputs = self.model.outputs(scores)
        batches[key] = scored
        return outputs
