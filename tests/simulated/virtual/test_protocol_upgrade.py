"""One log entry activates a protocol version: at once in a new cluster, otherwise after all members have signed it."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.operator_requests import Finalize, RollBack
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study
from tests.simulated.virtual.test_members import configure_as_joining


def protocols(cluster):
    return {node.status().protocol for node in cluster.up.values()}


def asks_to_finalize(cluster):
    return {any("member finalize" in line for line in node.status().outlook) for node in cluster.up.values()}


@on_virtual_time
async def test_new_cluster_uses_latest_protocol_while_one_founder_is_down(tmp_path):
    async with running(tmp_path, nodes=4, start=False) as cluster:
        cluster.start("node0", "node1", "node2")
        await cluster.wait_for_round(1)
        assert (protocols(cluster), asks_to_finalize(cluster)) == ({PROTOCOL_VERSION}, {False})
        cluster.start()
        await cluster.run_rounds(1)
        assert protocols(cluster) == {PROTOCOL_VERSION}


@pytest.mark.ci_cases("1")
@pytest.mark.parametrize("protocol", [1, 2, PROTOCOL_VERSION - 1])
@on_virtual_time
async def test_finalize_needs_every_member_and_survives_snapshots_and_restarts(tmp_path, protocol):
    async with running(tmp_path, nodes=4, protocol=protocol, compact_after=6) as cluster:
        await cluster.wait_for_round(2)
        assert (protocols(cluster), asks_to_finalize(cluster)) == ({protocol}, {True})
        leader = await cluster.wait_for_leader()
        down, requester, _ = sorted(cluster.configs.keys() - {leader})
        cluster.kill(down)
        with pytest.raises(OperatorError, match=down):
            await submit_request(cluster, requester, Finalize())
        assert protocols(cluster) == {protocol}
        cluster.start()
        await cluster.run_rounds(1)
        await submit_request(cluster, requester, Finalize())
        assert cluster[requester].status().protocol == PROTOCOL_VERSION
        await submit_request(cluster, requester, Finalize())
        await cluster.run_rounds(7)
        for name in cluster.configs:
            cluster.kill(name)
        cluster.start()
        await cluster.run_rounds(1)
        assert (protocols(cluster), asks_to_finalize(cluster)) == ({PROTOCOL_VERSION}, {False})


@pytest.mark.parametrize("protocol", [1, 2, PROTOCOL_VERSION])
@on_virtual_time
async def test_join_and_rollback_work_in_all_protocols(tmp_path, protocol):
    async with running(tmp_path, nodes=5, protocol=protocol, start=False) as cluster:
        request = configure_as_joining(cluster, "node4")
        cluster.start()
        await cluster.wait_for_round(3, "node0")
        await submit_request(cluster, "node0", request)
        await cluster.until(lambda: "node4" in cluster["node0"].members().voters, within_s=10)
        await submit_request(cluster, "node4", RollBack(1))
        await cluster.run_rounds(1)
        assert [each.rolled_back_to for each in cluster.lineage if each.request] == [1]
        assert protocols(cluster) == {protocol}
        snapshot = msgspec.msgpack.decode(cluster["node0"]._core.snapshot())
        assert ("authorized" in snapshot) == (protocol > 1), "version 0.2 can't read that key"


@on_virtual_time
async def test_node_without_shares_unmasks_sum_before_signing_model(tmp_path):
    """It was down when the shares were distributed, and is needed for the quorum when the model is proposed."""
    privacy, rounds = Privacy("sum"), Rounds(interval_s=0.0, deadline_s=600.0, grace_s=0.0)
    async with running(tmp_path, nodes=4, privacy=privacy, rounds=rounds) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        late, holder, _ = sorted(cluster.configs.keys() - {leader})
        cluster.kill(late)
        await cluster.run_rounds(1)
        handler = cluster[leader]._dispatcher.handlers.secagg.aggregator
        vars(handler)["advance"] = lambda: None
        await cluster.until(lambda: (masked := cluster[leader]._core.studies.masked_sum) and late not in masked.holders)
        await cluster.run(1)
        masked = cluster[leader]._core.studies.masked_sum
        cluster.start()
        await cluster.run(3)
        cluster.kill(holder)
        del vars(handler)["advance"]
        await cluster.wait_for_round(masked.round, within_s=14)
        assert cluster.lineage[masked.round].roster == masked.roster


@on_virtual_time
async def test_study_with_a_new_key_can_be_started_before_the_first_election(tmp_path):
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.start()
        await cluster.until(lambda: len(cluster.up) == 3)
        assert cluster.leader is None
        study = replace(toy_study("early", exchange="sum"), privacy=Privacy("sum", site_metrics="shared"))
        await start(cluster, "node0", study)
        assert "early" in cluster["node0"]._core.studies.by_name
