"""``NodeCore``: the actions that it returns for consensus and mesh events."""

import re

import msgspec
import pytest

from appliance.cluster.raft.membership import encode_membership
from appliance.cluster.raft.messages import Entry
from appliance.cluster.raft.ready import Role
from appliance.common.errors import StateError
from appliance.common.ids import Digest, Monotonic, NodeName
from appliance.federation.rounds import actions as do
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.federation.sealed import actions as sealed
from appliance.protocol.operator_requests import SetApproval, StartStudy
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.transcript import Transcript
from tests.memberships import make_membership
from tests.unit.federation.rounds.cores import (
    START,
    at,
    change_entry,
    commit,
    finish_training,
    first_entry,
    follow,
    hear_from_leader,
    lead,
    new_core,
    statements,
    trained_studies,
)
from tests.unit.federation.rounds.entries import model


def _without_reports(actions: list[do.Action]) -> list[do.Action]:
    return [action for action in actions if not isinstance(action, do.SendWork)]


# --- leading ----------------------------------------------------------------------------------------------------------


def test_aggregator_activates_when_first_entry_of_term_commits() -> None:
    core = new_core()
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    assert not core.is_leading
    assert _without_reports(core.on_entries_committed([first_entry(1)], START)) == [do.GenerateLeaderKey(1)]
    assert core.is_leading
    assert core.on_role_changed(Role.FOLLOWER, 2, "node1", START) == []
    assert not core.is_leading


def test_aggregator_starts_only_when_leader_commits_first_entry_of_own_term() -> None:
    core = new_core()
    core.on_role_changed(Role.LEADER, 2, "node0", START)
    assert core.on_entries_committed([first_entry(1)], START) == []
    follow(core, term=3)
    assert core.on_entries_committed([first_entry(3)], START) == []
    assert not core.is_leading


def test_new_leader_opens_round_only_if_head_model_is_stored() -> None:
    for stored, is_opened in ((frozenset({model(0).digest}), True), (frozenset[Digest](), False)):
        core = new_core(stored=stored)
        core.on_role_changed(Role.LEADER, 1, "node0", START)
        core.on_entries_committed([commit(model(0)), first_entry(1)], START)
        core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
        finish_training(core)
        assert (core.aggregator.phase is AggregatorPhase.COLLECTING) is is_opened


def test_reelected_leader_restarts_aggregator_with_new_key() -> None:
    core = new_core()
    lead(core, 1)
    core.on_role_changed(Role.LEADER, 2, "node0", START)
    assert not core.is_leading
    assert _without_reports(core.on_entries_committed([first_entry(2)], START)) == [do.GenerateLeaderKey(2)]


def test_early_resignation_takes_effect_when_first_entry_commits() -> None:
    core = new_core()
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    assert core.resign(START) == []
    assert _without_reports(core.on_entries_committed([first_entry(1)], START)) == [
        do.GenerateLeaderKey(1),
        do.ReleaseLeadership(),
    ]


# --- leader statements ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("leader", "term"), [("node2", 3), ("node0", 3), ("node1", 2), ("node1", 4)])
def test_statements_of_another_leader_or_term_are_ignored(leader: NodeName, term: int) -> None:
    core = new_core(stored=frozenset({model(0).digest, model(1).digest}))
    follow(core, "node1", 3)
    for statement in statements(leader, term):
        assert core.on_leader_statement(statement, START, with_body=True) == []
    assert core.participant.phase is ParticipantPhase.NO_LEADER
    assert core.participant.round_announcement is None


def test_statements_are_ignored_while_there_is_no_leader() -> None:
    core = new_core()
    core.on_role_changed(Role.CANDIDATE, 3, None, START)
    for statement in statements("node1", 3):
        assert core.on_leader_statement(statement, START, with_body=True) == []


def test_follower_acts_on_statements_of_current_leader() -> None:
    core = new_core(term=3, stored=frozenset({model(0).digest, model(1).digest}))
    core.on_entries_committed([commit(model(0))], START)
    follow(core, "node1", 3)
    assert do.Train(1, model(0).digest, "digits", "train") in hear_from_leader(core)
    core.on_trained(FinishedUpdate(bytes(16), "digits", 1, model(0).digest), START)

    key_announcement, round_announcement, proposed = statements("node1", 3)
    assert core.on_leader_statement(key_announcement, START, with_body=False) == []
    assert core.on_leader_statement(round_announcement, START, with_body=False) == [
        sealed.RequestToken("node1", 3, 1, bytes(256))
    ]
    [ack] = core.on_leader_statement(proposed, START, with_body=False)
    assert isinstance(ack, do.SendToLeader)
    assert ack.to == "node1"


def test_leader_does_not_acknowledge_own_proposal() -> None:
    core = new_core(stored=frozenset({model(1).digest}))
    lead(core, 3)
    assert core.on_leader_statement(statements("node0", 3)[2], START, with_body=False) == []


def test_removed_node_stops_waiting_for_leader() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    follow(core, "node1", 3)
    key_announcement, round_announcement, _ = statements("node1", 3)
    core.on_leader_statement(key_announcement, START, with_body=False)
    core.on_leader_statement(round_announcement, START, with_body=False)
    core.participant.on_submitter_event(sealed.TokenReceived(bytes(256)), START)
    core.participant.on_trained(FinishedUpdate(bytes(16), "digits", 1, model(0).digest), START)
    assert core.participant.wait_reason.reason.startswith("waiting for the leader's receipt")
    core.on_members_changed(frozenset({"node1", "node2"}), START, is_member=False)
    assert core.participant.phase is ParticipantPhase.NO_LEADER
    assert core.tick(Monotonic(START + 1000.0)) == []


# --- the lineage ------------------------------------------------------------------------------------------------------


def _core_in_analysis() -> NodeCore:
    """Return the core of a follower that works on the first sum of an analysis of three sites."""
    sites = ("node0", "node1", "node2")
    analysis = Study("digits", task=TaskSettings("ours:count", kind="analysis"), privacy=Privacy("sum", sites=sites))
    digest = Transcript(analysis.digest).digest
    core = new_core(study=None, stored=frozenset({digest}))
    core.on_entries_committed([change_entry(StartStudy(analysis, InitialModel(digest)))], START)
    approval = SetApproval(analysis.name, analysis.digest, approves=True)
    core.on_entries_committed([change_entry(approval, site) for site in sites], START)
    core.on_entries_committed([commit(model(0, digest=digest, updates=0))], START)

    follow(core)
    assert trained_studies(hear_from_leader(core)) == ["digits"]
    return core


def test_participant_leaves_round_of_analysis_that_a_removal_has_ended() -> None:
    core = _core_in_analysis()
    remaining = encode_membership(make_membership(["node0", "node1"]))
    actions = core.on_entries_committed([Entry(1, 1, "members", remaining)], START)
    actions += core.tick(START)
    assert do.InterruptTraining("digits", do.Interruption.STOP) in actions


def test_restore_discards_pending_update_with_key_of_its_round() -> None:
    """The node was down, and the snapshot also covers rounds after that of its pending update."""
    source = new_core()
    source.on_entries_committed(
        [commit(model(0)), commit(model(1, key_id=b"one")), commit(model(2, key_id=b"two"))], START
    )
    for pending_round, discard in ((1, do.DiscardUpdate(bytes(16), b"one")), (2, do.DiscardUpdate(bytes(16), b"two"))):
        core = new_core()
        core.participant.on_trained(
            FinishedUpdate(bytes(16), "digits", pending_round, model(pending_round - 1).digest), START
        )
        actions = core.restore(source.snapshot(), START)
        assert [action for action in actions if isinstance(action, do.DiscardUpdate)] == [discard]


def test_second_model_for_round_is_ignored_and_logged() -> None:
    core = new_core()
    core.on_entries_committed([commit(model(0)), commit(model(1))], START)
    [message] = core.on_entries_committed([commit(model(1, "other", term=2), 2)], START)
    assert isinstance(message, do.LogMessage)
    assert re.search(r"ignoring .*digits from term 2", message.text)
    assert core.lineage.head == model(1)


@pytest.mark.parametrize("data", [b"", b"\xc1", msgspec.msgpack.encode({"version": 1, "from": "the future"})])
def test_undecodable_entry_raises_state_error(data: bytes) -> None:
    """Skipping an entry that other nodes apply would fork the lineage (invariant 2)."""
    core = new_core()
    with pytest.raises(StateError, match=r"entry 7 .* upgrade this node"):
        core.on_entries_committed([Entry(7, 1, "data", data)], START)


def test_committed_model_discards_pending_update() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    core.participant.on_trained(FinishedUpdate(bytes(16), "digits", 1, model(0).digest), START)
    actions = core.on_entries_committed([commit(model(0)), commit(model(1, key_id=b"key"))], START)
    assert do.DiscardUpdate(bytes(16), b"key") in actions


def test_undecodable_snapshot_raises_state_error() -> None:
    with pytest.raises(StateError, match=r"snapshot .* upgrade this node"):
        new_core().restore(b"\x80", START)


# --- leader rotation --------------------------------------------------------------------------------------------------


def test_leader_resigns_once_when_period_ends() -> None:
    core = new_core(period_s=40.0)
    lead(core)
    assert core.period_left_s(at(39.0)) == 1.0
    assert do.ReleaseLeadership() not in core.tick(at(39.9))
    assert do.ReleaseLeadership() in core.tick(at(40.0))
    assert do.ReleaseLeadership() not in core.tick(at(41.0))
    assert core.period_left_s(at(45.0)) == 0.0


def test_a_follower_has_no_period() -> None:
    core = new_core(period_s=40.0)
    follow(core)
    assert core.period_left_s(at(1000.0)) is None
    assert core.tick(at(1000.0)) == []


def test_resign_acts_only_on_leader_and_only_once() -> None:
    core = new_core()
    assert core.resign(START) == []
    lead(core, 1)
    assert core.resign(START) == [do.ReleaseLeadership()]
    assert core.resign(START) == []


def test_single_node_leads_another_period_after_failed_transfer() -> None:
    core = new_core(members=1, period_s=40.0, stored=frozenset({model(0).digest}))
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    core.on_entries_committed([commit(model(0)), first_entry(1)], START)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    finish_training(core)
    assert core.aggregator.phase is AggregatorPhase.COLLECTING
    assert do.ReleaseLeadership() in core.tick(at(40.0))
    assert do.GenerateLeaderKey(1) in core.on_leadership_transfer_failed(at(40.0))
    core.aggregator.on_key_ready(1, b"\x01" * 32, bytes(256), at(40.1))
    actions = core.tick(at(45.0))
    assert core.aggregator.phase is AggregatorPhase.COLLECTING
    assert do.ReleaseLeadership() not in actions
    assert core.period_left_s(at(45.0)) == 35.0
    assert do.ReleaseLeadership() in core.tick(at(80.0))


def test_transfer_failure_after_losing_leadership_is_ignored() -> None:
    core = new_core()
    lead(core)
    core.resign(START)
    core.on_role_changed(Role.FOLLOWER, 2, "node1", at(1.0))
    assert core.on_leadership_transfer_failed(at(5.0)) == []
    assert core.leader_since == at(1.0)


def test_leader_since_tracks_leader_changes() -> None:
    core = new_core()
    core.on_role_changed(Role.CANDIDATE, 1, None, at(1.0))
    core.on_role_changed(Role.CANDIDATE, 2, None, at(2.0))
    assert core.leader_since == START, "there has been no leader since the start"
    core.on_role_changed(Role.FOLLOWER, 2, "node1", at(3.0))
    assert core.leader_since == at(3.0)
    assert core.on_role_changed(Role.FOLLOWER, 2, "node1", at(4.0)) == []
    assert core.leader_since == at(3.0)
    core.on_role_changed(Role.CANDIDATE, 3, None, at(5.0))
    assert core.leader_since == at(5.0)
