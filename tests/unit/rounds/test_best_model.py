"""Best-model tracking across comparable evaluations, and the conditions for an automatic rollback."""

import math
from typing import Any

import pytest

from appliance.common.ids import compute_digest
from appliance.common.metrics import ACCURACY, LOSS, MetricSpec
from appliance.common.model_metadata import Metrics
from appliance.rounds.best_model import (
    MAX_VALIDATION_SET_DIFFERENCE,
    RECENT_EVALUATIONS,
    BestModelTracker,
    EvaluatedModel,
)

MOST_DROP = 0.1
AUROC = MetricSpec("auroc", "higher")


def judged(version: int, accuracy: float, loss: float = 0.5, **more: Any) -> EvaluatedModel:
    """Return an evaluated model; by default there are 1,000 samples, and the majority-class baseline is 20 %."""
    about: dict[str, Any] = {"usual": 0.2, "samples": 1000, **more}
    absent = about.pop("absent", frozenset())
    metrics = Metrics(accuracy=accuracy, loss=loss, **about)
    return EvaluatedModel(version, compute_digest(b"%d" % version), metrics, absent, 5)


def race(*models: EvaluatedModel, watch: MetricSpec = ACCURACY) -> BestModelTracker:
    """Record the evaluations in order; version 0 is untrained."""
    found = BestModelTracker(watch)
    for each in models:
        found.record(each, is_trained=each.version > 0)
    return found


def version(found: BestModelTracker) -> int | None:
    return None if found.best is None else found.best.version


def test_best_model_is_chosen_by_monitored_metric() -> None:
    models = judged(1, 0.7, 0.9, auroc=0.8), judged(2, 0.9, 0.8, auroc=0.7), judged(3, 0.8, 0.1, auroc=0.75)
    assert version(race(*models)) == 2
    assert version(race(*models, watch=AUROC)) == 1
    assert version(race(*models, watch=LOSS)) == 3


def test_custom_metric_can_be_minimized_or_maximized() -> None:
    models = [judged(each, 0.0, own={"euros": euros}) for each, euros in enumerate([900.0, 300.0, 200.0, 250.0])]
    assert version(race(*models, watch=MetricSpec("euros", "lower"))) == 2
    assert version(race(*models, watch=MetricSpec("euros", "higher"))) == 1


def test_untrained_model_is_never_best() -> None:
    assert version(race(judged(0, 0.99))) is None
    assert version(race(judged(0, 0.99), judged(1, 0.5))) == 1


def test_tracker_uses_loss_until_accuracy_beats_majority_baseline() -> None:
    """With a rare class, such as tumours, a model that finds fewer scores higher accuracy. The loss is not misled."""
    rare = {"usual": 0.9, "samples": 400}
    models = judged(1, 0.9, 0.7, **rare), judged(2, 0.91, 0.6, **rare), judged(3, 0.85, 0.3, **rare)
    found = race(*models)
    assert (version(found), found.metric) == (3, LOSS)
    # A model that clearly beats the baseline shows that accuracy is informative.
    found.record(judged(4, 0.97, 0.4, **rare), is_trained=True)
    assert (version(found), found.metric) == (4, ACCURACY)


def test_task_without_accuracy_is_compared_by_loss() -> None:
    models = [judged(each, accuracy, loss, usual=None) for each, accuracy, loss in [(1, 0.0, 3.0), (2, 0.0, 2.0)]]
    assert (version(race(*models)), race(*models).since_best) == (2, 0)
    constant = [judged(each, 0.4, loss, usual=None) for each, loss in [(1, 3.0), (2, 2.0), (3, 2.5)]]
    assert (version(race(*constant)), race(*constant).since_best) == (2, 1)


def test_tracker_counts_evaluations_since_best() -> None:
    assert [race(*(judged(each + 1, a) for each, a in enumerate(line))).since_best for line in ([0.5], [0.5, 0.6])] == [
        0,
        0,
    ]
    assert race(judged(1, 0.5), judged(2, 0.6), judged(3, 0.6), judged(4, 0.4)).since_best == 2


def test_evaluations_on_different_validation_sets_are_not_compared() -> None:
    """A site with hard samples is absent for a night."""
    night: dict[str, Any] = {"samples": 600, "absent": frozenset({"node4"})}
    found = race(judged(1, 0.7), judged(2, 0.8), judged(3, 0.95, **night), judged(4, 0.75))
    assert (version(found), found.since_best) == (2, 1)
    # The same number of samples, but from different sites.
    found = race(judged(1, 0.7, absent=frozenset({"node1"})), judged(2, 0.8, absent=frozenset({"node2"})))
    assert version(found) == 1


def test_remaining_validation_set_decides_after_site_leaves_permanently() -> None:
    found = race(
        judged(1, 0.7), judged(2, 0.99), *(judged(each, 0.8, samples=600) for each in range(3, 3 + RECENT_EVALUATIONS))
    )
    assert version(found) == 3


def test_slightly_larger_validation_set_is_still_comparable() -> None:
    more = round(1000 / (1 - MAX_VALIDATION_SET_DIFFERENCE)) - 1
    assert version(race(judged(1, 0.9), judged(2, 0.8, samples=more))) == 1


# --- automatic rollback -----------------------------------------------------------------------------------------------


def test_large_accuracy_drop_triggers_rollback() -> None:
    found = race(judged(0, 0.2, 2.3), judged(1, 0.9, 0.3), judged(2, 0.93, 0.2))
    assert found.rollback_reason(judged(3, 0.7, 1.0), MOST_DROP) == (
        "accuracy went from 0.93 (version 2) to 0.7 (version 3), by more than aggregation.most_drop = 0.1"
    )
    assert not found.rollback_reason(judged(3, 0.85, 1.0), MOST_DROP)
    assert not found.rollback_reason(judged(3, 0.7, 1.0), 1.0), "a limit of 1 disables rollback"


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (judged(3, 0.7, 0.1), "its loss is still falling"),
        (judged(3, 0.7, 1.0, samples=500), "it was evaluated on other samples"),
        (judged(3, 0.7, 1.0, absent=frozenset({"node1", "node2"})), "it was evaluated at other sites"),
        (judged(2, 0.5, 1.0), "it is the best model itself"),
    ],
)
def test_no_rollback_if_loss_falls_or_evaluation_is_not_comparable(head: EvaluatedModel, reason: str) -> None:
    found = race(judged(0, 0.2, 2.3), judged(1, 0.9, 0.3), judged(2, 0.93, 0.2))
    assert not found.rollback_reason(head, MOST_DROP), reason


def test_drop_within_sampling_noise_does_not_trigger_rollback() -> None:
    few = {"samples": 20}
    found = race(judged(1, 0.9, 0.3, **few))
    assert not found.rollback_reason(judged(2, 0.7, 0.4, **few), MOST_DROP)
    assert found.rollback_reason(judged(2, 0.5, 0.9, **few), MOST_DROP)


def test_automatic_rollback_targets_each_model_only_once() -> None:
    found = race(judged(1, 0.9, 0.3))
    assert found.rollback_reason(judged(2, 0.5, 1.0), MOST_DROP)
    found.on_automatic_rollback(judged(1, 0.9).digest)
    assert not found.rollback_reason(judged(4, 0.5, 1.0), MOST_DROP)
    found.record(judged(5, 0.92, 0.3), is_trained=True)
    assert found.rollback_reason(judged(6, 0.5, 1.0), MOST_DROP), "there is a new best model"


def test_loss_triggers_rollback_only_if_no_better_than_initial_model() -> None:
    """A loss has no fixed scale, so an absolute threshold would be meaningless."""
    found = race(judged(0, 0.0, 2.0, usual=None), judged(1, 0.0, 0.5, usual=None), judged(2, 0.0, 0.2, usual=None))
    assert not found.rollback_reason(judged(3, 0.0, 1.5, usual=None), MOST_DROP)
    reason = found.rollback_reason(judged(3, 0.0, math.e, usual=None), MOST_DROP)
    assert reason.endswith("to 2.718 (version 3), which is no better than at the study's beginning")


def test_operator_rollback_is_not_undone_automatically() -> None:
    """An operator who rolls back to version 1 knows something that the metrics of version 2 don't show."""
    found = race(judged(1, 0.8, 0.3), judged(2, 0.95, 0.1), judged(3, 0.96, 0.1))
    found.on_operator_rollback(judged(1, 0.8).digest)
    assert version(found) == 1
    again = EvaluatedModel(4, judged(1, 0.8).digest, judged(1, 0.8, 0.3).metrics)
    assert not found.rollback_reason(again, MOST_DROP)
    found.record(again, is_trained=True)
    found.record(judged(5, 0.85, 0.2), is_trained=True)
    assert version(found) == 5
