"""Limits on a Byzantine member (docs/reference/security.md), with full nodes. test_hostile.py covers attacks on the
mesh.
"""

from pathlib import Path

import msgspec
import pytest

from appliance.cluster.consensus.driver import ConsensusDriver
from appliance.cluster.pki.request_signing import sign_request
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.messages import ForwardedRequest
from appliance.protocol.operator_requests import RemoveMember, SetStudyState, SiteRequest
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request


def disable_validation(cluster: Cluster, name: NodeName) -> ConsensusDriver:
    consensus = cluster[name]._services.consensus
    assert isinstance(consensus, ConsensusDriver)
    consensus._raft._validate = lambda _: None  # a Byzantine leader does not validate its own entries
    return consensus


@on_virtual_time
async def test_leader_that_only_sends_heartbeats_is_replaced(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=Rounds(interval_s=0.0, deadline_s=10.0)) as cluster:
        await cluster.wait_for_round(2)
        idle = await cluster.wait_for_leader()
        mesh = cluster.network.meshes[idle]
        vars(mesh).update(send=lambda *_, **__: None, broadcast=lambda *_, **__: None)
        await cluster.until(lambda: cluster.leader not in {None, idle}, within_s=120)
        assert cluster.find_logs(f"no round has completed under {idle}")
        cluster.kill(idle)
        await cluster.run_rounds(2)


@pytest.mark.parametrize("data", [b"nobody can read this", msgspec.msgpack.encode({"type": "Steer"})])
@on_virtual_time
async def test_leader_that_proposes_undecodable_entry_is_replaced(tmp_path: Path, data: bytes) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        attacker = await cluster.wait_for_leader()
        await disable_validation(cluster, attacker).propose(data)
        await cluster.until(lambda: cluster.leader not in {None, attacker}, within_s=30)
        cluster.kill(attacker)
        await cluster.run_rounds(2)
        assert len(cluster.up) == 4


@on_virtual_time
async def test_leader_cannot_forge_request_of_another_site(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        attacker = await cluster.wait_for_leader()
        victim = next(name for name in cluster.configs if name != attacker)
        core, services = cluster[attacker]._core, cluster[attacker]._services
        request = SiteRequest(bytes(16), victim, 1000, SetStudyState("toy", "delete"))
        forged = sign_request(request, services.credentials.identity, "p2pfl")
        await disable_validation(cluster, attacker).propose(msgspec.msgpack.encode(forged))
        await cluster.until(lambda: cluster.leader not in {None, attacker}, within_s=30)
        await cluster.run_rounds(2)
        assert "toy" in core.studies.by_name


@on_virtual_time
async def test_leader_cannot_remove_member_unilaterally(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        attacker = await cluster.wait_for_leader()
        victim = next(name for name in cluster.configs if name != attacker)
        await submit_request(cluster, attacker, RemoveMember(victim))
        assert victim in cluster[attacker].members().voters
        await disable_validation(cluster, attacker).remove_member(victim)  # bypasses the required removal requests
        await cluster.run(10)
        others = [cluster[name] for name in cluster.up if name != attacker]
        assert all(victim in node.members().voters for node in others)
        cluster.kill(attacker)
        await cluster.run_rounds(2)


@on_virtual_time
async def test_member_cannot_forge_request_of_another_site(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        attacker, victim = [name for name in cluster.configs if name != leader][:2]
        services = cluster[attacker]._services
        request = SiteRequest(bytes(16), victim, 1000, SetStudyState("toy", "delete"))
        services.mesh.send(
            leader, ForwardedRequest(bytes(16), sign_request(request, services.credentials.identity, "p2pfl"))
        )
        await cluster.run(2)
        assert "toy" in cluster[leader]._core.studies.by_name
        with pytest.raises(OperatorError, match=r"node9 .*not a member"):
            await submit_request(cluster, attacker, RemoveMember("node9"))
