"""Which model is the best one: only what can be compared is, and the cluster goes back only where that helps."""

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
    """Return a model of a task whose most common answer is right in 20 % of 1,000 rows."""
    about: dict[str, Any] = {"usual": 0.2, "samples": 1000, **more}
    absent = about.pop("absent", frozenset())
    metrics = Metrics(accuracy=accuracy, loss=loss, **about)
    return EvaluatedModel(version, compute_digest(b"%d" % version), metrics, absent, 5)


def race(*models: EvaluatedModel, watch: MetricSpec = ACCURACY) -> BestModelTracker:
    """Judge models one after another; nobody has trained version 0."""
    found = BestModelTracker(watch)
    for each in models:
        found.record(each, is_trained=each.version > 0)
    return found


def version(found: BestModelTracker) -> int | None:
    return None if found.best is None else found.best.version


def test_the_best_one_is_the_best_by_the_measure_that_is_watched() -> None:
    models = judged(1, 0.7, 0.9, auroc=0.8), judged(2, 0.9, 0.8, auroc=0.7), judged(3, 0.8, 0.1, auroc=0.75)
    assert version(race(*models)) == 2
    assert version(race(*models, watch=AUROC)) == 1
    assert version(race(*models, watch=LOSS)) == 3


def test_a_task_may_have_a_metric_of_which_less_is_better() -> None:
    models = [judged(each, 0.0, own={"euros": euros}) for each, euros in enumerate([900.0, 300.0, 200.0, 250.0])]
    assert version(race(*models, watch=MetricSpec("euros", "lower"))) == 2
    assert version(race(*models, watch=MetricSpec("euros", "higher"))) == 1


def test_a_fresh_network_is_no_achievement() -> None:
    assert version(race(judged(0, 0.99))) is None
    assert version(race(judged(0, 0.99), judged(1, 0.5))) == 1


def test_who_always_gives_the_most_common_answer_has_learned_nothing() -> None:
    """Tumours are rare: the fewer a model finds, the more answers are right. The loss knows better."""
    rare = {"usual": 0.9, "samples": 400}
    models = judged(1, 0.9, 0.7, **rare), judged(2, 0.91, 0.6, **rare), judged(3, 0.85, 0.3, **rare)
    found = race(*models)
    assert (version(found), found.metric) == (3, LOSS)
    # One that clearly beats it shows that the accuracy tells something.
    found.record(judged(4, 0.97, 0.4, **rare), is_trained=True)
    assert (version(found), found.metric) == (4, ACCURACY)


def test_a_task_without_right_answers_is_compared_by_its_loss() -> None:
    models = [judged(each, accuracy, loss, usual=None) for each, accuracy, loss in [(1, 0.0, 3.0), (2, 0.0, 2.0)]]
    assert (version(race(*models)), race(*models).since_best) == (2, 0)
    constant = [judged(each, 0.4, loss, usual=None) for each, loss in [(1, 3.0), (2, 2.0), (3, 2.5)]]
    assert (version(race(*constant)), race(*constant).since_best) == (2, 1)


def test_it_counts_for_how_long_nothing_was_better() -> None:
    assert [race(*(judged(each + 1, a) for each, a in enumerate(line))).since_best for line in ([0.5], [0.5, 0.6])] == [
        0,
        0,
    ]
    assert race(judged(1, 0.5), judged(2, 0.6), judged(3, 0.6), judged(4, 0.4)).since_best == 2


def test_figures_of_other_rows_are_not_compared() -> None:
    """A site is missing for a night, and with it the hard cases."""
    night: dict[str, Any] = {"samples": 600, "absent": frozenset({"node4"})}
    found = race(judged(1, 0.7), judged(2, 0.8), judged(3, 0.95, **night), judged(4, 0.75))
    assert (version(found), found.since_best) == (2, 1)
    # As many rows, but others.
    found = race(judged(1, 0.7, absent=frozenset({"node1"})), judged(2, 0.8, absent=frozenset({"node2"})))
    assert version(found) == 1


def test_when_a_site_has_left_for_good_the_rows_that_are_left_decide() -> None:
    found = race(
        judged(1, 0.7), judged(2, 0.99), *(judged(each, 0.8, samples=600) for each in range(3, 3 + RECENT_EVALUATIONS))
    )
    assert version(found) == 3


def test_a_few_rows_more_change_nothing() -> None:
    more = round(1000 / (1 - MAX_VALIDATION_SET_DIFFERENCE)) - 1
    assert version(race(judged(1, 0.9), judged(2, 0.8, samples=more))) == 1


# --- when the cluster goes back ---------------------------------------------------------------------------------------


def test_it_goes_back_from_a_model_that_is_much_worse() -> None:
    found = race(judged(0, 0.2, 2.3), judged(1, 0.9, 0.3), judged(2, 0.93, 0.2))
    assert found.rollback_reason(judged(3, 0.7, 1.0), MOST_DROP) == (
        "accuracy went from 0.93 (version 2) to 0.7 (version 3), by more than aggregation.most_drop = 0.1"
    )
    assert not found.rollback_reason(judged(3, 0.85, 1.0), MOST_DROP)
    assert not found.rollback_reason(judged(3, 0.7, 1.0), 1.0), "never"


@pytest.mark.parametrize(
    ("head", "why"),
    [
        (judged(3, 0.7, 0.1), "its loss still falls"),
        (judged(3, 0.7, 1.0, samples=500), "it was judged on other rows"),
        (judged(3, 0.7, 1.0, absent=frozenset({"node1", "node2"})), "it was judged on other sites' rows"),
        (judged(2, 0.5, 1.0), "it is that one"),
    ],
)
def test_it_does_not_go_back(head: EvaluatedModel, why: str) -> None:
    found = race(judged(0, 0.2, 2.3), judged(1, 0.9, 0.3), judged(2, 0.93, 0.2))
    assert not found.rollback_reason(head, MOST_DROP), why


def test_it_does_not_go_back_by_chance() -> None:
    few = {"samples": 20}
    found = race(judged(1, 0.9, 0.3, **few))
    assert not found.rollback_reason(judged(2, 0.7, 0.4, **few), MOST_DROP)
    assert found.rollback_reason(judged(2, 0.5, 0.9, **few), MOST_DROP)


def test_it_goes_back_once_to_each_model() -> None:
    found = race(judged(1, 0.9, 0.3))
    assert found.rollback_reason(judged(2, 0.5, 1.0), MOST_DROP)
    found.on_automatic_rollback(judged(1, 0.9).digest)
    assert not found.rollback_reason(judged(4, 0.5, 1.0), MOST_DROP)
    found.record(judged(5, 0.92, 0.3), is_trained=True)
    assert found.rollback_reason(judged(6, 0.5, 1.0), MOST_DROP), "there is a better one since"


def test_by_a_loss_it_goes_back_only_where_all_is_lost() -> None:
    """A loss has no scale on which a tenth means something."""
    found = race(judged(0, 0.0, 2.0, usual=None), judged(1, 0.0, 0.5, usual=None), judged(2, 0.0, 0.2, usual=None))
    assert not found.rollback_reason(judged(3, 0.0, 1.5, usual=None), MOST_DROP)
    why = found.rollback_reason(judged(3, 0.0, math.e, usual=None), MOST_DROP)
    assert why.endswith("to 2.718 (version 3), which is no better than at the study's beginning")


def test_what_an_operator_did_is_not_undone() -> None:
    """Whoever goes back to version 1 has seen something that the figures of version 2 don't show."""
    found = race(judged(1, 0.8, 0.3), judged(2, 0.95, 0.1), judged(3, 0.96, 0.1))
    found.on_operator_rollback(judged(1, 0.8).digest)
    assert version(found) == 1
    again = EvaluatedModel(4, judged(1, 0.8).digest, judged(1, 0.8, 0.3).metrics)
    assert not found.rollback_reason(again, MOST_DROP)
    found.record(again, is_trained=True)
    found.record(judged(5, 0.85, 0.2), is_trained=True)
    assert version(found) == 5
