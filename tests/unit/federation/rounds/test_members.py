"""Membership changes during a round: which nodes the aggregator waits for, and which count towards a majority."""

from appliance.common.ids import Monotonic, compute_digest
from appliance.federation.rounds import aggregator_waits
from appliance.federation.rounds.actions import Aggregate, AggregatorAction, BroadcastStatement, Propose
from appliance.federation.rounds.aggregator import Aggregator
from appliance.federation.rounds.aggregator_state import AggregationResult, AggregatorPhase
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.protocol.messages import ModelProposal, ModelStoredAck
from tests.unit.federation.rounds.aggregators import open_exchange
from tests.unit.federation.rounds.entries import model, round_plan, site_work

HEAD = model(4)
PROPOSED = compute_digest(b"m5")
NOW = Monotonic(50.0)


def nodes(*numbers: int) -> frozenset[str]:
    return frozenset(f"node{number}" for number in numbers)


def collecting(members: int) -> Aggregator:
    """Return the aggregator of node0, with round 5 open and all others live."""
    return open_exchange(round_plan(HEAD), nodes(*range(members)), NOW)


def deliver(aggregator: Aggregator, count: int) -> list[AggregatorAction]:
    return [
        action
        for number in range(count)
        for action in aggregator.on_collector_event(
            UpdateDecrypted(number, bytes([number]) * 16, bytes([number]) * 32, 5, HEAD.digest, 10, ""), NOW
        )
    ]


def replicating(aggregator: Aggregator, members: int) -> None:
    deliver(aggregator, members)
    aggregator.on_aggregated(1, 5, AggregationResult(PROPOSED), NOW)
    assert aggregator.phase is AggregatorPhase.REPLICATING


def is_proposed(actions: list[AggregatorAction]) -> bool:
    return any(isinstance(action, Propose) for action in actions)


def store(aggregator: Aggregator, *numbers: int) -> bool:
    """Acknowledge the proposed model from these nodes; return whether it is then proposed to the log."""
    return any(is_proposed(aggregator.on_stored_ack(f"node{n}", ModelStoredAck(1, 5, PROPOSED), NOW)) for n in numbers)


def test_round_does_not_wait_for_removed_node() -> None:
    aggregator = collecting(4)
    deliver(aggregator, 3)
    assert aggregator.phase is AggregatorPhase.COLLECTING
    assert Aggregate(1, 5) in aggregator.on_members_changed(nodes(0, 1, 2), NOW)


def test_removed_node_disappears_from_wait_reason() -> None:
    aggregator = collecting(4)
    aggregator.participation.record("node3", site_work(aggregator.plan, absence="task"), NOW)
    assert "node3" in aggregator_waits.wait_reason(aggregator).reason
    aggregator.on_members_changed(nodes(0, 1, 2), NOW)
    assert aggregator_waits.wait_reason(aggregator).reason == "waiting for updates of round 5: 0 of 3 (quorum 2)"


def test_removed_node_does_not_count_towards_storage_majority() -> None:
    aggregator = collecting(5)
    replicating(aggregator, 5)
    assert not store(aggregator, 4)
    assert not is_proposed(aggregator.on_members_changed(nodes(0, 1, 2, 3), NOW))
    assert not store(aggregator, 1), "node0 and node1 of four"
    assert store(aggregator, 2)


def test_removal_can_complete_storage_majority() -> None:
    aggregator = collecting(4)
    replicating(aggregator, 4)
    assert not store(aggregator, 1)
    assert is_proposed(aggregator.on_members_changed(nodes(0, 1, 2), NOW))


def test_node_added_mid_round_receives_proposal_and_counts_towards_majority() -> None:
    aggregator = collecting(3)
    replicating(aggregator, 3)
    aggregator.on_members_changed(nodes(0, 1, 2, 3), NOW)
    broadcasts = [action for action in aggregator.tick(Monotonic(NOW + 60.0)) if isinstance(action, BroadcastStatement)]
    assert [broadcast.to for broadcast in broadcasts if isinstance(broadcast.statement, ModelProposal)] == [
        nodes(1, 2, 3)
    ]
    assert not store(aggregator, 1)
    assert store(aggregator, 3)


def test_leader_being_removed_does_not_count_itself() -> None:
    aggregator = collecting(3)
    aggregator.on_members_changed(nodes(1, 2), NOW)
    replicating(aggregator, 3)
    assert not store(aggregator, 1), "one of the two remaining members"
    assert store(aggregator, 2)
