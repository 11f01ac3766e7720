"""Membership changes and snapshots on real UDP and real disks."""

import asyncio
from pathlib import Path

import pytest

from appliance.cluster.consensus.addresses import initial_membership, resolve_members
from appliance.cluster.consensus.peer_liveness import REMOVAL_GRACE_S, PeerAddresses
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import Entry
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic
from appliance.protocol.settings import Cluster, Member
from tests.udp_transport import UdpTransport
from tests.unit.cluster.consensus.loopback import LoopbackCluster, Node, free_cluster, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(60)]


async def commit_entries(node: Node, count: int) -> None:
    """Commit ``count`` entries."""
    before = len(node.data)
    done = await asyncio.gather(*(node.driver.propose(b"%d" % number) for number in range(count)))
    assert None not in done
    await until(lambda: len(node.data) == before + count)


async def test_node_joins_catches_up_by_snapshot_and_is_removed(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path, compact_after=50) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        await commit_entries(leader, 200)
        assert leader.raft.log.compacted_index >= 100
        member = free_cluster(1).members["node0"]
        # The new node is configured with the members' addresses. They learn its address from the log.
        joined = await cluster.join("node3", member)
        assert "node3" not in joined.driver.status().membership.names
        await leader.driver.add_member("node3", member)
        await until(lambda: "node3" in leader.driver.status().membership.voters)
        await until(lambda: joined.data == leader.data)
        assert joined.restore_count >= 1
        await until(lambda: all("node3" in node.members for node in cluster.nodes.values()))
        with pytest.raises(OperatorError, match=r"node3 .*already a member"):
            await leader.driver.add_member("node3", member)
        await until(lambda: leader.driver.status().commit_index == leader.driver.status().last_index)
        await leader.driver.remove_member("node3")
        await until(lambda: "node3" not in joined.members)
        await commit_entries(leader, 1)


async def test_lagging_node_installs_snapshot_and_restarts_from_it(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path, compact_after=20) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        behind = next(name for name in cluster.nodes if cluster.nodes[name] is not leader)
        await cluster.stop(behind)
        await commit_entries(leader, 100)
        restarted = await cluster.start(behind)
        await until(lambda: restarted.data == leader.data)
        assert restarted.restore_count >= 1
        await cluster.stop(behind)
        with ConsensusLog(tmp_path / behind) as log:
            assert log.recovered.snapshot is not None
            assert len(log.recovered.entries) <= 60
        restarted_again = await cluster.start(behind)
        await until(lambda: restarted_again.data == leader.data)


async def test_leader_without_majority_commits_nothing(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        first = await cluster.leader()
        leader = cluster.nodes[first]
        for name in [name for name in cluster.nodes if name != first]:
            await cluster.stop(name)
        assert await leader.driver.propose(b"x") is not None
        await until(lambda: leader.raft.leader is None)
        assert await leader.driver.propose(b"y") is None
        assert leader.data == []


def test_member_addresses_are_parsed_and_local_config_overrides_them() -> None:
    cluster = Cluster(name="c", members={"a": Member(host="::1", mesh_port=1, consensus_port=2)})
    membership = initial_membership(cluster).with_learner("b", Member(host="b.example", mesh_port=3).address)
    assert resolve_members(membership, cluster) == {
        "a": cluster.members["a"],
        "b": Member(host="b.example", mesh_port=3, consensus_port=7001),
    }
    moved = Cluster(name="c", members={"a": Member(host="10.0.0.1")})
    assert resolve_members(membership, moved)["a"].host == "10.0.0.1"
    for bad in ("", "host", "host 1", "host x 2", "host 0 2", " 1 2", "h 1 2 3"):
        with pytest.raises(RemoteError, match="invalid member address"):
            resolve_members(initial_membership(cluster).with_learner("z", bad), cluster)


def test_invalid_address_is_rejected_regardless_of_local_config(tmp_path: Path) -> None:
    """Otherwise a Byzantine leader could commit an entry that some nodes never accept."""
    cluster = free_cluster(3)
    invalid = Membership({**initial_membership(cluster).voters, "node2": "nowhere"}, {}, True)
    entry = Entry(1, 1, "members", encode_membership(invalid))
    # A node that joined a two-member cluster does not have the third member in its config file.
    fewer = Cluster(name="test", members={name: cluster.members[name] for name in ("node0", "node1")})
    results = [Node(each, "node0", tmp_path).driver._is_well_formed(entry) for each in (cluster, fewer)]
    assert results == [False, False]


async def test_two_node_cluster_transfers_leadership_shrinks_to_one_and_regrows(tmp_path: Path) -> None:
    async with LoopbackCluster(2, tmp_path) as cluster:
        first = cluster.nodes[await cluster.leader()]
        second = next(node for node in cluster.nodes.values() if node is not first)
        assert await first.driver.resign()
        await until(lambda: second.is_established_leader)
        # The leader removes itself. The remaining node leads, and has no transferee to resign to.
        await second.driver.remove_member(second.name)
        await until(lambda: first.is_established_leader and second.name not in first.driver.status().membership.names)
        await until(lambda: second.driver.status().membership.names == {first.name})
        assert not second.is_established_leader
        assert not await first.driver.resign()
        await commit_entries(first, 3)
        with pytest.raises(OperatorError, match="last voter"):
            await first.driver.remove_member(first.name)
        # The removed node rejoins with its existing log.
        await first.driver.add_member(second.name, cluster.cluster.members[second.name])
        await until(lambda: set(second.driver.status().membership.voters) == {first.name, second.name})
        await until(lambda: second.data == first.data)


async def test_removed_node_learns_of_removal_despite_message_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        removed = next(node for node in cluster.nodes.values() if node is not leader)
        await commit_entries(leader, 1)
        await until(lambda: all(node.data == leader.data for node in cluster.nodes.values()))  # all are caught up
        send = UdpTransport.send
        monkeypatch.setattr(
            UdpTransport,
            "send",
            lambda self, peer, content: None if peer == removed.name else send(self, peer, content),
        )
        await leader.driver.remove_member(removed.name)
        await until(lambda: removed.name not in leader.driver.status().membership.names)
        monkeypatch.undo()
        await until(lambda: removed.name not in removed.driver.status().membership.names)
        await until(lambda: removed.name not in removed.members)


def test_address_of_removed_peer_is_kept_for_grace_period() -> None:
    a, b = Member(host="a"), Member(host="b")
    peers, now = PeerAddresses(), Monotonic(0.0)
    peers.set_members({"a": a, "b": b}, now)
    peers.set_members({"a": a}, now)
    assert (peers.expire(now), peers.addresses) == (False, {"a": a, "b": b})
    peers.set_members({"a": a}, Monotonic(1.0))
    later = Monotonic(REMOVAL_GRACE_S)
    assert (peers.expire(later), peers.addresses, peers.expire(later)) == (True, {"a": a}, False)
    peers.set_members({"a": a, "b": a}, later)
    assert peers.addresses == {"a": a, "b": a}, "b rejoined at another address"


async def test_follower_removed_from_two_node_cluster_learns_of_removal(tmp_path: Path) -> None:
    async with LoopbackCluster(2, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        other = next(node for node in cluster.nodes.values() if node is not leader)
        await commit_entries(leader, 1)  # also commits the initial membership, which the first leader appends
        await leader.driver.remove_member(other.name)
        await until(lambda: leader.members == {leader.name})
        await until(lambda: other.driver.status().membership.names == {leader.name})
        await commit_entries(leader, 3)
