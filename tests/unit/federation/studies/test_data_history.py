"""Model selection, patience and rollbacks never compare metrics across a change of a site's validation set."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.federation.studies.data_history import (
    MAX_FREQUENT_RESTARTS,
    MAX_REPORTS_PER_ROUND,
    RETAINED_SITE_CHANGES,
    DataHistory,
)
from appliance.federation.studies.retained_models import retained_models
from appliance.protocol.data_reports import DataState
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import ReportData
from appliance.protocol.settings import Models, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from tests.unit.federation.rounds.entries import Log
from tests.unit.federation.studies.data_history_helpers import ChangingStudy
from tests.unit.federation.studies.state_helpers import SITES


@pytest.mark.parametrize(("validation", "best"), [(True, 4), (False, 2)])
def test_selection_restarts_only_if_validation_set_changed(validation, best):
    log = ChangingStudy()
    assert log.would_roll_back()
    assert log.report(validation=validation)
    assert not log.would_roll_back()

    log.evaluate(0.7, 0.8, 0.75)
    assert log.best == best
    assert log.would_roll_back() == validation


@pytest.mark.parametrize(("changed_sites", "best"), [(1, 2), (2, 2), (3, 3), (4, 3)])
def test_unchanged_sites_keep_voting_while_there_are_enough(changed_sites, best):
    log = ChangingStudy("shared")
    for site in SITES[:changed_sites]:
        assert log.report(site)

    assert log.state.progress.sites.reference.keys() == set(SITES[changed_sites:])
    log.evaluate(0.7)
    assert log.best == best

    log.evaluate(0.95)
    assert log.best == 4
    assert log.state.progress.sites.reference.keys() == set(SITES)


def test_change_in_final_evaluation_keeps_best_model():
    log = ChangingStudy(last=2)
    assert log.report()
    assert log.commit_sum()
    log.commit_model(version=3, is_tally=True, updates=4, roster=bytes(32), judged=Metrics(0.99, 0.01, 4000))
    assert log.best == 2


def test_operator_rollback_does_not_revive_outdated_metrics():
    log = ChangingStudy()
    assert log.report()
    log.roll_back(2)
    log.evaluate(0.6, 0.7)
    assert log.best == 5


@pytest.mark.parametrize(("interval", "ends"), [(1, True), (2, True), (3, False)])
def test_study_ends_if_changes_keep_patience_from_expiring(interval, ends):
    log = ChangingStudy()
    log.state.study = replace(log.state.study, rounds=Rounds(patience=2))
    log.state.digest = log.state.study.digest
    for _ in range(MAX_FREQUENT_RESTARTS - 1):
        assert log.report()
        log.evaluate(*[0.5, 0.6, 0.7][:interval])
    assert log.plan.kind == "train"

    assert log.report()
    log.evaluate(0.5)
    assert (log.plan.kind == "judge") == ends
    assert len(log.state.progress.data.sites["node1"].rounds) == RETAINED_SITE_CHANGES


@pytest.mark.parametrize(
    "fields",
    [{"site": "stranger"}, {"study": "other"}, {"digest": "sha256:" + "0" * 64}, {"round": 1}, {"state": DataState()}],
)
def test_report_with_wrong_field_is_rejected(fields):
    assert not ChangingStudy().report(**fields)


def test_report_is_rejected_with_epsilon_and_after_committed_sum():
    assert not ChangingStudy(epsilon=1.0).report()

    log = ChangingStudy()
    assert log.commit_sum()
    assert not log.report()


@pytest.mark.parametrize(
    ("state", "is_recorded"),
    [
        (DataState(packages={"peft": "2"}), True),
        (DataState(packages={"peft": "2"}, changes=1), False),
        (DataState(packages={"unlisted": "2"}), False),
    ],
)
def test_private_study_records_only_the_versions_of_its_packages(state, is_recorded):
    log = Log()
    log.studies.protocol = 7
    task = TaskSettings(requirements={"peft": "1"})
    log.start("s", *SITES[1:], task=task, privacy=Privacy("sealed", epsilon=1.0), rounds=Rounds(last=5))
    log.train("s", None)

    report = ReportData("s", log.studies.by_name["s"].digest, log.studies.next_round, state)
    assert (not log.submit("node1", report)) == is_recorded


def test_uncommitted_report_leaves_committed_state_unchanged():
    log = ChangingStudy("shared")
    before = log.studies.encode()
    assert log.report(studies=log.studies.copy())
    assert log.studies.encode() == before


@pytest.mark.parametrize("site_metrics", [UNSET, "shared"])
def test_model_of_old_data_does_not_stay_best_once_no_site_validates(site_metrics):
    log = ChangingStudy(site_metrics)
    log.train_round()
    assert log.best == 2

    for site in SITES:
        assert log.report(site)
    log.train_round()
    assert log.state.lineage.best is None

    log.evaluate(0.6, 0.7, 0.65)
    assert log.best == 6


def test_frequent_changes_do_not_end_study_that_has_last_round():
    log = ChangingStudy()
    log.state.study = replace(log.state.study, rounds=Rounds(last=100, patience=2))
    log.state.digest = log.state.study.digest
    for _ in range(MAX_FREQUENT_RESTARTS):
        assert log.report()
        log.evaluate(0.9)
    assert log.plan.kind == "train"


@pytest.mark.parametrize("accuracies", [(0.5,) * 4, ()])
def test_former_best_model_outlasts_further_reports_thinning_and_snapshot(accuracies):
    log = ChangingStudy()
    log.evaluate(0.91, 0.95)
    digest = log.state.lineage.tracker.best.digest
    for _ in range(12):
        assert log.report()
        log.train_round(*accuracies)

    log.state.retention_limit = 2
    log.state.thin()
    restored = log.studies.decode(log.studies.encode())
    retained = retained_models(restored, Models(keep=2, hourly=0, daily=0))
    assert digest in retained
    assert len(retained) <= 5


def beside_another_study(protocol):
    log = ChangingStudy()
    log.start("other", *SITES[1:])
    log.studies.protocol = protocol
    return log


@pytest.mark.parametrize(("protocol", "is_accepted"), [(7, False), (8, True)])
def test_report_outlasts_the_round_of_another_study(protocol, is_accepted):
    log = beside_another_study(protocol)
    began_in = log.plan.round
    log.train("other", None)

    assert not log.report(round=began_in - 1)
    assert not log.report(round=log.plan.round + 1)
    assert log.report(round=began_in) == is_accepted


@pytest.mark.parametrize(
    ("protocol", "study", "is_accepted"), [(7, "other", False), (8, "other", True), (8, "s", False)]
)
def test_report_waits_only_for_the_sum_of_its_own_study(protocol, study, is_accepted):
    log = beside_another_study(protocol)
    assert log.commit_sum()
    log.studies.masked_sum = replace(log.studies.masked_sum, study=study)
    assert log.report() == is_accepted


def test_rounds_of_another_study_allow_no_further_reports():
    log = beside_another_study(8)
    for _ in range(MAX_REPORTS_PER_ROUND):
        assert log.report()
        log.train("other", None)
    assert not log.report()


def test_reports_of_one_site_are_limited_and_reopen_round_at_most_twice():
    log = ChangingStudy()
    reopenings = 0
    for index in range(MAX_REPORTS_PER_ROUND):
        plan = log.plan
        assert log.report(validation=bool(index % 2))
        reopenings += log.plan != plan
    assert reopenings == 2
    assert not log.report()
    assert log.report("node2")

    log.evaluate(0.9)
    assert log.report()


def test_finished_study_takes_no_report():
    log = ChangingStudy()
    log.state.state = "finished"
    assert not log.report()


SMALL_CLASS = DataState(rows_per_person=16)
ENOUGH_PERSONS = DataState(rows_per_person=64, has_enough_persons=True)


def test_small_class_counts_only_for_its_site_and_until_the_data_changes():
    history = DataHistory().with_report("a", SMALL_CLASS, base=1, round_=1, study_round=1)
    history = history.with_report("b", ENOUGH_PERSONS, base=1, round_=1, study_round=1)
    assert history.rows_per_person_of_small_class(["a", "b"], version=2) == 16
    assert history.rows_per_person_of_small_class(["b", "c"], version=2) == 0

    history = history.with_report("a", replace(ENOUGH_PERSONS, changes=1), base=3, round_=3, study_round=3)
    assert history.rows_per_person_of_small_class(["a"], version=2) >= 16
    assert history.rows_per_person_of_small_class(["a"], version=3) == 0


def test_site_takes_back_a_small_class_only_with_a_change_of_its_data():
    assert not ENOUGH_PERSONS.to_share(Study("s"), recorded=SMALL_CLASS).has_enough_persons
    assert replace(ENOUGH_PERSONS, changes=1).to_share(Study("s"), recorded=SMALL_CLASS).has_enough_persons
