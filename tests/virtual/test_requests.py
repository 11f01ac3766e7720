"""Requests that are forwarded to the leader take effect exactly once, even if the leader crashes."""

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.settings import Cluster as ClusterSettings
from appliance.common.settings import Models, Rounds
from appliance.consensus.addresses import initial_membership
from appliance.protocol.requests import AddMember, EnableBft, RemoveMember, RollBack, SetStudyState
from appliance.raft.membership import Membership
from tests.virtual.cluster import Cluster, running
from tests.virtual.loop import on_virtual_time
from tests.virtual.operators import ask, decide, start, toy_study

MOMENTS = [0.001 * 2**power for power in range(8)]
"""Seconds between a request and the leader's crash: from before the request arrives until long after."""


async def leader_dies(cluster: Cluster, after_s: float, request: Coroutine[object, object, None]) -> str:
    """Restart the leader ``after_s`` after a request starts. Return the request's error, or "" on success."""
    leader, asking = await cluster.led(), asyncio.create_task(request)
    await asyncio.sleep(after_s)
    cluster.kill(leader)
    cluster.start(leader)
    await cluster.until(asking.done, within_s=60)
    error = asking.exception()
    assert error is None or isinstance(error, OperatorError)
    return "" if error is None else str(error)


async def follower(cluster: Cluster) -> NodeName:
    """Return the name of a follower."""
    leader = await cluster.led()
    return next(name for name in sorted(cluster.up) if name != leader)


@on_virtual_time
async def test_study_requests_apply_exactly_once_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(0)
        for number, after_s in enumerate(MOMENTS):
            name = f"study-{number}"
            asked = await follower(cluster)
            assert not await leader_dies(cluster, after_s, start(cluster, asked, toy_study(name)))
            for to in ("pause", "resume"):
                asked = await follower(cluster)
                assert not await leader_dies(cluster, after_s, ask(cluster, asked, SetStudyState(name, to)))
            asked = await follower(cluster)
            assert not await leader_dies(cluster, after_s, decide(cluster, asked, name, approves=False))
            asked = await follower(cluster)
            assert not await leader_dies(cluster, after_s, ask(cluster, asked, SetStudyState(name, "delete")))
        cluster.invariants.effects.check()
        assert [found.study.name for found in cluster[await cluster.led()].studies()] == ["toy"]


@on_virtual_time
async def test_rollback_applies_exactly_once_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.change(cluster.configs, models=Models(keep=1000))
        cluster.start()
        await cluster.reaches(2)
        for number, after_s in enumerate(MOMENTS, start=1):
            asked = await follower(cluster)
            refusal = await leader_dies(cluster, after_s, ask(cluster, asked, RollBack(1)))
            await cluster.advances(2)
            assert not refusal
            assert len([model for model in cluster.lineage if model.rolled_back_to == 1]) == number
        cluster.invariants.effects.check()


@on_virtual_time
async def test_membership_changes_apply_exactly_once_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=5, rounds=Rounds(interval_s=5.0, deadline_s=60.0)) as cluster:
        await cluster.reaches(0)
        for after_s in MOMENTS:
            asked = await follower(cluster)
            name = next(name for name in cluster.configs if name not in {asked, cluster.leader})
            other = next(other for other in sorted(cluster.up) if other not in {asked, name, cluster.leader})
            await ask(cluster, other, RemoveMember(name))  # one request is not enough for a removal
            assert not await leader_dies(cluster, after_s, ask(cluster, asked, RemoveMember(name)))
            assert name not in cluster[await cluster.led()].members().voters
            place = cluster.configs[name].me
            back = AddMember(name, place.host, place.mesh_port, place.consensus_port)
            asked = next(other for other in cluster.up if other not in {name, cluster.leader})
            assert not await leader_dies(cluster, after_s, ask(cluster, asked, back))
            await cluster.until(lambda: all(len(node.members().voters) == 5 for node in cluster.up.values()))
        with pytest.raises(OperatorError, match="node9 is not a member of the cluster"):
            await ask(cluster, asked, RemoveMember("node9"))


@on_virtual_time
async def test_site_can_withdraw_removal_request(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.reaches(0)
        victim, *sites = sorted(cluster.configs, key=lambda name: name == cluster.leader)
        await ask(cluster, sites[0], RemoveMember(victim))
        await ask(cluster, sites[0], RemoveMember(victim, wanted=False))
        await ask(cluster, sites[1], RemoveMember(victim))  # one request is not enough for a removal
        await cluster.advances(1)
        assert all(node.members().removals == {victim: [sites[1]]} for node in cluster.up.values())
        assert victim in cluster[sites[0]].members().voters


@on_virtual_time
async def test_leader_can_remove_itself(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(0)
        leader = await cluster.led()
        await ask(cluster, leader, RemoveMember(leader))
        await cluster.until(lambda: cluster[leader].status().summary == "removed from the cluster")
        with pytest.raises(OperatorError, match=f"{leader} is not a member of the cluster"):
            await ask(cluster, leader, SetStudyState("toy", "pause"))


@on_virtual_time
async def test_request_fails_and_has_no_effect_without_leader(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(0)
        asked = await follower(cluster)
        others = cluster.configs.keys() - {asked}
        cluster.network.part([asked], others)
        await cluster.until(lambda: cluster[asked]._core.leader is None)
        with pytest.raises(OperatorError, match=r"no leader.*not executed"):
            await ask(cluster, asked, SetStudyState("toy", "pause"))
        cluster.network.heal()
        await cluster.advances(2)
        cluster.invariants.effects.check()


@on_virtual_time
async def test_enabling_bft_is_visible_at_requesting_node_on_return(tmp_path: Path) -> None:
    def as_of_version_0_1(cluster: ClusterSettings) -> Membership:
        return msgspec.structs.replace(initial_membership(cluster), guarded=False)

    with mock.patch("appliance.consensus.driver.initial_membership", as_of_version_0_1):
        async with running(tmp_path, nodes=4, seed=2) as cluster:
            await cluster.reaches(1)
            leader = await cluster.led()
            asked = next(name for name in cluster.up if name != leader)
            assert cluster[asked].status().liars == 0
            cluster.network.delay_s = 0.001, 0.2  # the reply overtakes the commit
            await cluster[asked].submit_request(EnableBft())
            assert cluster[asked].status().liars == 1
