"""The sites' vote: no f sites can choose a bad model or force a rollback, and a majority can."""

import random
import sys

import pytest
from msgspec.structs import replace

from appliance.federation.studies.site_metrics import RETAINED_REPORTS, SiteHistory, Vote
from appliance.protocol.model_metadata import MAX_SAMPLES, CountedRounds, Metrics, Norms, SiteReport
from appliance.protocol.settings import Aggregation, Privacy, Rounds, Training
from appliance.protocol.study import Study

STUDY = Study("s")
LIMITED = Study("s", aggregation=Aggregation(norm_limit=True), privacy=Privacy("sum", site_metrics="shared"))
BEST, BETTER, WORSE = Metrics(0.8, 0.5, 1000), Metrics(0.85, 0.4, 1000), Metrics(0.2, 2.0, 1000)


def reports(*metrics: Metrics | None) -> dict[str, SiteReport]:
    return {f"node{number}": SiteReport(100, each) for number, each in enumerate(metrics)}


def history(*metrics: Metrics | None) -> SiteHistory:
    return SiteHistory().with_best(reports(*metrics))


@pytest.mark.parametrize(
    ("metrics", "vote"),
    [
        ((BETTER, BETTER, BETTER, WORSE), Vote(True, False, 4, 1)),
        ((BETTER, BETTER, WORSE, WORSE), Vote(False, False, 4, 2)),
        ((BETTER, WORSE, WORSE, WORSE), Vote(False, True, 4, 3)),
        ((BEST, BEST, BEST, BEST), Vote(False, False, 4, 0)),
        ((BETTER, BETTER, None, None), Vote(True, False, 2, 0)),
        ((WORSE, replace(WORSE, samples=1200), None, None), Vote(False, True, 2, 2)),
        ((BETTER, None, None, None), None),
    ],
)
def test_verdict_needs_a_majority_of_the_sites_that_can_compare_and_more_than_f(metrics, vote) -> None:
    assert history(*[BEST] * 4).vote(reports(*metrics), LIMITED, 4) == vote


def test_loss_breaks_ties_if_some_site_improves() -> None:
    tied, sites = replace(BEST, loss=0.4), history(*[BEST] * 4)
    assert sites.vote(reports(BETTER, tied, tied, BEST), STUDY, 4).is_better
    assert not sites.vote(reports(tied, tied, tied, tied), STUDY, 4).is_better


def test_loss_decides_while_the_monitored_metric_is_constant() -> None:
    tied, sites = replace(BEST, loss=0.4), history(*[BEST] * 4)
    assert sites.vote(reports(*[tied] * 4), STUDY, 4, is_constant=True).is_better
    assert not sites.vote(reports(tied, BEST, BEST, BEST), STUDY, 4, is_constant=True).is_better


@pytest.mark.parametrize("current", [Metrics(0.8, 0.1, 1000), Metrics(0.8, 1e15, 1000, own={"dice": 1.0})])
def test_model_with_a_nan_loses_to_one_without(current: Metrics) -> None:
    study = Study("s", rounds=Rounds(watch="dice", better="higher"))
    valid = replace(BEST, own={"dice": 0.9})
    assert not history(*[valid] * 3).vote(reports(*[current] * 3), study, 3).is_better
    assert history(*[current] * 3).vote(reports(*[valid] * 3), study, 3).is_better


def test_monitored_metric_decides_if_the_loss_is_always_nan() -> None:
    assert history(*[replace(BEST, loss=1e15)] * 3).vote(reports(*[replace(BETTER, loss=1e15)] * 3), STUDY, 3).is_better


def test_site_without_the_monitored_metric_votes_by_the_loss() -> None:
    study = Study("s", rounds=Rounds(watch="auroc"))
    assert history(*[BEST] * 3).vote(reports(*[Metrics(0.1, 0.4, 1000)] * 3), study, 3).is_better


@pytest.mark.parametrize("watch", ["accuracy", "loss", "auroc"])
@pytest.mark.parametrize("settings", [STUDY, LIMITED], ids=["default", "limited"])
def test_f_sites_can_neither_choose_a_bad_model_nor_force_a_rollback(watch: str, settings: Study) -> None:
    rng, study = random.Random(0), replace(settings, rounds=Rounds(watch=watch))

    def lie() -> Metrics:
        loss = rng.choice([-sys.float_info.max, 0.0, sys.float_info.max])
        samples = rng.choice([0, MAX_SAMPLES, *[1000] * 8])
        return Metrics(rng.choice([0.001, 1.0]), loss, samples, auroc=rng.choice([None, 0.0, 1.0]))

    for _ in range(1000):
        members = rng.randint(4, 13)
        faulty = (members - 1) // 3
        # The leader may leave honest sites out, and their validation sets may be missing or have changed.
        honest = rng.randint(0, members - faulty)
        slightly_worse = [Metrics(0.8 - rng.random() / 20, 0.5 + rng.random(), 1000), BEST]
        current = [rng.choice([*slightly_worse, replace(BEST, samples=10), None]) for _ in range(honest)]
        untrained = reports(*(lie() for _ in range(faulty)), *[WORSE] * honest)
        sites = history(*(lie() for _ in range(faulty)), *[BEST] * honest)
        sites = sites.with_untrained(untrained)
        vote = sites.vote(reports(*(lie() for _ in range(faulty)), *current), study, members)
        if any(current):
            assert not vote.is_much_worse
            assert not (study.has_norm_limit and vote.is_better)
            ruined = [WORSE if metrics else None for metrics in current]
            assert not sites.vote(reports(*(lie() for _ in range(faulty)), *ruined), study, members).is_better


UNSERVED, SERVED = Metrics(0.0, 8.0, 1000, usual=0.5), Metrics(0.7, 0.9, 1000, usual=0.5)
SLIGHTLY_WORSE = Metrics(0.78, 0.6, 1000)


@pytest.mark.parametrize("watch", ["accuracy", "loss"])
def test_model_that_learns_a_differing_site_becomes_the_best_unless_the_study_has_a_norm_limit(watch):
    sites = history(BEST, BEST, BEST, UNSERVED).with_untrained(reports(*[replace(BEST, loss=0.51)] * 3, UNSERVED))
    current = reports(*[SLIGHTLY_WORSE] * 3, SERVED)

    vote = sites.vote(current, replace(STUDY, rounds=Rounds(watch=watch)), 4)
    limited_vote = sites.vote(current, replace(LIMITED, rounds=Rounds(watch=watch)), 4)

    assert (vote.is_better, vote.is_much_worse) == (True, False)
    assert (limited_vote.is_better, limited_vote.is_much_worse) == (False, watch == "loss")


def test_model_that_only_one_site_prefers_is_neither_rolled_back_nor_the_best():
    vote = history(BEST, BEST, BEST, UNSERVED).vote(reports(WORSE, WORSE, WORSE, SERVED), STUDY, 4)
    assert vote == Vote(False, False, 4, 3)


def test_model_that_is_worse_everywhere_is_rolled_back():
    assert history(*[BEST] * 4).vote(reports(*[WORSE] * 4), STUDY, 4).is_much_worse


def test_small_pooled_gain_does_not_overrule_the_majority():
    current = reports(*[replace(BEST, loss=0.51)] * 3, replace(BETTER, loss=0.4))
    assert not history(*[BEST] * 4).vote(current, STUDY, 4).is_better


@pytest.mark.parametrize(
    "aurocs", [(None, None, None, None), (0.8, 0.81, 0.2, 0.19), (0.8, 0.72, 0.2, 0.28), (0.52, 0.59, 0.45, 0.46)]
)
def test_site_with_swapped_labels_does_not_select_a_model_by_lowering_the_pooled_loss(aurocs):
    honest_best, honest, swapped_best, swapped = aurocs
    sites = history(*[Metrics(0.95, 0.2, 800, auroc=honest_best)] * 3, Metrics(0.05, 3.0, 800, auroc=swapped_best))
    current = reports(*[Metrics(0.95, 0.28, 800, auroc=honest)] * 3, Metrics(0.05, 1.6, 800, auroc=swapped))
    assert not sites.vote(current, replace(STUDY, rounds=Rounds(watch="loss")), 4).is_better


@pytest.mark.parametrize(
    ("loss", "differing_loss", "is_better"),
    [(1.05, 20.0, True), (1.5, 20.0, False), (2.5, 5.0, True), (4.0, 5.0, False)],
)
def test_without_a_proportion_the_majority_tolerates_a_much_higher_loss_only_for_a_learned_site(
    loss, differing_loss, is_better
):
    sites = history(*[Metrics(0.0, 1.0, 800)] * 3, Metrics(0.0, 50.0, 800))
    current = reports(*[Metrics(0.0, loss, 800)] * 3, Metrics(0.0, differing_loss, 800))
    assert sites.vote(current, replace(STUDY, rounds=Rounds(watch="loss")), 4).is_better == is_better


def test_tolerated_losses_do_not_add_up():
    sites = history(*[Metrics(0.72, 0.6, 1000)] * 3, UNSERVED)
    current = reports(*[Metrics(0.64, 0.7, 1000)] * 3, SERVED)
    assert sites.vote(current, STUDY, 4).is_better
    assert not sites.with_reports(1, reports(BEST, BEST, BEST, UNSERVED), best=2).vote(current, STUDY, 4).is_better


def test_limited_rounds_stay_on_record_when_their_reports_are_dropped():
    round_ = {f"node{number}": SiteReport(100, norms=Norms(1 if number else 64)) for number in range(40)}
    sites = SiteHistory()
    for version in range(12):
        sites = sites.with_reports(version, round_, best=2).with_limits_of(sites, LIMITED)
    assert len(sites.reports) == 6
    assert sites.limited_rounds(LIMITED) == {"node0": CountedRounds(count=12, first=1, last=12)}


def test_f_sites_cannot_switch_off_the_vote_by_omitting_metrics() -> None:
    sites = history(*[BEST] * 7)
    assert sites.vote(reports(WORSE, WORSE, None, None), STUDY, 7) == Vote(False, True, 2, 2)
    assert sites.vote(reports(BETTER, BETTER, None, None), STUDY, 7).is_better


def test_site_that_missed_the_best_model_cannot_help_to_choose_a_worse_one() -> None:
    sites = history(*[WORSE] * 4).with_best(reports(BEST, BEST, BEST))
    poisoned = Metrics(0.35, 1.5, 1000)
    assert not sites.vote(reports(BETTER, poisoned, None, poisoned), STUDY, 4).is_better


@pytest.mark.parametrize(("current", "is_better"), [(BETTER, True), (Metrics(0.35, 1.5, 1000), False)])
def test_new_sites_compare_with_a_typical_result_once_the_others_are_gone(current: Metrics, is_better: bool) -> None:
    sites = history(WORSE, BEST, BEST)
    vote = sites.vote(reports(BETTER, None, None, current, current), STUDY, 5)
    assert vote == Vote(is_better, False, 3, 0)


def test_another_evaluation_of_the_best_model_adds_to_the_references() -> None:
    sites = history(BEST, BEST).with_best(reports(None, BETTER, BETTER), is_new=False)
    assert sites.reference == {"node0": BEST, "node1": BETTER, "node2": BETTER}


def test_reports_of_recent_rounds_and_of_the_best_model_are_retained() -> None:
    sites = SiteHistory()
    for version in range(30):
        sites = sites.with_reports(version, reports(*[BEST] * (RETAINED_REPORTS // 5)), best=2)
    assert [*sites.reports] == [2, *range(25, 30)]


@pytest.mark.parametrize(("with_auroc", "names"), [(0, {"loss"}), (1, {"auroc", "loss"}), (3, {"auroc"})])
def test_voting_metrics_are_those_that_the_sites_can_compare(with_auroc: int, names: set[str]) -> None:
    metrics = [replace(BEST, auroc=0.9 if site < with_auroc else None) for site in range(3)]
    sites = history(*metrics).with_reports(2, reports(*metrics), 2)
    assert {metric.name for metric in sites.voting_metrics(Rounds(watch="auroc").monitored_metric, 2)} == names


@pytest.mark.parametrize(("best_loss", "is_rolled_back"), [(0.68, False), (0.5, True)])
def test_study_with_a_warm_up_is_rolled_back_only_after_a_clear_gain(best_loss, is_rolled_back) -> None:
    study = Study("s", training=Training(warmup_rounds=4), rounds=Rounds(watch="loss"))
    sites = history(*[replace(BEST, loss=best_loss)] * 3)
    sites = sites.with_untrained(reports(*[replace(BEST, loss=0.69)] * 3))
    vote = sites.vote(reports(*[replace(BEST, loss=0.7)] * 3), study, 3)
    assert vote.is_much_worse == is_rolled_back
