"""``find_outliers`` names a site only if label skew and its weight can't explain its metrics."""

import pytest

from appliance.federation.studies.site_metrics import SiteHistory
from appliance.federation.studies.site_outliers import find_outliers
from appliance.protocol.model_metadata import Metrics, SiteReport
from appliance.protocol.settings import Aggregation, Rounds
from appliance.protocol.study import Study

GOOD, RUINED = Metrics(0.93, 0.2, 300, usual=0.15), Metrics(0.1, 2.3, 300, usual=0.15)


def reports(*metrics: Metrics | None, rows: int = 1000) -> dict[str, SiteReport]:
    """Return one round's reports. ``rows`` is the training set size of node0."""
    return {f"node{index}": SiteReport(1000 if index else rows, each) for index, each in enumerate(metrics)}


def outliers(*rounds: dict[str, SiteReport], attackers: int = 1) -> list[str]:
    study = Study(name="study", aggregation=Aggregation(attackers=attackers))
    return list(find_outliers(SiteHistory(dict(enumerate(rounds))), study))


@pytest.mark.parametrize(
    ("own", "others"),
    [
        (Metrics(0.96, 0.1, 300, usual=0.15), RUINED),
        (Metrics(0.96, 0.1, 300), RUINED),
        (Metrics(0.02, 6.0, 300, usual=0.15), GOOD),
        (Metrics(0.9, 0.6, 900, auroc=0.12, usual=0.95), Metrics(0.96, 0.1, 900, auroc=0.9, usual=0.95)),
        (Metrics(0.0, 5000.0, 300), Metrics(0.0, 0.4, 300)),
    ],
    ids=["false claim", "false claim without baseline", "swapped labels", "swapped rare label", "regression"],
)
def test_site_is_named_from_second_round(own: Metrics, others: Metrics) -> None:
    round_ = reports(own, others, others, others)
    assert (outliers(round_), outliers(round_, round_)) == ([], ["node0"])


@pytest.mark.parametrize(
    "round_",
    [
        reports(Metrics(0.98, 1.9, 300), RUINED, RUINED),
        reports(Metrics(0.98, 0.1, 300, usual=0.8), RUINED, RUINED, rows=9000),
        reports(Metrics(0.0, 4.0, 300, usual=0.9), GOOD, GOOD),
        reports(Metrics(0.0, 4.0, 8, usual=0.2), GOOD, GOOD),
        reports(RUINED, GOOD, None),
    ],
    ids=["collapsed model", "dominant site", "class not learned", "few rows", "one other site"],
)
def test_explainable_gap_is_not_reported(round_: dict[str, SiteReport]) -> None:
    assert outliers(round_, round_, round_) == []


def test_site_is_named_across_rollback_and_forgotten_later() -> None:
    bad, good = reports(GOOD, RUINED, RUINED), reports(GOOD, GOOD, GOOD)
    assert outliers(bad, good, bad) == ["node0"]
    assert outliers(bad, good, bad, good, good) == []


def test_tolerated_attackers_do_not_hide_each_other() -> None:
    round_ = reports(GOOD, GOOD, RUINED, RUINED, RUINED)
    assert outliers(round_, round_, attackers=2) == ["node0", "node1"]


@pytest.mark.parametrize(("rows", "named"), [(400, ["node0"]), (400_000, [])])
def test_site_that_dominates_the_validation_rows_but_not_the_weights_is_named(rows: int, named: list[str]) -> None:
    honest = Metrics(0.27, 2.0, 100)
    round_ = reports(Metrics(0.96, 0.1, 100_000), honest, honest, honest, rows=rows)
    assert outliers(round_, round_) == named


@pytest.mark.parametrize("rounds", [Rounds(last=0), Rounds(validation_only=("node0",))])
def test_external_site_may_have_most_validation_rows(rounds: Rounds) -> None:
    internal = Metrics(0.85, 0.3, 50)
    round_ = reports(Metrics(0.6, 0.6, 200), internal, internal, internal)
    assert find_outliers(SiteHistory({0: round_, 1: round_}), Study(name="study", rounds=rounds)) == {}


def test_one_round_suffices_if_the_study_only_evaluates() -> None:
    study = Study(name="study", rounds=Rounds(last=0))
    round_ = reports(Metrics(0.96, 0.1, 300, usual=0.15), RUINED, RUINED)
    assert list(find_outliers(SiteHistory({0: round_}), study)) == ["node0"]


def test_study_without_norm_limits_names_the_same_sites() -> None:
    one_differs = reports(GOOD, RUINED, RUINED, RUINED)
    two_differ = reports(GOOD, GOOD, RUINED, RUINED, RUINED)
    for round_ in (one_differs, two_differ):
        assert outliers(round_, round_, attackers=0) == outliers(round_, round_)
    assert outliers(one_differs, one_differs, attackers=0) == ["node0"]
