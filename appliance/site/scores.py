"""A classifier's scores on a site's validation set, and the evaluation statistics that its node gets of them."""

import math
from dataclasses import dataclass

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import subset_indices
from appliance.aggregation.counts import IGNORE_INDEX, Counts
from appliance.aggregation.shared_persons import SharedPersons, count_class_persons
from appliance.protocol.model_metadata import ClassCount
from appliance.protocol.settings import Privacy


class ScoreReport(Struct, frozen=True, forbid_unknown_fields=True):
    """The part of ``PUT /v1/work/NUMBER/metrics`` that describes a classifier.

    Attributes:
        counts: the encoded statistics that the site shares, without custom metrics.
        kept: those of the other validation samples, which stay at the site.
    """

    classes: ClassCount
    counts: bytes
    kept: bytes
    multi_label: bool = False
    persons: SharedPersons = SharedPersons()


@dataclass(frozen=True, slots=True, eq=False)
class Scores:
    """One row for each validation sample.

    Attributes:
        logits: [samples, classes].
        targets: the classes, [samples]; or 0 and 1 for each label, [samples, classes]. ``IGNORE_INDEX`` is missing.
        persons: a number for each person, [samples].
    """

    logits: NDArray[np.float64]
    targets: NDArray[np.int64]
    persons: NDArray[np.int64]

    @property
    def classes(self) -> int:
        return int(self.logits.shape[1])

    @property
    def is_multi_label(self) -> bool:
        return self.targets.ndim == 2

    def counts(self) -> Counts:
        """Return the statistics of all labelled samples. Their loss is the cross-entropy."""
        return self._count(self._find_labelled())

    def report(self, privacy: Privacy) -> ScoreReport:
        """Divide the samples as a task's trainer does, into those that the study may see and the others."""
        labelled = self._find_labelled()
        shared = labelled
        if privacy.hides_row_counts:
            shared = labelled[subset_indices(len(labelled))]
        if len(np.unique(self.persons[shared])) < privacy.validation_minimum:
            shared = shared[:0]

        return ScoreReport(
            classes=self.classes,
            counts=self._count(shared).encode(),
            kept=self._count(np.setdiff1d(labelled, shared)).encode(),
            multi_label=self.is_multi_label,
            persons=self._count_persons(shared),
        )

    @property
    def _labels(self) -> NDArray[np.int64]:
        """The targets, with one column unless there are several labels."""
        return self.targets if self.is_multi_label else self.targets[:, None]

    def _find_labelled(self) -> NDArray[np.int64]:
        """Return the indices of the samples that have a label."""
        # A loader may shuffle. If the shared samples' classes varied with it, many rounds would reveal the row count.
        order = np.lexsort([self.persons, *self._labels.T])
        is_labelled = (self._labels[order] != IGNORE_INDEX).any(axis=1)
        labelled: NDArray[np.int64] = order[is_labelled]
        return labelled

    def _count(self, rows: NDArray[np.int64]) -> Counts:
        if not len(rows):
            return Counts.none(self.classes, multi_label=self.is_multi_label)

        targets = self.targets[rows]
        logits = np.nan_to_num(self.logits[rows])
        if self.is_multi_label:
            is_known = targets != IGNORE_INDEX
            is_wrong = is_known & ((logits > 0) != targets)
            right = int((~is_wrong.any(axis=1)).sum())
            losses = (np.logaddexp(0, logits) - logits * targets)[is_known]
        else:
            right = int((logits.argmax(axis=1) == targets).sum())
            losses = np.logaddexp.reduce(logits, axis=1) - logits[np.arange(len(rows)), targets]

        has_diverged = np.isnan(self.logits).any()
        loss = math.nan if has_diverged else float(losses.mean())
        if self.is_multi_label:
            return Counts.of_labels(logits, targets, right, loss)
        return Counts.of_classes(logits, targets, right, loss)

    def _count_persons(self, rows: NDArray[np.int64]) -> SharedPersons:
        is_binary = self.classes == 2 and not self.is_multi_label
        persons = self.persons[rows]
        by_label = [count_class_persons(persons, column, is_binary=is_binary) for column in self._labels[rows].T]
        return max(by_label, key=lambda counted: counted.has_small_class)
