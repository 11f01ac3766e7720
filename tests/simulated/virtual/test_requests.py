"""Requests that are forwarded to the leader take effect exactly once, even if the leader crashes."""

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from appliance.cluster.consensus.addresses import initial_membership
from appliance.cluster.consensus.driver import ConsensusDriver
from appliance.cluster.raft.membership import Membership
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.operator_requests import AddMember, EnableBft, RemoveMember, RollBack, SetStudyState
from appliance.protocol.settings import Cluster as ClusterSettings
from appliance.protocol.settings import Models, Rounds
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import set_approval, start, submit_request, toy_study

CRASH_DELAYS_S = [0.001 * 2**power for power in range(8)]
"""Seconds between a request and the leader's crash: from before the request arrives until long after."""


async def crash_leader_during(cluster: Cluster, after_s: float, request: Coroutine[object, object, None]) -> str:
    """Restart the leader ``after_s`` after a request starts. Return the request's error, or "" on success."""
    leader, task = await cluster.wait_for_leader(), asyncio.create_task(request)
    await asyncio.sleep(after_s)
    cluster.kill(leader)
    cluster.start(leader)
    await cluster.until(task.done, within_s=60)
    error = task.exception()
    assert error is None or isinstance(error, OperatorError)
    return "" if error is None else str(error)


async def until_all_approve(cluster: Cluster, name: str) -> None:
    def is_approved() -> bool:
        states = [node._core.studies.by_name.get(name) for node in cluster.up.values()]
        return all(state is not None and len(state.approvals) == 3 for state in states)

    await cluster.until(is_approved)


async def follower(cluster: Cluster) -> NodeName:
    """Return the name of a follower."""
    leader = await cluster.wait_for_leader()
    return next(name for name in sorted(cluster.up) if name != leader)


@pytest.mark.release
@on_virtual_time
async def test_study_requests_apply_exactly_once_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(0)
        for number, after_s in enumerate(CRASH_DELAYS_S):
            name = f"study-{number}"
            requester = await follower(cluster)
            assert not await crash_leader_during(cluster, after_s, start(cluster, requester, toy_study(name)))
            await until_all_approve(cluster, name)
            for to in ("pause", "resume"):
                requester = await follower(cluster)
                assert not await crash_leader_during(
                    cluster, after_s, submit_request(cluster, requester, SetStudyState(name, to))
                )
            requester = await follower(cluster)
            assert not await crash_leader_during(
                cluster, after_s, set_approval(cluster, requester, name, approves=False)
            )
            await set_approval(cluster, requester, name, approves=True)  # or it could not delete the study
            requester = await follower(cluster)
            assert not await crash_leader_during(
                cluster, after_s, submit_request(cluster, requester, SetStudyState(name, "delete"))
            )
        cluster.invariants.effects.check()
        assert [info.study.name for info in cluster[await cluster.wait_for_leader()].studies()] == ["toy"]


@pytest.mark.release
@on_virtual_time
async def test_rollback_applies_exactly_once_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.configure(cluster.configs, models=Models(keep=1000))
        cluster.start()
        await cluster.wait_for_round(2)
        for number, after_s in enumerate(CRASH_DELAYS_S, start=1):
            requester = await follower(cluster)
            error = await crash_leader_during(cluster, after_s, submit_request(cluster, requester, RollBack(1)))
            await cluster.run_rounds(2)
            assert not error
            assert len([model for model in cluster.lineage if model.rolled_back_to == 1]) == number
        cluster.invariants.effects.check()


@pytest.mark.release
@on_virtual_time
async def test_membership_changes_apply_exactly_once_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=5, rounds=Rounds(interval_s=5.0, deadline_s=60.0)) as cluster:
        await cluster.wait_for_round(0)
        for after_s in CRASH_DELAYS_S:
            requester = await follower(cluster)
            name = next(name for name in cluster.configs if name not in {requester, cluster.leader})
            other = next(other for other in sorted(cluster.up) if other not in {requester, name, cluster.leader})
            await submit_request(cluster, other, RemoveMember(name))  # one request is not enough for a removal
            assert not await crash_leader_during(
                cluster, after_s, submit_request(cluster, requester, RemoveMember(name))
            )
            assert name not in cluster[await cluster.wait_for_leader()].members().voters
            address = cluster.configs[name].me
            rejoin = AddMember(name, address.host, address.mesh_port, address.consensus_port)
            requester = next(other for other in cluster.up if other not in {name, cluster.leader})
            assert not await crash_leader_during(cluster, after_s, submit_request(cluster, requester, rejoin))
            await cluster.until(lambda: all(len(node.members().voters) == 5 for node in cluster.up.values()))
        with pytest.raises(OperatorError, match=r"node9 .*not a member"):
            await submit_request(cluster, requester, RemoveMember("node9"))


@pytest.mark.release
@on_virtual_time
async def test_site_can_withdraw_removal_request(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(0)
        victim, *sites = sorted(cluster.configs, key=lambda name: name == cluster.leader)
        await submit_request(cluster, sites[0], RemoveMember(victim))
        await submit_request(cluster, sites[0], RemoveMember(victim, wanted=False))
        await submit_request(cluster, sites[1], RemoveMember(victim))  # one request is not enough for a removal
        await cluster.run_rounds(1)
        assert all(node.members().removals == {victim: [sites[1]]} for node in cluster.up.values())
        assert victim in cluster[sites[0]].members().voters


@on_virtual_time
async def test_leader_can_remove_itself(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(0)
        leader = await cluster.wait_for_leader()
        await submit_request(cluster, leader, RemoveMember(leader))
        await cluster.until(lambda: cluster[leader].status().summary == "removed from the cluster")
        with pytest.raises(OperatorError, match=rf"{leader} .*not a member"):
            await submit_request(cluster, leader, SetStudyState("toy", "pause"))


@pytest.mark.release
@on_virtual_time
async def test_request_fails_and_has_no_effect_without_leader(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(0)
        requester = await follower(cluster)
        others = cluster.configs.keys() - {requester}
        cluster.network.partition([requester], others)
        await cluster.until(lambda: cluster[requester]._core.leader is None)
        with pytest.raises(OperatorError, match=r"no leader.*not executed"):
            await submit_request(cluster, requester, SetStudyState("toy", "pause"))
        cluster.network.heal()
        await cluster.run_rounds(2)
        cluster.invariants.effects.check()


def delay_log_writes(monkeypatch, node, delay_s):
    save = ConsensusDriver._save

    async def save_slowly(self, ready):
        if self._node == node:
            await asyncio.sleep(delay_s)
        await save(self, ready)

    monkeypatch.setattr(ConsensusDriver, "_save", save_slowly)


@pytest.mark.parametrize("write_s", [0.0, 1.0])
@on_virtual_time
async def test_enabling_bft_is_visible_at_requesting_node_on_return(tmp_path: Path, monkeypatch, write_s) -> None:
    def as_of_version_0_1(cluster: ClusterSettings) -> Membership:
        return msgspec.structs.replace(initial_membership(cluster), guarded=False)

    with mock.patch("appliance.cluster.consensus.driver.initial_membership", as_of_version_0_1):
        async with running(tmp_path, nodes=4, seed=2) as cluster:
            await cluster.wait_for_round(1)
            leader = await cluster.wait_for_leader()
            requester = next(name for name in cluster.up if name != leader)
            assert cluster[requester].status().liars == 0
            cluster.network.delay_s = 0.001, 0.2  # the reply overtakes the commit
            delay_log_writes(monkeypatch, requester, write_s)
            await cluster[requester].submit_request(EnableBft())
            assert cluster[requester].status().liars == 1
