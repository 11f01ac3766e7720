"""A site that has not approved a study, or has refused it, does not train, is not awaited, and can still lead."""

import pytest

from appliance.common.ids import Monotonic
from appliance.federation.rounds import actions as do
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.rounds.round_members import APPROVAL_WAIT_S
from appliance.federation.sealed import actions as sealed
from appliance.node.status.participant_waits import participant_wait
from appliance.protocol.messages import LeaderKeyAnnouncement, RoundAnnouncement, SealingParameters
from appliance.protocol.operator_requests import SetApproval, SetStudyState, StartStudy
from tests.unit.federation.rounds.cores import (
    START,
    STUDY,
    change_entry,
    commit,
    finish_training,
    follow,
    hear_from_leader,
    lead,
    new_core,
    opened_rounds,
    trained_studies,
)
from tests.unit.federation.rounds.entries import INITIAL_MODEL, model

APPROVED, REFUSED = (SetApproval(STUDY.name, STUDY.digest, approves) for approves in (True, False))


def _core(*decisions: SetApproval, auto_approve: bool = False) -> NodeCore:
    """Return node0's core as a follower of node1, with its operator's ``decisions`` committed."""
    core = new_core(study=None, stored=frozenset({INITIAL_MODEL.digest}), auto_approve=auto_approve)
    follow(core)
    others = [change_entry(StartStudy(STUDY, INITIAL_MODEL), "node1"), change_entry(APPROVED, "node2")]
    core.on_entries_committed(
        [*others, *(change_entry(decision, "node0") for decision in decisions), commit(model(0))], START
    )
    return core


def _announce_round(core: NodeCore) -> list[do.Action]:
    core.on_leader_statement(LeaderKeyAnnouncement("c", "node1", 1, bytes(32), bytes(256)), START, with_body=False)
    sealed = SealingParameters(bytes(256), deliver=True, encoding="float32")
    announcement = RoundAnnouncement(
        "c", "node1", 1, 1, 0, INITIAL_MODEL.digest, "digits", bytes(32), 0, 3, 2, 8.0, sealed
    )
    return core.on_leader_statement(announcement, START, with_body=False)


@pytest.mark.parametrize(("decisions", "has"), [([], "has not approved"), ([APPROVED, REFUSED], "has refused")])
def test_site_without_approval_is_excluded_and_shows_reason(decisions: list[SetApproval], has: str) -> None:
    core = _core(*decisions)
    actions = hear_from_leader(core) + _announce_round(core)
    assert not any(isinstance(action, do.Train | sealed.RequestToken) for action in actions)
    assert core.membership.unable_sites(core.board.rounds["digits"]) == {"node0": "approval"}
    assert participant_wait(core, START).reason.startswith(f"not taking part: this site {has} the study digits")


def test_site_starts_training_when_approval_commits() -> None:
    core = _core()
    hear_from_leader(core)
    assert trained_studies(core.on_entries_committed([change_entry(APPROVED, "node0")], START)) == ["digits"]


def test_training_stops_when_approval_is_withdrawn() -> None:
    core = _core(APPROVED)
    assert trained_studies(hear_from_leader(core)) == ["digits"]
    actions = core.on_entries_committed([change_entry(REFUSED, "node0")], START)
    assert do.InterruptTraining("digits", do.Interruption.STOP) in actions
    assert not trained_studies(core.on_training_stopped("digits", START) + hear_from_leader(core))


def test_finished_update_is_not_delivered_after_approval_is_withdrawn() -> None:
    core = _core(APPROVED)
    hear_from_leader(core)
    core.on_trained(FinishedUpdate(bytes(16), "digits", 1, INITIAL_MODEL.digest), START)
    core.on_entries_committed([change_entry(REFUSED, "node0")], START)
    assert _announce_round(core) == []


def test_round_of_deleted_study_is_not_trained_when_its_name_is_approved_again() -> None:
    core = _core(APPROVED)
    hear_from_leader(core)
    _announce_round(core)
    core.on_entries_committed([change_entry(SetStudyState(STUDY.name, "delete"))], START)
    core.on_training_stopped("digits", START)

    start = change_entry(StartStudy(STUDY, INITIAL_MODEL), "node1")
    actions = core.on_entries_committed([start, change_entry(APPROVED, "node0")], START)
    actions += core.on_model_stored(INITIAL_MODEL.digest, START)
    actions += hear_from_leader(core)
    assert not trained_studies(actions)


def test_refusal_is_restored_from_snapshot() -> None:
    core = new_core(study=None, stored=frozenset({INITIAL_MODEL.digest}))
    core.restore(_core(REFUSED).snapshot(), START)
    follow(core)
    assert not trained_studies(hear_from_leader(core))
    assert core.membership.unable_sites(core.board.rounds["digits"]) == {"node0": "approval"}


def test_site_that_refused_study_can_still_aggregate() -> None:
    """Aggregation needs no approval, because the leader reads no local data."""
    core = _core(REFUSED)
    lead(core, 2)
    core.aggregator.on_key_ready(2, bytes(32), bytes(256), START)
    assert opened_rounds(finish_training(core)) == [], "the first round waits for approvals that are on their way"
    assert opened_rounds(core.tick(START + APPROVAL_WAIT_S)) == [(1, INITIAL_MODEL.digest)]


# --- auto-approval (studies.accept = "all") ---------------------------------------------------------------------------


def _submitted_requests(core: NodeCore, now: Monotonic = START) -> list[do.SubmitRequest]:
    return [action for action in core.tick(now) if isinstance(action, do.SubmitRequest)]


def test_auto_approval_submits_request_to_leader() -> None:
    assert _submitted_requests(_core()) == []
    core = _core(auto_approve=True)
    [request] = _submitted_requests(core)
    assert request.change == APPROVED
    core.on_entries_committed([change_entry(request.change, "node0")], START)
    assert _submitted_requests(core, Monotonic(START + 100.0)) == []
    assert trained_studies(hear_from_leader(core)) == ["digits"]


def test_auto_approval_waits_for_leader() -> None:
    core = _core(auto_approve=True)
    core.on_role_changed(core.role, 2, None, START)
    assert _submitted_requests(core) == []
