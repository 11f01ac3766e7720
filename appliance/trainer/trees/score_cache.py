"""Retains the rows' scores between versions, so that a round evaluates only the trees that are new."""

import functools
import hashlib
from collections.abc import Callable, Iterator

import numpy as np
import torch
from torch import Tensor, nn

from appliance.aggregation.trees.forest import Floats, Forest
from appliance.trainer.trees.model import TreeModel
from appliance.trainer.trees.traversal import Bins, sum_leaf_values

CHUNK_ROWS = 8192


class ScoredChunk:
    """The bins and the scores [rows, outputs] of a fixed chunk of rows, for the model of the latest ``update``."""

    def __init__(self) -> None:
        self._forest: Forest | None = None
        self.bins: Bins = np.empty(0, np.uint8)
        self.scores: Floats = np.empty(0)

    def update(self, model: TreeModel, rows: Tensor) -> None:
        old = self._forest
        new = model.forest
        if old is not None and _have_common_prefix(old, new):
            removed_trees = range(new.finished_trees, old.finished_trees)
            added_trees = range(old.finished_trees, new.finished_trees)
            change = sum_leaf_values(new, added_trees, self.bins)
            change -= sum_leaf_values(old, removed_trees, self.bins)
            self.scores += change
        else:
            parts = [model.bins(part).T for part in torch.split(rows, CHUNK_ROWS)]
            bins = torch.cat(parts, dim=1).contiguous().numpy()
            self.scores = sum_leaf_values(new, range(new.finished_trees), bins)
            self.bins = bins
        self._forest = new


class ScoredRows:
    """The bins and scores of a site's rows. Each chunk has its own version, so an interrupted pass loses no work."""

    def __init__(self, rows: Tensor, chunk_rows: int = CHUNK_ROWS) -> None:
        self._rows = rows
        starts = range(0, len(rows), chunk_rows)
        self._chunks = [(slice(start, start + chunk_rows), ScoredChunk()) for start in starts]

    def chunks(self, model: TreeModel, heartbeat: Callable[[], object]) -> Iterator[tuple[slice, ScoredChunk]]:
        """Yield each chunk's position among the rows, and the chunk under ``model``."""
        for rows, chunk in self._chunks:
            heartbeat()
            chunk.update(model, self._rows[rows])
            yield rows, chunk

    def scores(self, model: TreeModel, heartbeat: Callable[[], object]) -> Tensor:
        """Return the scores of all rows under ``model``, [rows, outputs]."""
        scores = np.empty((len(self._rows), model.forest.outputs))
        for rows, chunk in self.chunks(model, heartbeat):
            scores[rows] = chunk.scores
        return torch.from_numpy(scores)


@functools.lru_cache(maxsize=4)
def _have_common_prefix(one: Forest, other: Forest) -> bool:
    """Return whether the larger forest begins with the finished trees of the smaller, on the same bins."""
    count = min(one.finished_trees, other.finished_trees)
    pairs = (
        (one.bin_counts, other.bin_counts),
        (one.bins, other.bins),
        (one.columns[:count], other.columns[:count]),
        (one.right_bins[:count], other.right_bins[:count]),
        (one.values[:count], other.values[:count]),
    )
    return all(np.array_equal(left, right) for left, right in pairs)


class CachingModel(nn.Module):
    """A ``TreeModel`` that recognizes batches by their content. Evaluation uses the same batches for every version."""

    def __init__(self, model: TreeModel) -> None:
        super().__init__()
        self.model = model

        # One cache for the global model's bins, and one for the local model's.
        @functools.lru_cache(maxsize=2)
        def cache_for_bins(_bins: bytes) -> dict[bytes, ScoredChunk]:
            return {}

        self._cache_for_bins = cache_for_bins

    def forward(self, rows: Tensor) -> Tensor:
        batches = self._cache_for_bins(self.model.forest.bins.tobytes())
        values = rows.numpy()
        key = hashlib.sha256(values.tobytes()).digest()

        # The entry leaves the cache while it is updated, because another thread may have an equal batch.
        scored = batches.pop(key, None) or ScoredChunk()
        scored.update(self.model, rows)
        outputs = self.model.outputs(torch.from_numpy(scored.scores))
        batches[key] = scored
        return outputs
