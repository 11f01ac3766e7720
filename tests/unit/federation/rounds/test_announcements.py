"""Round announcements: the quorum, absent members, and values that must stay encodable."""

import msgspec
import pytest

from appliance.common.ids import Monotonic
from appliance.federation.rounds.actions import BroadcastStatement
from appliance.federation.rounds.aggregator import Aggregator
from appliance.protocol.messages import RoundAnnouncement, decode_statement, encode
from appliance.protocol.settings import Aggregation, Rounds, StrategyName
from tests.unit.federation.rounds.aggregators import open_exchange
from tests.unit.federation.rounds.entries import model, round_plan, site_work

HEAD = model(4)


def _open_round(
    members: int, rounds: Rounds, strategy: StrategyName = "mean", **head: object
) -> tuple[Aggregator, Monotonic]:
    now = Monotonic(50.0)
    nodes = frozenset(f"node{index}" for index in range(members))
    plan = round_plan(msgspec.structs.replace(HEAD, **head), rounds=rounds, aggregation=Aggregation(strategy))
    return open_exchange(plan, nodes, now), now


def _announcement(aggregator: Aggregator, now: float) -> RoundAnnouncement:
    statements = [
        action.statement for action in aggregator.tick(Monotonic(now)) if isinstance(action, BroadcastStatement)
    ]
    [announcement] = [statement for statement in statements if isinstance(statement, RoundAnnouncement)]
    return announcement


@pytest.mark.parametrize(("members", "quorum"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_default_quorum_is_majority(members: int, quorum: int) -> None:
    aggregator, now = _open_round(members, Rounds())
    assert _announcement(aggregator, now + 1).quorum == quorum


@pytest.mark.parametrize(("members", "set_to", "quorum"), [(3, None, 5), (9, None, 5), (11, None, 6), (9, 7, 7)])
def test_quorum_is_at_least_strategy_minimum(members: int, set_to: int | None, quorum: int) -> None:
    aggregator, now = _open_round(members, Rounds(quorum=set_to), "krum")
    assert _announcement(aggregator, now + 1).quorum == quorum
    aggregator.on_members_changed(frozenset({"node0", "node1"}), Monotonic(now + 2))
    assert _announcement(aggregator, now + 4).quorum == (set_to or 5), "removing members does not lower it"


@pytest.mark.parametrize("later", [1.0, 59.9])
def test_announced_time_to_deadline_is_never_negative(later: float) -> None:
    aggregator, now = _open_round(3, Rounds(deadline_s=60.0))
    announcement = _announcement(aggregator, now + later)
    assert 0.0 <= announcement.deadline_s <= 60.0
    assert decode_statement(encode(announcement)) == announcement


def test_reconnected_member_is_not_announced_as_down_before_it_reports() -> None:
    aggregator, now = _open_round(5, Rounds(grace_s=0.0), absent={"node1": "down", "node2": "stopped", "node4": "down"})
    round_ = aggregator.participation
    round_.finished.clear()
    round_.record("node3", site_work(round_plan(model(3)), absence="disk"), now)
    aggregator.on_live_peers_changed(frozenset({"node1", "node2", "node3"}), now)

    announcement = _announcement(aggregator, now + 1)
    assert announcement.absent == {"node3": "disk", "node4": "down"}
    assert {"node0", "node1", "node2"} <= set(announcement.training)


def test_announcement_with_maximum_deadline_round_trips() -> None:
    aggregator, now = _open_round(3, Rounds(deadline_s=1e9))
    announcement = _announcement(aggregator, now + 1)
    assert decode_statement(encode(announcement)) == announcement
