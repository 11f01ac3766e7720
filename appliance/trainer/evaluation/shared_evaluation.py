"""The evaluation statistics that a site without a privacy budget shares, and those that it withholds."""

import dataclasses
from threading import Event

import torch
from torch import nn

from appliance.aggregation.count_rounding import subset_indices
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.trainer.evaluation.evaluator import Evaluator, HeartbeatCallback


class SharedEvaluation:
    """Evaluates on the validation samples that count for other sites, or on the remaining ones."""

    def __init__(self, evaluator: Evaluator, size: int, min_samples: int, *, share_subset: bool) -> None:
        """
        Args:
            size: the size of the validation set.
            min_samples: with fewer samples, no statistics are shared.
            share_subset: round the number of samples down (``aggregation.count_rounding``).
        """
        self._evaluator = evaluator
        self._size = min(size, MAX_EVALUATED_SAMPLES)
        self._min_samples = min_samples
        self._share_subset = share_subset
        self._indices = self._select(torch.arange(self._size))

    def _select(self, candidates: torch.Tensor) -> torch.Tensor:
        """Return the indices among ``candidates`` whose statistics are shared; empty if they would be too few."""
        indices = candidates
        if self._share_subset:
            subset = subset_indices(len(candidates))
            indices = candidates[torch.from_numpy(subset)]

        if len(indices) < self._min_samples:
            return indices.new_empty(0)
        return indices

    def shared(self, network: nn.Module, stop: Event | None, heartbeat: HeartbeatCallback | None) -> Counts:
        """Return the statistics for other sites. Raises the same errors as ``Evaluator.evaluate``."""
        counts = self._evaluator.evaluate(network, stop, heartbeat, self._indices)
        is_subset_incomplete = self._share_subset and counts.cases < len(self._indices)
        if is_subset_incomplete and not _is_stopped(stop):
            # The number of samples must stay rounded, although some have no label.
            labelled = self._evaluator.find_labelled(network, heartbeat)
            self._indices = self._select(labelled)
            counts = self._evaluator.evaluate(network, stop, heartbeat, self._indices)
        if counts.cases < self._min_samples:
            return self._evaluator.empty

        # A custom metric may be defined for only a few samples, which its sum would then reveal.
        suppressed = {name: 0 for name, num_samples in counts.defined.items() if num_samples < self._min_samples}
        return dataclasses.replace(counts, own={**counts.own, **suppressed}, defined={**counts.defined, **suppressed})

    def withheld(self, network: nn.Module, stop: Event | None, heartbeat: HeartbeatCallback | None) -> bytes:
        """Return the encoded statistics on the samples that ``shared`` omits; empty unless it uses a subset."""
        if not self._share_subset:
            return b""

        is_withheld = torch.ones(self._size, dtype=torch.bool)
        is_withheld[self._indices] = False
        indices = is_withheld.nonzero().flatten()
        counts = self._evaluator.evaluate(network, stop, heartbeat, indices)
        return counts.encode()


def _is_stopped(stop: Event | None) -> bool:
    return stop is not None and stop.is_set()
