"""Retries wait for as long as data is seen to move, up to a limit."""

import pytest
from msgspec.structs import replace

from appliance.cluster.raft.ready import Role
from appliance.common.ids import Digest, Monotonic, compute_digest
from appliance.common.timing import TransferActivity
from appliance.federation.exchanges import create_submitters
from appliance.federation.rounds.actions import FetchModel, ParticipantAction
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.exchange_interfaces import REPLY_TIMEOUT_S, FinishedUpdate
from appliance.federation.rounds.participant import Participant
from appliance.federation.sealed import actions as sealed
from appliance.protocol.messages import LeaderKeyAnnouncement, ModelProposal, RoundAnnouncement, SealingParameters
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from tests.unit.federation.rounds.cores import START, STUDY, at, commit, follow, hear_from_leader, new_core
from tests.unit.federation.rounds.entries import model

BASE = compute_digest(b"m4")
PENDING = FinishedUpdate(bytes(16), "digits", 5, BASE)
KEY, KEY_ID = bytes(256), bytes(32)
NOW = Monotonic(0.0)


def new_participant(pending: FinishedUpdate | None, stored: frozenset[Digest], transfer_s: float) -> Participant:
    """Return a participant that sees data move for ``transfer_s``."""
    transfer = TransferActivity("node1")
    transfer.max_delay_s = 100.0
    transfer.observe("node1", Monotonic(transfer_s))
    participant = Participant(
        [pending] if pending else [], stored, NOW, transfer=transfer, submitters=create_submitters(transfer)
    )
    participant.set_study(Study("digits", privacy=Privacy("sealed")))
    return participant


def announce_round(
    participant: Participant, now: Monotonic = NOW, leader: str = "node0", term: int = 1
) -> list[ParticipantAction]:
    """Deliver a leader's key announcement and round announcement."""
    participant.on_key_announcement(LeaderKeyAnnouncement("c", leader, term, KEY_ID, KEY), now)
    announcement = RoundAnnouncement(
        "c", leader, term, 5, 4, BASE, "digits", KEY_ID, 0, 5, 3, 600.0, SealingParameters(KEY, True, "float32")
    )
    return participant.on_round_announcement(announcement, now)


def run_participant(
    pending: FinishedUpdate | None, stored: frozenset[Digest], transfer_s: float
) -> list[tuple[int, ParticipantAction]]:
    """Return a participant's actions in the 200 s after a round announcement, ticking once a second."""
    participant = new_participant(pending, stored, transfer_s)
    initial_actions = [
        (0, action)
        for action in [
            *announce_round(participant, NOW, "node0", 1),
            *participant.on_submitter_event(sealed.TokenReceived(KEY), NOW),
        ]
    ]
    return initial_actions + [
        (second, one) for second in range(1, 201) for one in participant.tick(Monotonic(float(second)))
    ]


@pytest.mark.parametrize("transfer_s", [0.0, 60.0])
def test_update_retry_waits_for_transfer_time(transfer_s: float) -> None:
    sent = [
        second
        for second, action in run_participant(PENDING, frozenset({BASE}), transfer_s)
        if isinstance(action, sealed.SendUpdate)
    ]
    assert sent[:2] == [0, 2 + transfer_s + REPLY_TIMEOUT_S]


def follower_without_base(transfer_s: float) -> NodeCore:
    """Return a follower that lacks its study's model, and sees data move for ``transfer_s``."""
    core = new_core(study=replace(STUDY, rounds=Rounds(deadline_s=200.0)))
    core.on_entries_committed([commit(model(0))], START)
    follow(core)
    core.tick(START)
    core.transfer.observe(core.node, at(transfer_s))
    return core


def fetch_times(core: NodeCore) -> list[int]:
    return [second for second in range(201) if FetchModel(model(0).digest) in hear_from_leader(core, at(second))]


@pytest.mark.parametrize("transfer_s", [0.0, 60.0])
def test_model_fetch_retry_waits_for_transfer_time(transfer_s: float) -> None:
    assert fetch_times(follower_without_base(transfer_s))[:2] == [0, transfer_s + REPLY_TIMEOUT_S]


def test_retry_is_not_delayed_beyond_limit_by_endless_transfer() -> None:
    assert fetch_times(follower_without_base(1e9))[:2] == [0, 100.0 + REPLY_TIMEOUT_S]


def test_missing_model_is_requested_from_new_leader_immediately() -> None:
    core = follower_without_base(60.0)
    for term, leader in enumerate(("node1", "node2"), start=1):
        core.on_role_changed(Role.FOLLOWER, term, leader, at(term))
        assert FetchModel(model(0).digest) in hear_from_leader(core, at(term))


def test_wait_for_receipt_is_short_once_the_proposal_has_arrived() -> None:
    participant = new_participant(PENDING, frozenset({BASE}), 0.0)
    announce_round(participant, NOW, "node0", 1)
    participant.on_submitter_event(sealed.TokenReceived(KEY), NOW)
    proposed = ModelProposal("c", "node0", 1, 5, 5, compute_digest(b"m5"))
    assert FetchModel(proposed.digest) not in participant.on_proposal(proposed, NOW, with_body=True)
    assert FetchModel(proposed.digest) in participant.tick(Monotonic(REPLY_TIMEOUT_S))
