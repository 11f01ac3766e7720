"""The confusion matrix of a binary classifier, as far as its metrics determine it."""

import math
from typing import NamedTuple

from msgspec import UNSET

from appliance.protocol.model_metadata import Metrics


class Confusion(NamedTuple):
    """The counts of a binary classifier. An event is a row of the second class."""

    events: int
    non_events: int
    true_positives: int
    true_negatives: int

    @property
    def predicted_events(self) -> int:
        false_positives = self.non_events - self.true_negatives
        return self.true_positives + false_positives

    @property
    def f1(self) -> float:
        """The F1 score, which needs an event or a predicted event."""
        return 2 * self.true_positives / (self.events + self.predicted_events)

    @property
    def is_possible(self) -> bool:
        return 0 <= self.true_positives <= self.events and 0 <= self.true_negatives <= self.non_events


def find_confusion(metrics: Metrics) -> Confusion | None:
    """Return the counts behind a binary task's metrics; None if they are not shared, or contradict each other."""
    if metrics.by_class is UNSET:
        return _solve_site_report(metrics)
    if len(metrics.by_class.samples) != 2 or sum(metrics.by_class.samples) != metrics.samples:
        return None

    non_events, events = metrics.by_class.samples
    true_negatives, true_positives = metrics.by_class.correct
    return Confusion(events=events, non_events=non_events, true_positives=true_positives, true_negatives=true_negatives)


def _solve_site_report(metrics: Metrics) -> Confusion | None:
    """Return the only counts that give a site's reported rates. A site with a small class withholds these rates."""
    if metrics.sensitivity is UNSET or metrics.specificity is UNSET:
        return None
    if metrics.usual is None or metrics.f1 is None:
        return None

    # The report has the size of the larger class, but does not say which class that is.
    majority = round(metrics.usual * metrics.samples)
    solutions = []
    for events in {majority, metrics.samples - majority}:
        non_events = metrics.samples - events
        if not events or not non_events:
            return None

        candidate = Confusion(
            events=events,
            non_events=non_events,
            true_positives=round(metrics.sensitivity * events),
            true_negatives=round(metrics.specificity * non_events),
        )
        accuracy = (candidate.true_positives + candidate.true_negatives) / metrics.samples
        if math.isclose(accuracy, metrics.accuracy) and math.isclose(candidate.f1, metrics.f1):
            solutions.append(candidate)
    return solutions[0] if len(solutions) == 1 else None
