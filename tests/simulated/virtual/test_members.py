"""Membership changes during training, by the steps in docs/operations/shared-ca.md. The other nodes'
configuration is unchanged.
"""

from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.operator_requests import AddMember, RemoveMember
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.members_helpers import configure_as_joining
from tests.simulated.virtual.operators import remove_member, submit_request

FOUNDERS = ("node0", "node1", "node2")
NEW = "node3"
LONG_DEADLINE = Rounds(interval_s=0, deadline_s=600, grace_s=0)
"""A round that waits for this deadline times the test out."""


@on_virtual_time
async def test_node_joins_and_participates_then_leader_leaves(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=LONG_DEADLINE, start=False) as cluster:
        new = configure_as_joining(cluster, NEW)
        cluster.start(*FOUNDERS)
        await cluster.wait_for_round(1)
        cluster.start(NEW)
        await cluster.until(
            lambda: NEW in cluster.up and "waiting to be let into" in str(cluster[NEW].status().waiting)
        )
        leader = await cluster.wait_for_leader()
        follower = next(name for name in FOUNDERS if name != leader)
        await submit_request(cluster, follower, new)
        await cluster.until(lambda: NEW in cluster[follower].members().voters)
        with pytest.raises(OperatorError, match=f"node3 can't use .*: {follower} "):
            await submit_request(
                cluster, leader, msgspec.structs.replace(new, mesh_port=cluster.configs[follower].me.mesh_port)
            )
        await cluster.until(lambda: cluster.lineage[-1].updates == 4)
        # A restarted node reads a configuration that does not list the new member.
        await cluster.stop(follower)
        cluster.start(follower)
        await cluster.run_rounds(2)
        assert len(cluster[follower].members().voters) == 4
        assert cluster.lineage[-1].updates == 4

        leader = await cluster.wait_for_leader()
        await submit_request(cluster, leader, RemoveMember(leader))
        others = cluster.configs.keys() - {leader}
        await cluster.until(lambda: all(leader not in cluster[name].members().voters for name in others))
        await cluster.until(lambda: "removed from the cluster" in str(cluster[leader].status().waiting))
        status = cluster[leader].status()
        assert (status.ready, status.leader, status.summary) == (False, None, "removed from the cluster")
        await cluster.run_rounds(3, *others)
        assert cluster.lineage[-1].updates == 3
        await cluster.stop(leader)


@on_virtual_time
async def test_joining_node_with_wrong_member_list_reports_mismatch(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=LONG_DEADLINE, start=False) as cluster:
        new, correct = configure_as_joining(cluster, NEW), cluster.configs[NEW].cluster
        lacking = {name: member for name, member in correct.members.items() if name != "node2"}
        cluster.configure([NEW], cluster=msgspec.structs.replace(correct, join=True, members=lacking))
        cluster.start()
        await cluster.wait_for_round(1, *FOUNDERS)
        await submit_request(cluster, "node0", new)
        await cluster.until(lambda: cluster[NEW].status().faults)
        [problem] = cluster[NEW].status().problems
        assert "differ from cluster.members" in problem.what
        await cluster.run(30)
        assert NEW not in cluster["node0"].members().voters

        await cluster.stop(NEW)
        cluster.configure([NEW], cluster=msgspec.structs.replace(correct, join=True))
        cluster.start(NEW)
        await cluster.until(lambda: NEW in cluster["node0"].members().voters)
        assert not cluster[NEW].status().faults


@on_virtual_time
async def test_added_node_that_never_starts_does_not_block_rounds(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=LONG_DEADLINE, start=False) as cluster:
        request = configure_as_joining(cluster, NEW)
        cluster.start(*FOUNDERS)
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        await submit_request(cluster, leader, request)
        await cluster.until(lambda: NEW in cluster[leader].members().learners)
        cluster.kill(next(name for name in FOUNDERS if name != leader))
        # Two of the three voters are still a majority.
        await cluster.run_rounds(2)
        await remove_member(cluster, NEW, leader)
        await cluster.until(lambda: cluster[leader].status().peers.keys() == set(FOUNDERS) - {leader})
        assert cluster[leader].members().voters.keys() == set(FOUNDERS)


@pytest.mark.release
@on_virtual_time
async def test_rounds_continue_during_membership_changes(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=LONG_DEADLINE, start=False) as cluster:
        new = configure_as_joining(cluster, NEW)
        cluster.start(*FOUNDERS)
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        cluster.start(NEW)
        await submit_request(cluster, leader, new)
        await cluster.run_rounds(2, *FOUNDERS, within_s=25)
        await cluster.until(lambda: cluster.lineage[-1].updates == 4, within_s=60)
        cluster.kill(NEW)
        await cluster.run_rounds(2, within_s=25)
        await remove_member(cluster, NEW, leader)
        await cluster.run_rounds(2, within_s=25)


@pytest.mark.release
@on_virtual_time
async def test_removed_node_rejoins_under_leader_unknown_to_it(tmp_path: Path) -> None:
    """Its log has the membership at the time of its removal. The current leader rejoined after that."""
    async with running(tmp_path, nodes=5, compact_after=6) as cluster:
        await cluster.wait_for_round(1)
        first = await cluster.wait_for_leader()
        later, away = [name for name in cluster.configs if name != first][:2]
        for name in (later, away):
            await remove_member(cluster, name, first)
        await rejoin(cluster, first, later)
        while (leader := await cluster.wait_for_leader()) != later:
            cluster[leader].resign()
            await cluster.run(3)
        models = len(cluster.lineage)
        await cluster.until(lambda: len(cluster.lineage) > models + 6)  # so that it must catch up from a snapshot
        await rejoin(cluster, later, away)


async def rejoin(cluster: Cluster, leader: NodeName, name: NodeName) -> None:
    """Add a removed node again, and wait until it is a voter."""
    address = cluster.configs[name].cluster.members[name]
    await submit_request(cluster, leader, AddMember(name, address.host, address.mesh_port, address.consensus_port))
    await cluster.until(lambda: name in cluster[leader].members().voters, within_s=10)
