"""A node's decisions on what consensus and the mesh bring."""

import msgspec
import pytest

from appliance.common.errors import StateError
from appliance.common.ids import Digest, Monotonic, NodeName
from appliance.exchange.sealed import actions as sealed
from appliance.protocol.messages import Participation
from appliance.raft.messages import Entry
from appliance.raft.ready import Role
from appliance.rounds import actions as do
from appliance.rounds.aggregator_state import AggregatorPhase
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.participant_state import ParticipantPhase
from tests.unit.node.cores import START, at, commit, first_entry, follow, lead, new_core, statements
from tests.unit.rounds.entries import model

# --- leading ----------------------------------------------------------------------------------------------------------


def test_the_aggregator_is_active_from_its_first_committed_entry_on() -> None:
    core = new_core()
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    assert not core.is_leading
    assert core.on_entries_committed([first_entry(1)], START) == [do.GenerateLeaderKey(1)]
    assert core.is_leading
    assert core.on_role_changed(Role.FOLLOWER, 2, "node1", START) == []
    assert not core.is_leading


def test_the_first_entry_of_another_term_makes_no_aggregator() -> None:
    core = new_core()
    core.on_role_changed(Role.LEADER, 2, "node0", START)
    assert core.on_entries_committed([first_entry(1)], START) == []
    follow(core, term=3)
    assert core.on_entries_committed([first_entry(3)], START) == []
    assert not core.is_leading


def test_a_leader_knows_the_head_and_whether_its_bytes_are_here() -> None:
    for stored, phase in (
        (frozenset({model(0).digest}), AggregatorPhase.COLLECTING),
        (frozenset[Digest](), AggregatorPhase.PREPARING),
    ):
        core = new_core(stored=stored)
        core.on_role_changed(Role.LEADER, 1, "node0", START)
        core.on_entries_committed([commit(model(0)), first_entry(1)], START)
        core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
        assert core.aggregator.phase is phase


def test_a_leader_of_the_next_term_in_a_row_begins_anew() -> None:
    core = new_core()
    lead(core, 1)
    core.on_role_changed(Role.LEADER, 2, "node0", START)
    assert not core.is_leading
    assert core.on_entries_committed([first_entry(2)], START) == [do.GenerateLeaderKey(2)]


def test_who_is_asked_to_resign_before_it_can_act_does_so_then() -> None:
    core = new_core()
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    assert core.resign(START) == []
    assert core.on_entries_committed([first_entry(1)], START) == [do.GenerateLeaderKey(1), do.ReleaseLeadership()]


# --- what a leader says -----------------------------------------------------------------------------------------------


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


def test_the_leader_is_followed() -> None:
    core = new_core(term=3, stored=frozenset({model(0).digest, model(1).digest}))
    core.on_entries_committed([commit(model(0))], START)
    follow(core, "node1", 3)
    announcement, opening, proposed = statements("node1", 3)
    assert core.on_leader_statement(announcement, START, with_body=False) == []
    assert core.on_leader_statement(opening, START, with_body=False) == [
        do.Train(1, model(0).digest, "digits", "train"),
        do.SendToLeader("node1", Participation(3, 1)),
        sealed.RequestToken("node1", 3, 1, bytes(256)),
    ]
    [answer] = core.on_leader_statement(proposed, START, with_body=False)
    assert isinstance(answer, do.SendToLeader)
    assert answer.to == "node1"


def test_a_leader_does_not_answer_itself() -> None:
    core = new_core(stored=frozenset({model(1).digest}))
    lead(core, 3)
    assert core.on_leader_statement(statements("node0", 3)[2], START, with_body=False) == []


def test_what_the_leader_said_does_not_keep_a_removed_node_waiting() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    follow(core, "node1", 3)
    announcement, opening, _ = statements("node1", 3)
    core.on_leader_statement(announcement, START, with_body=False)
    core.on_leader_statement(opening, START, with_body=False)
    core.participant.on_submitter_event(sealed.TokenReceived(bytes(256)), START)
    core.participant.on_trained(FinishedUpdate(bytes(16), "digits", 1, model(0).digest), START)
    assert core.participant.wait_reason.reason.startswith("waiting for the leader's receipt")
    core.on_members_changed(frozenset({"node1", "node2"}), START, is_member=False)
    assert core.participant.phase is ParticipantPhase.NO_LEADER
    assert core.tick(Monotonic(START + 1000.0)) == []


# --- the lineage ------------------------------------------------------------------------------------------------------


def test_a_snapshot_too_says_under_which_key_the_updates_counted() -> None:
    """The node was down meanwhile, and the rounds after it are in the snapshot as well."""
    source = new_core()
    source.on_entries_committed(
        [commit(model(0)), commit(model(1, key_id=b"one")), commit(model(2, key_id=b"two"))], START
    )
    for kept_round, forgotten in ((1, do.DiscardUpdate(bytes(16), b"one")), (2, do.DiscardUpdate(bytes(16), b"two"))):
        core = new_core()
        core.participant.on_trained(
            FinishedUpdate(bytes(16), "digits", kept_round, model(kept_round - 1).digest), START
        )
        actions = core.restore(source.snapshot(), START)
        assert [action for action in actions if isinstance(action, do.DiscardUpdate)] == [forgotten]


def test_a_second_model_for_a_round_is_left_out_and_said() -> None:
    core = new_core()
    core.on_entries_committed([commit(model(0)), commit(model(1))], START)
    [note] = core.on_entries_committed([commit(model(1, "other", term=2), 2)], START)
    assert isinstance(note, do.LogMessage)
    assert "round 1 does not follow: left out" in note.text
    assert core.lineage.head == model(1)


@pytest.mark.parametrize("data", [b"", b"\xc1", msgspec.msgpack.encode({"version": 1, "from": "the future"})])
def test_an_entry_of_another_version_ends_the_node_with_a_sentence(data: bytes) -> None:
    """Left out here and applied elsewhere, it would fork the lineage (invariant 2)."""
    core = new_core()
    with pytest.raises(
        StateError,
        match=r"entry 7 of the consensus log can't be read here .* a later version than .* upgrade this node",
    ):
        core.on_entries_committed([Entry(7, 1, "data", data)], START)


def test_both_sides_learn_of_a_commit() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    core.participant.on_trained(FinishedUpdate(bytes(16), "digits", 1, model(0).digest), START)
    actions = core.on_entries_committed([commit(model(0)), commit(model(1, key_id=b"key"))], START)
    assert do.DiscardUpdate(bytes(16), b"key") in actions


def test_a_snapshot_of_another_version_ends_the_node_with_a_sentence() -> None:
    with pytest.raises(
        StateError, match=r"the snapshot of consensus can't be read here .* a later version than .* upgrade this node"
    ):
        new_core().restore(b"\x80", START)


# --- periods and handing over -----------------------------------------------------------------------------------------


def test_a_leader_resigns_when_its_period_is_over_and_only_then() -> None:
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


def test_who_does_not_lead_has_nothing_to_resign() -> None:
    core = new_core()
    assert core.resign(START) == []
    lead(core, 1)
    assert core.resign(START) == [do.ReleaseLeadership()]
    assert core.resign(START) == []


def test_a_cluster_of_one_leads_on_for_another_period() -> None:
    core = new_core(members=1, period_s=40.0, stored=frozenset({model(0).digest}))
    core.on_role_changed(Role.LEADER, 1, "node0", START)
    core.on_entries_committed([commit(model(0)), first_entry(1)], START)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    assert core.aggregator.phase is AggregatorPhase.COLLECTING
    assert do.ReleaseLeadership() in core.tick(at(40.0))
    assert do.GenerateLeaderKey(1) in core.on_leadership_transfer_failed(at(40.0))
    core.aggregator.on_key_ready(1, b"\x01" * 32, bytes(256), at(40.1))
    actions = core.tick(at(45.0))
    assert core.aggregator.phase is AggregatorPhase.COLLECTING
    assert do.ReleaseLeadership() not in actions
    assert core.period_left_s(at(45.0)) == 35.0
    assert do.ReleaseLeadership() in core.tick(at(80.0))


def test_a_refusal_that_comes_after_leadership_changes_nothing() -> None:
    core = new_core()
    lead(core)
    core.resign(START)
    core.on_role_changed(Role.FOLLOWER, 2, "node1", at(1.0))
    assert core.on_leadership_transfer_failed(at(5.0)) == []
    assert core.leader_since == at(1.0)


def test_since_when_there_is_a_leader_or_none() -> None:
    core = new_core()
    core.on_role_changed(Role.CANDIDATE, 1, None, at(1.0))
    core.on_role_changed(Role.CANDIDATE, 2, None, at(2.0))
    assert core.leader_since == START, "there was none all the time"
    core.on_role_changed(Role.FOLLOWER, 2, "node1", at(3.0))
    assert core.leader_since == at(3.0)
    assert core.on_role_changed(Role.FOLLOWER, 2, "node1", at(4.0)) == []
    assert core.leader_since == at(3.0)
    core.on_role_changed(Role.CANDIDATE, 3, None, at(5.0))
    assert core.leader_since == at(5.0)
