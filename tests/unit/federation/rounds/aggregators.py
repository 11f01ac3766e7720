"""Helpers that build node0's ``Aggregator`` without a ``NodeCore``."""

from appliance.common.ids import Monotonic, NodeName
from appliance.federation.exchanges import create_collector
from appliance.federation.rounds.aggregator import Aggregator
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.round_members import RoundMembers
from appliance.federation.sealed.actions import TokenKeyCreated
from appliance.federation.studies.round_plan import RoundPlan
from tests.unit.federation.rounds.entries import participation, site_work


def open_exchange(plan: RoundPlan, members: frozenset[NodeName], now: Monotonic) -> Aggregator:
    """Return the aggregator of term 1 with a plan's round open. All members are live, and have finished."""
    membership = RoundMembers("node0", members)
    membership.set_live(members, now)
    round_ = participation(plan, now)
    for member in members:
        round_.record(member, site_work(plan, state="finished"), now)

    aggregator = Aggregator("node0", "c", membership, {plan.base}, key_rounds=100, collector_factory=create_collector)
    aggregator.start(1, now)
    aggregator.on_key_ready(1, bytes(32), bytes(256), now)
    aggregator.schedule(round_, now, is_due=True)
    aggregator.on_collector_event(TokenKeyCreated(bytes(256)), now, for_round=(1, plan.round))
    assert aggregator.phase is AggregatorPhase.COLLECTING
    return aggregator
