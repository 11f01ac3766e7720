"""What an opening says can always be sent, and settings without a quorum mean a majority."""

import msgspec
import pytest

from appliance.common.ids import Monotonic
from appliance.common.settings import Aggregation, Rounds, StrategyName
from appliance.exchange.factory import create_collector
from appliance.exchange.sealed import actions as sealed
from appliance.protocol.messages import RoundAnnouncement, decode_statement, encode
from appliance.rounds.actions import BroadcastStatement
from appliance.rounds.aggregator import Aggregator
from appliance.rounds.aggregator_state import AggregatorPhase
from tests.unit.rounds.entries import agenda, model

HEAD = model(4)


def _opened(
    members: int, rounds: Rounds, strategy: StrategyName = "mean", **head: object
) -> tuple[Aggregator, Monotonic]:
    now = Monotonic(50.0)
    nodes = frozenset(f"node{index}" for index in range(members))
    aggregator = Aggregator("node0", "c", nodes, {HEAD.digest}, key_rounds=100, collector_factory=create_collector)
    aggregator.start(
        1, agenda(msgspec.structs.replace(HEAD, **head), rounds=rounds, aggregation=Aggregation(strategy)), now
    )
    aggregator.on_key_ready(1, bytes(32), bytes(256), now)
    aggregator.on_collector_event(sealed.TokenKeyCreated(bytes(256)), now, for_round=(1, 5))
    assert aggregator.phase is AggregatorPhase.COLLECTING
    return aggregator, now


def _opening(aggregator: Aggregator, now: float) -> RoundAnnouncement:
    said = [action.statement for action in aggregator.tick(Monotonic(now)) if isinstance(action, BroadcastStatement)]
    [opening] = [statement for statement in said if isinstance(statement, RoundAnnouncement)]
    return opening


@pytest.mark.parametrize(("members", "quorum"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_without_a_setting_the_quorum_is_a_majority(members: int, quorum: int) -> None:
    aggregator, now = _opened(members, Rounds())
    assert _opening(aggregator, now + 1).quorum == quorum


@pytest.mark.parametrize(("members", "set_to", "quorum"), [(3, None, 5), (9, None, 5), (11, None, 6), (9, 7, 7)])
def test_the_quorum_is_never_below_what_the_strategy_needs(members: int, set_to: int | None, quorum: int) -> None:
    aggregator, now = _opened(members, Rounds(quorum=set_to), "krum")
    assert _opening(aggregator, now + 1).quorum == quorum
    aggregator.on_members_changed(frozenset({"node0", "node1"}), Monotonic(now + 2))
    assert _opening(aggregator, now + 4).quorum == (set_to or 5), "fewer members do not weaken it"


@pytest.mark.parametrize("later", [1.0, 59.9])
def test_the_seconds_left_are_never_negative(later: float) -> None:
    aggregator, now = _opened(3, Rounds(deadline_s=60.0))
    opening = _opening(aggregator, now + later)
    assert 0.0 <= opening.deadline_s <= 60.0
    assert decode_statement(encode(opening)) == opening


def test_a_member_that_is_heard_again_is_not_called_down_though_it_has_not_reported() -> None:
    absent = {"node1": "down", "node2": "stopped", "node3": "disk", "node4": "down"}
    aggregator, now = _opened(5, Rounds(), absent=absent)
    aggregator.on_live_peers_changed(frozenset({"node1", "node2", "node3"}), now)
    opening = _opening(aggregator, now + 1)
    assert opening.absent == {"node3": "disk", "node4": "down"}
    assert opening.training == ("node0", "node1", "node2")


def test_the_longest_deadline_that_a_configuration_allows_can_be_said() -> None:
    aggregator, now = _opened(3, Rounds(deadline_s=1e9))
    opening = _opening(aggregator, now + 1)
    assert decode_statement(encode(opening)) == opening
