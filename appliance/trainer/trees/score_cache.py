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
        self.bins = self.scores = torch.empty(0)

    def update(self, model: TreeModel, rows: Tensor, heartbeat: Callable[[], object] = lambda: None) -> Tensor:
        """Return the scores. If ``heartbeat`` raises, nothing has changed."""
        old, bins, parts = self._model, self.bins, []
        common = 0 if old is None else _common_trees(old.forest, model.forest)
        if not common:
            bins = torch.cat([model.bins(chunk) for chunk in torch.split(rows, CHUNK_ROWS)])
        for chunk in (slice(start, start + CHUNK_ROWS) for start in range(0, len(rows), CHUNK_ROWS)):
            heartbeat()
            parts.append(model.scores(bins[chunk], range(common, model.forest.finished)))
            if old is not None and common:
                parts[-1] += self.scores[chunk] - old.scores(bins[chunk], range(common, old.forest.finished))
        self._model, self.bins, self.scores = model, bins, torch.cat(parts)
        return self.scores


@functools.lru_cache(maxsize=4)
def _common_trees(one: Forest, other: Forest) -> int:
    """Return the finished trees of the smaller model if the larger begins with them, on the same bins; otherwise 0."""
    count = min(one.finished, other.finished)
    parts = ((f.bin_counts, f.bins, f.columns[:count], f.right_bins[:count], f.values[:count]) for f in (one, other))
    return count if all(map(np.array_equal, *parts)) else 0


class CachingModel(nn.Module):
    """A ``TreeModel`` that recognizes batches by their content. Evaluation uses the same ones for every version."""

    def __init__(self, model: TreeModel) -> None:
        super().__init__()
        self.model = model
        # One cache for the global model's bins, and one for the local model's.
        self._batches = functools.lru_cache(maxsize=2)(lambda _: dict[bytes, ScoredRows]())

    def forward(self, rows: Tensor) -> Tensor:
        batches, key = self._batches(self.model.forest.bins.tobytes()), hashlib.sha256(rows.numpy().tobytes()).digest()
        scored = batches.pop(key, None) or ScoredRows()  # another thread may have an equal batch
        outputs = self.model.outputs(scored.update(self.model, rows))
        batches[key] = scored
        return outputs
