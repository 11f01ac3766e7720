"""The evaluation statistics that a site without a privacy budget shares, and those that it withholds."""

import dataclasses
from threading import Event

import torch
from torch import nn

from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.aggregation.shared_persons import SharedPersons
from appliance.trainer.datasets.rearrangement import Indices, find_persons
from appliance.trainer.evaluation.evaluator import Evaluator, HeartbeatCallback
from appliance.trainer.evaluation.shared_samples import count_persons, select_shared
from appliance.trainer.task import Task


class SharedEvaluation:
    """Evaluates on the validation samples that count for other sites (``indices``), or on the remaining ones.

    Attributes:
        persons: describes the persons of these samples.
    """

    def __init__(self, evaluator: Evaluator, task: Task, min_samples: int, *, share_subset: bool) -> None:
        """
        Args:
            min_samples: with fewer samples, or fewer persons, no statistics are shared.
            share_subset: round the number of samples down (``aggregation.count_rounding``).
        """
        self._evaluator = evaluator
        self._task = task
        self._size = min(len(task.held_out), MAX_EVALUATED_SAMPLES)
        self._min_samples = min_samples
        self._share_subset = share_subset
        self._has_persons = find_persons(task.held_out) is not None
        self._select(candidates=None)

    def _select(self, candidates: Indices | None) -> None:
        selected = select_shared(self._task, self._min_samples, rounds_count=self._share_subset, candidates=candidates)
        self.indices = torch.from_numpy(selected)
        self.persons: SharedPersons = count_persons(self._task, selected)

    def shared(self, network: nn.Module, stop: Event | None, heartbeat: HeartbeatCallback | None) -> Counts:
        """Return the statistics for other sites. Raises the same errors as ``Evaluator.evaluate``."""
        counts = self._evaluator.evaluate(network, stop, heartbeat, self.indices)
        is_subset_incomplete = (self._share_subset or self._has_persons) and counts.cases < len(self.indices)
        if is_subset_incomplete and not _is_stopped(stop):
            # Samples without a label must count neither for the rounding nor as persons.
            labelled = self._evaluator.find_labelled(network, heartbeat)
            self._select(labelled.numpy())
            counts = self._evaluator.evaluate(network, stop, heartbeat, self.indices)
        if counts.cases < self._min_samples:
            return self._evaluator.empty

        # A custom metric may be defined for only a few samples, which its sum would then reveal.
        suppressed = {name: 0 for name, num_samples in counts.defined.items() if num_samples < self._min_samples}
        return dataclasses.replace(counts, own={**counts.own, **suppressed}, defined={**counts.defined, **suppressed})

    def withheld(self, network: nn.Module, stop: Event | None, heartbeat: HeartbeatCallback | None) -> bytes:
        """Return the encoded statistics on the samples that ``shared`` omits; empty unless it uses a subset."""
        if not self._share_subset and len(self.indices) in (0, self._size):
            return b""

        is_withheld = torch.ones(self._size, dtype=torch.bool)
        is_withheld[self.indices] = False
        indices = is_withheld.nonzero().flatten()
        counts = self._evaluator.evaluate(network, stop, heartbeat, indices)
        return counts.encode()


def _is_stopped(stop: Event | None) -> bool:
    return stop is not None and stop.is_set()
