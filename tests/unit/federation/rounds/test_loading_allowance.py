"""A round exceeds its deadline for a site that may have to load its data again."""

import pytest

from appliance.common.ids import Monotonic
from appliance.federation.exchanges import create_collector
from appliance.federation.rounds.aggregator import Aggregator
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.loading_allowance import LoadingAllowance
from appliance.federation.sealed.actions import TokenKeyCreated
from appliance.protocol.messages import Participation, UpdateReady
from appliance.protocol.settings import Rounds
from tests.unit.federation.rounds.entries import model, round_plan
from tests.unit.federation.rounds.test_members import NOW, deliver, nodes

DEADLINE_S = 8.0


def waiting_for_node2(head, loading_s):
    """Return the aggregator of round 5, in which node0 and node1 have delivered and node2 is still working."""
    sites = nodes(0, 1, 2)
    aggregator = Aggregator(
        "node0",
        "c",
        sites,
        {head.digest},
        key_rounds=100,
        collector_factory=create_collector,
        loading_s=lambda _: loading_s,
    )
    aggregator.start(1, round_plan(head, rounds=Rounds(deadline_s=DEADLINE_S)), NOW)
    aggregator.on_key_ready(1, bytes(32), bytes(256), NOW)
    aggregator.on_collector_event(TokenKeyCreated(bytes(256)), NOW, for_round=(1, 5))
    aggregator.on_live_peers_changed(sites, NOW)

    for site in sorted(sites):
        aggregator.on_member_message(site, Participation(1, 5), NOW)
    for site in ("node0", "node1"):
        aggregator.on_member_message(site, UpdateReady(1, 5), NOW)
    deliver(aggregator, 2)
    return aggregator


@pytest.mark.parametrize(("loading_s", "waits"), [(80.0, True), (0.0, False)])
def test_round_waits_for_a_site_that_was_late_only_within_the_allowance(loading_s, waits):
    aggregator = waiting_for_node2(model(4, absent={"node2": "late"}), loading_s)
    aggregator.tick(Monotonic(NOW + DEADLINE_S + 1))
    assert (aggregator.phase is AggregatorPhase.COLLECTING) is waits


@pytest.mark.parametrize(("unfinished", "has_allowance"), [(["digits", "new"], True), (["digits"], False)])
def test_running_study_has_an_allowance_only_if_another_study_has_started(unfinished, has_allowance):
    allowance = LoadingAllowance()
    allowance.on_announced("digits", ["digits"])
    allowance.on_committed(model(4))

    allowance.on_announced("digits", unfinished)
    assert (allowance.seconds(round_plan(model(4))) > 0) is has_allowance
