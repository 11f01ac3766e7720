"""Best-model tracking across comparable evaluations, and the conditions for an automatic rollback."""

import math
from typing import Any

import pytest

from appliance.common.ids import compute_digest
from appliance.federation.studies.best_model import (
    MAX_VALIDATION_SET_DIFFERENCE,
    RECENT_EVALUATIONS,
    BestModelTracker,
    EvaluatedModel,
)
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.model_metadata import Metrics

MAX_DROP = 0.1
AUROC = MetricSpec("auroc", "higher")


def evaluated(version: int, accuracy: float, loss: float = 0.5, **extra: Any) -> EvaluatedModel:
    """Return an evaluated model; by default there are 1,000 samples, and the majority-class baseline is 20 %."""
    fields: dict[str, Any] = {"usual": 0.2, "samples": 1000, **extra}
    absent = fields.pop("absent", frozenset())
    metrics = Metrics(accuracy=accuracy, loss=loss, **fields)
    return EvaluatedModel(version, compute_digest(b"%d" % version), metrics, absent, 5)


def track(*models: EvaluatedModel, watch: MetricSpec = ACCURACY) -> BestModelTracker:
    """Record the evaluations in order; version 0 is untrained."""
    tracker = BestModelTracker(watch)
    for each in models:
        tracker.record(each, is_trained=each.version > 0)
    return tracker


def best_version(tracker: BestModelTracker) -> int | None:
    return None if tracker.best is None else tracker.best.version


def test_best_model_is_chosen_by_monitored_metric() -> None:
    models = evaluated(1, 0.7, 0.9, auroc=0.8), evaluated(2, 0.9, 0.8, auroc=0.7), evaluated(3, 0.8, 0.1, auroc=0.75)
    assert best_version(track(*models)) == 2
    assert best_version(track(*models, watch=AUROC)) == 1
    assert best_version(track(*models, watch=LOSS)) == 3


def test_custom_metric_can_be_minimized_or_maximized() -> None:
    models = [evaluated(each, 0.0, own={"euros": euros}) for each, euros in enumerate([900.0, 300.0, 200.0, 250.0])]
    assert best_version(track(*models, watch=MetricSpec("euros", "lower"))) == 2
    assert best_version(track(*models, watch=MetricSpec("euros", "higher"))) == 1


def test_untrained_model_is_never_best() -> None:
    assert best_version(track(evaluated(0, 0.99))) is None
    assert best_version(track(evaluated(0, 0.99), evaluated(1, 0.5))) == 1


def test_tracker_uses_loss_until_accuracy_beats_majority_baseline() -> None:
    """With a rare class, such as tumours, a model that finds fewer scores higher accuracy. The loss is not misled."""
    rare = {"usual": 0.9, "samples": 400}
    models = evaluated(1, 0.9, 0.7, **rare), evaluated(2, 0.91, 0.6, **rare), evaluated(3, 0.85, 0.3, **rare)
    tracker = track(*models)
    assert (best_version(tracker), tracker.metric) == (3, LOSS)
    # A model that clearly beats the baseline shows that accuracy is informative.
    tracker.record(evaluated(4, 0.97, 0.4, **rare), is_trained=True)
    assert (best_version(tracker), tracker.metric) == (4, ACCURACY)


def test_task_without_accuracy_is_compared_by_loss() -> None:
    models = [evaluated(each, accuracy, loss, usual=None) for each, accuracy, loss in [(1, 0.0, 3.0), (2, 0.0, 2.0)]]
    assert (best_version(track(*models)), track(*models).since_best) == (2, 0)
    constant = [evaluated(each, 0.4, loss, usual=None) for each, loss in [(1, 3.0), (2, 2.0), (3, 2.5)]]
    assert (best_version(track(*constant)), track(*constant).since_best) == (2, 1)


def test_tracker_counts_evaluations_since_best() -> None:
    assert [
        track(*(evaluated(each + 1, a) for each, a in enumerate(accuracies))).since_best
        for accuracies in ([0.5], [0.5, 0.6])
    ] == [
        0,
        0,
    ]
    assert track(evaluated(1, 0.5), evaluated(2, 0.6), evaluated(3, 0.6), evaluated(4, 0.4)).since_best == 2


def test_evaluations_on_different_validation_sets_are_not_compared() -> None:
    """A site with hard samples is absent for a night."""
    night: dict[str, Any] = {"samples": 600, "absent": frozenset({"node4"})}
    tracker = track(evaluated(1, 0.7), evaluated(2, 0.8), evaluated(3, 0.95, **night), evaluated(4, 0.75))
    assert (best_version(tracker), tracker.since_best) == (2, 1)
    # The same number of samples, but from different sites.
    tracker = track(evaluated(1, 0.7, absent=frozenset({"node1"})), evaluated(2, 0.8, absent=frozenset({"node2"})))
    assert best_version(tracker) == 1


def test_remaining_validation_set_decides_after_site_leaves_permanently() -> None:
    tracker = track(
        evaluated(1, 0.7),
        evaluated(2, 0.99),
        *(evaluated(each, 0.8, samples=600) for each in range(3, 3 + RECENT_EVALUATIONS)),
    )
    assert best_version(tracker) == 3


def test_slightly_larger_validation_set_is_still_comparable() -> None:
    extra = round(1000 / (1 - MAX_VALIDATION_SET_DIFFERENCE)) - 1
    assert best_version(track(evaluated(1, 0.9), evaluated(2, 0.8, samples=extra))) == 1


# --- automatic rollback -----------------------------------------------------------------------------------------------


def test_large_accuracy_drop_triggers_rollback() -> None:
    tracker = track(evaluated(0, 0.2, 2.3), evaluated(1, 0.9, 0.3), evaluated(2, 0.93, 0.2))
    assert tracker.rollback_reason(evaluated(3, 0.7, 1.0), MAX_DROP) == (
        "accuracy went from 0.93 (version 2) to 0.7 (version 3), by more than aggregation.most_drop = 0.1"
    )
    assert not tracker.rollback_reason(evaluated(3, 0.85, 1.0), MAX_DROP)
    assert not tracker.rollback_reason(evaluated(3, 0.7, 1.0), 1.0), "a limit of 1 disables rollback"


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (evaluated(3, 0.7, 0.1), "its loss is still falling"),
        (evaluated(3, 0.7, 1.0, samples=500), "it was evaluated on other samples"),
        (evaluated(3, 0.7, 1.0, absent=frozenset({"node1", "node2"})), "it was evaluated at other sites"),
        (evaluated(2, 0.5, 1.0), "it is the best model itself"),
    ],
)
def test_no_rollback_if_loss_falls_or_evaluation_is_not_comparable(head: EvaluatedModel, reason: str) -> None:
    tracker = track(evaluated(0, 0.2, 2.3), evaluated(1, 0.9, 0.3), evaluated(2, 0.93, 0.2))
    assert not tracker.rollback_reason(head, MAX_DROP), reason


def test_drop_within_sampling_noise_does_not_trigger_rollback() -> None:
    few = {"samples": 20}
    tracker = track(evaluated(1, 0.9, 0.3, **few))
    assert not tracker.rollback_reason(evaluated(2, 0.7, 0.4, **few), MAX_DROP)
    assert tracker.rollback_reason(evaluated(2, 0.5, 0.9, **few), MAX_DROP)


def test_automatic_rollback_targets_each_model_only_once() -> None:
    tracker = track(evaluated(1, 0.9, 0.3))
    assert tracker.rollback_reason(evaluated(2, 0.5, 1.0), MAX_DROP)
    tracker.on_automatic_rollback(evaluated(1, 0.9).digest)
    assert not tracker.rollback_reason(evaluated(4, 0.5, 1.0), MAX_DROP)
    tracker.record(evaluated(5, 0.92, 0.3), is_trained=True)
    assert tracker.rollback_reason(evaluated(6, 0.5, 1.0), MAX_DROP), "there is a new best model"


def test_loss_triggers_rollback_only_if_no_better_than_initial_model() -> None:
    """A loss has no fixed scale, so an absolute threshold would be meaningless."""
    tracker = track(
        evaluated(0, 0.0, 2.0, usual=None), evaluated(1, 0.0, 0.5, usual=None), evaluated(2, 0.0, 0.2, usual=None)
    )
    assert not tracker.rollback_reason(evaluated(3, 0.0, 1.5, usual=None), MAX_DROP)
    reason = tracker.rollback_reason(evaluated(3, 0.0, math.e, usual=None), MAX_DROP)
    assert reason.endswith("to 2.718 (version 3), which is no better than at the study's beginning")


def test_operator_rollback_is_not_undone_automatically() -> None:
    """An operator who rolls back to version 1 knows something that the metrics of version 2 don't show."""
    tracker = track(evaluated(1, 0.8, 0.3), evaluated(2, 0.95, 0.1), evaluated(3, 0.96, 0.1))
    tracker.on_operator_rollback(evaluated(1, 0.8).digest)
    assert best_version(tracker) == 1
    again = EvaluatedModel(4, evaluated(1, 0.8).digest, evaluated(1, 0.8, 0.3).metrics)
    assert not tracker.rollback_reason(again, MAX_DROP)
    tracker.record(again, is_trained=True)
    tracker.record(evaluated(5, 0.85, 0.2), is_trained=True)
    assert best_version(tracker) == 5
