"""The replicated rules for amendments."""

import pytest
from msgspec.structs import replace

from appliance.federation.studies.ancestry import may_have_trained
from appliance.federation.studies.retained_models import retained_models
from appliance.federation.studies.snapshot import StudySnapshot
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.amendment_rules import find_change_error
from appliance.protocol.operator_requests import (
    AmendStudy,
    CommittedChange,
    SetAmendment,
    SetApproval,
    SetStudyState,
)
from appliance.protocol.settings import Aggregation, Models, Privacy, Rounds, TaskSettings, Training
from tests.unit.federation.studies.amended_run import NEW_CODE, SITES, STUDY, TASK, Run, following


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"privacy": Privacy(sites=SITES, trusted_sites=True)}, "privacy.trusted_sites"),
        ({"privacy": Privacy(sites=SITES, site_metrics="shared")}, "privacy.site_metrics"),
        ({"privacy": Privacy(sites=SITES, exchange="sealed")}, "privacy.exchange"),
        ({"privacy": Privacy()}, "privacy.sites"),
        ({"task": replace(TASK, data="other")}, "task.data"),
        ({"task": replace(TASK, options={**TASK.options, "other": 1})}, "task.options"),
        ({"rounds": replace(STUDY.rounds, quorum=3)}, "rounds.quorum"),
        ({"rounds": replace(STUDY.rounds, validation_only=("d",))}, "rounds.validation_only"),
        ({"rounds": replace(STUDY.rounds, last=0)}, "rounds.last"),
        ({"training": Training(epochs=2)}, "training.epochs"),
        ({"aggregation": Aggregation(attackers=0)}, "aggregation.attackers"),
        ({"initial": "study:other"}, "the study"),
    ],
)
def test_amendment_with_another_change_is_rejected(changes, key):
    run = Run()
    assert run.submit("a", AmendStudy(following(STUDY, **changes), run.state.initial)).startswith(key)
    assert run.state.amendment is None


@pytest.mark.parametrize(
    "study",
    [
        replace(STUDY, privacy=Privacy(sites=SITES, epsilon=3.0)),
        replace(STUDY, task=TaskSettings("statistics", "scans", kind="analysis")),
        replace(STUDY, rounds=Rounds(last=0)),
    ],
)
def test_private_study_analysis_and_evaluation_cannot_be_amended(study):
    assert find_change_error(study, following(study, description="other"))


def test_built_in_task_keeps_its_options():
    study = replace(STUDY, task=TaskSettings("tabular", "scans", options={"label": "y"}))
    assert not find_change_error(study, following(study, rounds=replace(study.rounds, last=20)))
    assert find_change_error(study, following(study, task=replace(study.task, options={"label": "y", "script": "x"})))


def test_amendment_never_replaces_a_round_whose_sum_is_committed():
    run = Run()
    run.commit_sum()
    amended = run.amend(task=NEW_CODE)
    assert run.submit("a", SetAmendment("s", amended.digest, "apply"))
    assert not run.submit("a", SetStudyState("s", "pause"))
    assert run.state.study == STUDY

    run.train(1.0)
    assert run.state.study == amended


def test_undecided_amendment_cannot_be_applied():
    run = Run()
    amended = run.amend(approving="bc", task=NEW_CODE)
    assert run.submit("a", SetAmendment("s", amended.digest, "apply"))
    run.train(1.0)
    assert run.state.study == STUDY


def test_approval_of_a_replaced_amendment_does_not_count():
    run = Run()
    first = run.amend(approving="bc", task=NEW_CODE)
    run.amend(approving="", task=NEW_CODE, description="other")
    assert run.submit("d", SetApproval("s", first.digest, True))
    assert run.state.amendment.undecided == ("b", "c", "d")


def test_refusal_and_dropped_amendment_leave_no_trace_that_a_snapshot_would_lose():
    run = Run()
    amended = run.amend(approving="", task=NEW_CODE)
    run.studies.apply_change(CommittedChange(b"w" * 16, "a", 0.0, SetAmendment("s", amended.digest, "withdraw")))
    run.studies.apply_change(CommittedChange(b"r" * 16, "d", 0.0, SetApproval("s", STUDY.digest, False)))
    restored = Studies.decode(run.studies.encode())

    for studies in (run.studies, restored):
        studies.apply_change(CommittedChange(b"n" * 16, "b", 0.0, SetApproval("s", STUDY.digest, True, note="fine")))
    assert restored.encode() == run.studies.encode()


def test_stop_drops_an_amendment_instead_of_reopening_the_study():
    run = Run()
    run.amend(task=NEW_CODE)
    run.submit("b", SetStudyState("s", "stop"))
    assert (run.state.state, run.state.study, run.state.amendment) == ("finished", STUDY, None)


def test_withdrawal_before_the_first_round_restores_a_finished_study():
    run = Run(replace(STUDY, rounds=replace(STUDY.rounds, last=2)))
    run.train(3.0, 2.0, 1.0)
    before = StudySnapshot.from_state(run.state)
    cohorts = dict(run.state.cohorts)

    amended = run.amend(task=NEW_CODE, rounds=STUDY.rounds)
    assert run.state.state == "open"
    assert not run.submit("b", SetAmendment("s", amended.digest, "withdraw"))
    after = StudySnapshot.from_state(run.state)
    assert run.state.cohorts == cohorts
    assert replace(after, thinning=before.thinning, summed=before.summed) == before
    assert not run.state.lineage.tracker.is_outdated


@pytest.mark.parametrize("rounds", [0, 1])
def test_site_that_has_left_does_not_return_with_a_withdrawal(rounds):
    run = Run()
    amended = run.amend(task=NEW_CODE)
    run.train(1.0, *[0.5] * rounds)
    run.decide(amended, "d", approves=False)
    assert not run.submit("a", SetAmendment("s", amended.digest, "withdraw"))
    assert (run.state.study, run.state.approvers(SITES)) == (STUDY, {"a", "b", "c"})


@pytest.mark.parametrize(
    ("changes", "best"),
    [({"rounds": replace(STUDY.rounds, last=20)}, 2), ({"task": NEW_CODE}, 5)],
)
def test_best_model_is_chosen_only_among_metrics_of_the_same_code(changes, best):
    run = Run()
    run.train(9.0, 1.0)
    run.amend(**changes)
    run.train(2.0, 50.0, 40.0)
    assert run.state.lineage.best[0].version == best


def test_site_that_has_left_keeps_its_refusal_and_its_terms_when_it_is_removed_and_added():
    run = Run()
    run.submit("d", SetApproval("s", STUDY.digest, False, allows_repeat=True))
    for sites in (SITES[:3], SITES):
        run.amend(approving="bc", privacy=Privacy(sites=sites))
        run.train(1.0)
        assert run.state.study.privacy.sites == sites
        assert (run.state.approvals["d"], run.state.terms_of("d").allows_repeat) == (False, True)


def test_extension_cannot_be_withdrawn_once_it_has_trained():
    run = Run(replace(STUDY, rounds=replace(STUDY.rounds, last=1)))
    run.train(3.0, 2.0)
    amended = run.amend(rounds=STUDY.rounds)
    assert run.state.has_final_evaluation(run.state.lineage.head.digest)
    run.train(None)
    assert "model export 2" in run.submit("a", SetAmendment("s", amended.digest, "withdraw"))
    run.submit("a", SetStudyState("s", "stop"))
    assert "model export 2" in run.submit("a", SetAmendment("s", amended.digest, "withdraw"))


def test_models_from_before_an_amendment_outlast_the_retention_policy_and_its_withdrawal():
    run = Run()
    run.train(9.0, 1.0, 2.0)
    amended = run.amend(rounds=replace(STUDY.rounds, last=20))
    run.train(3.0)
    earlier = {run.state.lineage.head.digest, run.state.lineage.best[0].digest}
    run.train(0.5, 0.4, 0.3)
    assert not run.submit("a", SetAmendment("s", amended.digest, "withdraw"))
    assert len(earlier) == 2
    assert earlier <= retained_models(run.studies, Models(keep=2, hourly=0, daily=0))


def test_study_that_stopped_early_gets_its_patience_again():
    run = Run(replace(STUDY, rounds=replace(STUDY.rounds, patience=2)))
    run.train(9.0, 1.0, 2.0, 3.0, 4.0)
    assert run.state.state == "finished"

    run.amend(rounds=replace(run.state.study.rounds, last=20))
    run.train(4.0)
    assert run.state.next_round_kind == "train"
    run.train(5.0, 6.0)
    assert (run.state.state, run.state.trained_rounds) == ("finished", 6)


def test_ancestry_has_a_removed_site_and_not_yet_an_added_one():
    run = Run()
    run.train(1.0)
    run.amend(approving="bce", privacy=Privacy(sites=("a", "b", "c", "e")))
    run.train(1.0)
    assert [may_have_trained(run.state, site) for site in "de"] == [True, False]
    run.train(1.0)
    assert may_have_trained(run.state, "e")
