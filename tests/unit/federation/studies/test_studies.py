"""The replicated state of all studies, which depends only on the committed entries."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.studies.retained_models import retained_models
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel, RoundKind
from appliance.protocol.operator_requests import CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import Delivery, Models, Privacy, Rounds, Training
from tests.unit.federation.rounds.entries import INITIAL_MODEL, STUDY, Log, observable_state

START = CommittedChange(bytes(16), "node0", 5.0, StartStudy(STUDY, INITIAL_MODEL))


@pytest.fixture
def log() -> Log:
    """A log in which study ``a`` is started."""
    log = Log()
    log.start("a")
    return log


# --- starting, approving, pausing and stopping ------------------------------------------------------------------------


def test_starting_study_approves_it_for_starting_node() -> None:
    studies = Studies()
    assert not studies.has_history
    assert studies.apply_change(START)
    study_state = studies.by_name["digits"]
    assert (study_state.started_by, study_state.started_at, study_state.state, study_state.approvals) == (
        "node0",
        5.0,
        "open",
        {"node0": True},
    )
    assert studies.has_history


def test_second_study_with_same_name_is_rejected(log: Log) -> None:
    other = replace(STUDY, name="a", description="another one")
    rejection = log.submit("node2", StartStudy(other, INITIAL_MODEL))
    assert rejection.startswith("there is a study a already, started at node0")
    assert log.studies.by_name["a"].study.description == ""


def test_site_can_change_its_approval(log: Log) -> None:
    digest = log.studies.by_name["a"].digest
    for approves in (True, False, True):
        assert log.submit("node1", SetApproval("a", digest, approves)) == ""
        assert log.studies.by_name["a"].approvals == {"node0": True, "node1": approves}


def test_approval_of_one_site_too_many_for_eight_bits_is_rejected() -> None:
    log = Log()
    log.studies.protocol = 3
    log.start("a", privacy=Privacy("sum"), delivery=Delivery(compression="int8"))
    digest = log.studies.by_name["a"].digest
    assert not any(log.submit(f"node{number}", SetApproval("a", digest, approves=True)) for number in range(32))
    assert "delivery.compression" in log.submit("node32", SetApproval("a", digest, approves=True))
    assert not log.submit("node1", SetApproval("a", digest, approves=False))
    assert not log.submit("node32", SetApproval("a", digest, approves=True))


def test_approval_with_stale_study_digest_is_rejected(log: Log) -> None:
    """The reviewed study was deleted, and a different one was started under the same name."""
    reviewed = log.studies.by_name["a"].digest
    log.set_state("a", "delete")
    log.start("a", training=Training(epochs=50))
    assert "is another one than its operator saw" in log.submit("node1", SetApproval("a", reviewed, approves=True))
    assert log.studies.by_name["a"].approvals == {"node0": True}


def test_pause_resume_stop_and_delete_transitions(log: Log) -> None:
    transitions = [
        ("resume", "the study a is open already", "open", ""),
        ("pause", "", "paused", "an operator at node1 paused it"),
        ("pause", "the study a is paused already", "paused", "an operator at node1 paused it"),
        ("resume", "", "open", ""),
        ("stop", "", "finished", "an operator at node1 stopped it"),
        ("resume", "the study a is finished already", "finished", "an operator at node1 stopped it"),
        ("pause", "the study a is finished already", "finished", "an operator at node1 stopped it"),
    ]
    for to, rejection, state, reason in transitions:
        assert log.set_state("a", to) == rejection
        study_state = log.studies.by_name["a"]
        assert (study_state.state, study_state.state_reason) == (state, reason)
    assert log.set_state("a", "delete") == ""
    assert log.studies.by_name == {}


def test_request_for_unknown_study_is_rejected(log: Log) -> None:
    for change in (
        SetApproval("b", INITIAL_MODEL.digest, approves=True),
        SetStudyState("b", "pause"),
        SetStudyState("b", "delete"),
    ):
        assert log.submit("node1", change) == "there is no study b; see p2pfl-node study list"


def test_request_committed_twice_is_applied_once() -> None:
    """The leader crashed after the commit, the node retried with the next leader, and the study was deleted between."""
    studies = Studies()
    assert studies.apply_change(START)
    assert studies.apply_change(CommittedChange(b"1" * 16, "node1", 6.0, SetStudyState("digits", "delete")))
    assert not studies.apply_change(START)
    assert studies.by_name == {}
    assert studies.requests.results[START.request] == "", "it succeeded"


# --- models -----------------------------------------------------------------------------------------------------------


def test_rounds_are_numbered_globally_and_versions_per_study(log: Log) -> None:
    log.start("b")
    for name in ("a", "b", "a", "a", "b"):
        log.train(name, None)
    lineages = [study_state.lineage.models for study_state in log.studies.by_name.values()]
    numbering = [[(model.version, model.round) for model in models] for models in lineages]
    assert numbering == [[(0, 0), (1, 2), (2, 3)], [(0, 1), (1, 4)]]
    assert (log.studies.latest, log.studies.next_round) == ("b", 5)


def test_model_that_does_not_extend_study_is_ignored(log: Log) -> None:
    log.train("a", None, None)
    valid = log.next_proposal("a")
    before = log.studies.encode()
    wrong = {
        "past round": replace(valid, round=1),
        "skipped round": replace(valid, round=3),
        "wrong version": replace(valid, version=3),
        "wrong base": replace(valid, base=compute_digest(b"another")),
        "unknown study": replace(valid, study="b"),
        "evaluation of another model": replace(valid, is_tally=True),
    }
    assert [reason for reason, model in wrong.items() if log.studies.apply_model(model)] == []
    assert log.studies.encode() == before
    assert log.studies.apply_model(valid)


@pytest.mark.parametrize("rounds", [0, 2], ids=["first", "later"])
def test_model_of_deleted_study_is_ignored_even_if_name_is_reused(log: Log, rounds: int) -> None:
    log.train("a", *[None] * rounds)
    late = log.next_proposal("a")
    log.set_state("a", "delete")
    assert not log.studies.apply_model(late)
    assert log.submit("node0", StartStudy(replace(STUDY, name="a"), INITIAL_MODEL)) == ""
    assert not log.studies.apply_model(late)


# --- the end of a study -----------------------------------------------------------------------------------------------


def _kind(log: Log) -> RoundKind:
    return log.studies.build_plan(log.studies.by_name["a"]).kind


def test_study_finishes_with_evaluation_round_after_last_training_round() -> None:
    log = Log()
    log.start("a", rounds=Rounds(last=2))
    log.train("a", None, 0.5)
    assert _kind(log) == "train"
    log.train("a", 0.6)
    assert _kind(log) == "judge"
    log.train("a", 0.9)
    study_state = log.studies.by_name["a"]
    assert (study_state.state, study_state.state_reason) == ("finished", "it has trained 2 rounds")
    assert [model.version for model in study_state.lineage.models] == [0, 1, 2], "an evaluation round adds no model"
    assert study_state.lineage.best is not None
    assert (study_state.lineage.best[0].version, study_state.lineage.best[1].accuracy) == (2, 0.9)
    assert list(log.studies.queue()) == []


@pytest.mark.parametrize(
    ("accuracy", "changes", "reason"),
    [
        (0.8, {"updates": 3}, "it has judged its model"),
        (0.8, {"updates": 2}, "it has judged its model at 2 of 3 sites"),
        (
            0.8,
            {"updates": 1, "absent": {"node2": "approval", "node1": "down"}},
            "it has judged its model at 1 of 3 sites, not at node1 (down), node2 (it has refused the study)",
        ),
        (None, {"updates": 3}, "no site has enough test rows to judge its model"),
        (None, {}, "nobody could read what the sites had found; start another study that judges the model"),
    ],
)
def test_evaluation_only_study_reports_outcome_and_adds_no_model(
    accuracy: float | None, changes: dict[str, object], reason: str
) -> None:
    log = Log()
    log.start("a", initial="study:b", rounds=Rounds(last=0, patience=1))
    study_state = log.studies.by_name["a"]
    log.submit("node2", SetApproval("a", study_state.digest, approves=False))
    log.train("a", None)
    plan = log.studies.build_plan(study_state)
    assert plan.kind == "judge"
    assert plan.refused == {"node2"}
    evaluation = replace(log.next_proposal("a", accuracy), members=3, **changes)
    assert log.studies.apply_model(evaluation)
    assert (study_state.state, study_state.state_reason) == ("finished", reason)
    assert (study_state.lineage.last_entry, len(study_state.lineage.models)) == (evaluation, 1)


def test_evaluation_only_study_skips_statistics_round() -> None:
    log = Log()
    privacy = Privacy(exchange="sum", trusted_sites=True)
    log.start("a", initial="study:b", rounds=Rounds(last=0), privacy=privacy, delivery=Delivery())
    log.train("a", None)
    assert _kind(log) == "judge"


def test_early_stopping_after_patience_rounds_without_improvement() -> None:
    log = Log()
    log.start("a", rounds=Rounds(patience=2))
    log.train("a", None, 0.5, 0.8, 0.7)
    assert _kind(log) == "train", "version 1 is the best, and only version 2 is known to be no better"
    log.train("a", 0.75)
    assert _kind(log) == "judge"
    log.train("a", 0.95)
    study_state = log.studies.by_name["a"]
    assert study_state.state_reason == "accuracy has not improved for 2 rounds", (
        "also if the last model turns out to be the best"
    )


def test_rollbacks_to_best_model_do_not_reset_patience() -> None:
    log = Log()
    log.start("a", rounds=Rounds(patience=3))
    log.train("a", None, 0.5)
    for _ in range(2):
        assert _kind(log) == "train"
        log.train("a", 0.8)
        best = log.studies.by_name["a"].lineage.models[1]
        assert log.studies.apply_model(replace(log.next_proposal("a", 0.1), digest=best.digest, rolled_back_to=1))
    assert _kind(log) == "judge"


def test_tabular_study_runs_statistics_round_before_training_rounds() -> None:
    log = Log()
    log.start("a", columns=3, rounds=Rounds(last=2))
    kinds = []
    while log.studies.by_name["a"].state == "open":
        kinds.append(_kind(log))
        log.train("a", None)
    assert kinds == ["train", "describe", "train", "train", "judge"], "the first round only commits the initial model"
    assert log.studies.by_name["a"].state_reason == "it has trained 2 rounds"


def test_rollback_to_model_without_statistics_repeats_statistics_round() -> None:
    log = Log()
    log.start("a", columns=3)
    log.train("a", None, None, None)
    assert _kind(log) == "train"
    first = log.studies.by_name["a"].lineage.models[0]
    assert log.studies.apply_model(replace(log.next_proposal("a"), digest=first.digest, rolled_back_to=0))
    assert _kind(log) == "describe"


# --- per-node queries and snapshots -----------------------------------------------------------------------------------


def test_exclusion_reason_explains_why_node_does_not_participate(log: Log) -> None:
    studies, digest = log.studies, log.studies.by_name["a"].digest
    assert studies.exclusion_reason("a", "node0") == ""
    assert studies.exclusion_reason("a", "node1").startswith("this site has not approved the study a")
    log.submit("node1", SetApproval("a", digest, approves=False))
    assert studies.exclusion_reason("a", "node1") == "this site has refused the study a"
    log.set_state("a", "pause")
    assert studies.exclusion_reason("a", "node0") == "the study a is paused"
    log.set_state("a", "delete")
    assert studies.exclusion_reason("a", "node0") == "the study a was deleted"


def test_study_models_are_retained_until_study_is_deleted(log: Log) -> None:
    log.start("b")
    policy = Models(keep=2, hourly=0, daily=0)
    committed: list[GlobalModel] = []
    for _ in range(3):
        log.train("a", None)
        committed += log.studies.by_name["a"].lineage.models[-1:]
    assert retained_models(log.studies, policy) == {committed[1].digest, committed[2].digest, compute_digest(b"b")}, (
        "b has only its initial model"
    )
    log.set_state("a", "delete")
    assert retained_models(log.studies, policy) == {compute_digest(b"b")}


def test_snapshot_round_trips_all_study_state(log: Log) -> None:
    log.start("b", "node1", rounds=Rounds(last=1, watch="auroc"))
    log.train("b", None, 0.7, 0.9)
    log.train("a", None)
    log.set_state("a", "pause")
    restored = Studies.decode(log.studies.encode())
    assert observable_state(restored) == observable_state(log.studies)
