"""The consensus driver on real UDP and real disks: elections, restarts, resignation and disk failures."""

import asyncio
import contextlib
import errno
import os
import re
import shutil
import time
from pathlib import Path

import msgspec
import pytest

from appliance.cluster.consensus.peer_liveness import LIVENESS_INTERVALS, PING_INTERVAL_RANGE_S
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.messages import AppendEntries, Entry, encode
from appliance.cluster.raft.ready import Role
from appliance.common.errors import ApplianceError, StateError
from appliance.common.ids import NodeName
from tests.unit.cluster.consensus.loopback import (
    RELAXED_SETTINGS,
    CertificateFreeKeys,
    LoopbackCluster,
    Node,
    forge_leadership_claims,
    free_cluster,
    until,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(60)]


async def test_three_nodes_elect_and_commit(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        proposals = [leader.driver.propose(b"%d" % number) for number in range(50)]
        assert None not in await asyncio.gather(*proposals)
        expected = [b"%d" % number for number in range(50)]
        await until(lambda: all(node.data == expected for node in cluster.nodes.values()))
        await until(lambda: all(len(node.driver.live_peers()) == 2 for node in cluster.nodes.values()))
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        assert await follower.driver.propose(b"x") is None
        assert not await follower.driver.resign()
        assert leader.roles[-1][0] is Role.LEADER
        with pytest.raises(ValueError, match="262144"):
            await leader.driver.propose(bytes(262145))


async def test_stopped_leader_is_replaced_and_catches_up_after_restart(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        first = await cluster.leader()
        await cluster.nodes[first].driver.propose(b"one")
        await until(lambda: all(node.data == [b"one"] for node in cluster.nodes.values()))
        start = time.monotonic()
        await cluster.stop(first)
        second = await cluster.leader()
        print(f"new leader after {time.monotonic() - start:.2f} s")
        third = ({*cluster.nodes} - {first, second}).pop()
        await until(lambda: cluster.nodes[third].raft.leader == second)
        assert time.monotonic() - start > LIVENESS_INTERVALS * PING_INTERVAL_RANGE_S[0] or all(
            first not in cluster.nodes[node].driver.live_peers() for node in (second, third)
        )
        await cluster.nodes[second].driver.propose(b"two")
        restarted = await cluster.start(first)
        await until(lambda: restarted.data == [b"one", b"two"])
        assert restarted.raft.leader == second
        await until(lambda: first in cluster.nodes[second].driver.live_peers())


async def test_forged_claim_to_max_term_does_not_disrupt_cluster(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        byzantine, victim = (cluster.nodes[name] for name in cluster.nodes if name != leader.name)
        for message in forge_leadership_claims(
            byzantine.name, byzantine.driver.status().membership, CertificateFreeKeys(byzantine.name).sign
        ):
            for node in (leader, victim):
                byzantine.transport.send(node.name, message)
        await leader.driver.propose(b"after it")
        await until(lambda: all(node.data == [b"after it"] for node in cluster.nodes.values()))
        assert all(node.driver.status().term < 10 for node in cluster.nodes.values())


async def test_malformed_entry_is_never_committed_and_its_leader_is_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        byzantine = cluster.nodes[await cluster.leader()]
        others = [node for node in cluster.nodes.values() if node is not byzantine]
        for node in others:
            node.malformed.add(b"bad")
        await byzantine.driver.propose(b"bad")
        await until(lambda: any(node.is_established_leader for node in others))
        assert re.search(rf"from {byzantine.name}: .*no correct leader", caplog.text)
        await next(node for node in others if node.is_established_leader).driver.propose(b"good")
        await until(lambda: all(node.data == [b"good"] for node in cluster.nodes.values()))


async def test_entry_is_committed_only_once_majority_can_validate_it(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        second, third = (node for node in cluster.nodes.values() if node is not leader)
        for node in (second, third):
            node.unverifiable.add(b"x")
        position = await leader.driver.propose(b"x")
        assert position is not None
        await until(lambda: all(node.driver.status().last_index == position[0] for node in cluster.nodes.values()))
        started_at = time.monotonic()
        await until(lambda: time.monotonic() - started_at > RELAXED_SETTINGS.election_timeout_s)
        assert leader.is_established_leader
        assert leader.data == []
        second.unverifiable.clear()
        await until(lambda: all(node.data == [b"x"] for node in cluster.nodes.values()))


async def test_repeated_invalid_messages_from_one_peer_are_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        await cluster.leader()
        invalid = AppendEntries(1, GENESIS, b"", (Entry(5, 1, "data", b""),))
        for _ in range(3):
            cluster.nodes["node2"].transport.send("node0", encode(invalid))
        await until(lambda: cluster.nodes["node0"].driver.rejected_counts["node2"] == 3)
        (logged,) = caplog.messages
        assert all(part in logged for part in ("rejected", "node2", "out of sequence", "p2pfl-node status"))


async def test_resignation_rotates_leadership_through_all_nodes(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        leaders = [await cluster.leader()]
        for _ in range(2):
            await until(lambda: len(cluster.nodes[leaders[-1]].driver.live_peers()) == 2)
            # Leadership is not transferred to a node that lacks a committed entry.
            await until(lambda: len({node.driver.status().commit_index for node in cluster.nodes.values()}) == 1)
            node = cluster.nodes[leaders[-1]]
            assert await node.driver.resign()
            await until(lambda node=node: not node.is_established_leader)  # type: ignore[misc]
            leaders.append(await cluster.leader())
        assert len(set(leaders)) == 3


async def test_single_node_leads_and_cannot_resign(tmp_path: Path) -> None:
    async with LoopbackCluster(1, tmp_path) as cluster:
        node = cluster.nodes[await cluster.leader()]
        assert await node.driver.propose(b"x") == (3, 1)
        assert not await node.driver.resign()
        assert not await node.transfer_leadership()
        assert node.data == [b"x"]
    async with LoopbackCluster(1, tmp_path) as cluster:
        await until(lambda: cluster.nodes["node0"].data == [b"x"])


async def test_failed_write_stops_driver_and_acknowledges_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LoopbackCluster(1, tmp_path) as cluster:
        node = cluster.nodes.pop(await cluster.leader())

        def fail(*_: object) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(os, "fdatasync", fail)
        with pytest.raises(StateError, match="the disk is full"):
            await node.driver.propose(b"never")
        with pytest.raises(StateError, match="the disk is full"):
            await node.driver.wait()
        with pytest.raises(StateError, match="the disk is full"):
            await node.stop()
        assert node.data == []


async def test_slow_disk_does_not_block_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with LoopbackCluster(1, tmp_path) as cluster:
        node = cluster.nodes[await cluster.leader()]
        real_save, iterations = ConsensusLog.save, 0

        def slow(log: ConsensusLog, *arguments: object) -> None:
            time.sleep(0.2)
            real_save(log, *arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(ConsensusLog, "save", slow)
        proposal = asyncio.create_task(node.driver.propose(b"slow"))
        while not proposal.done():
            iterations += 1
            await asyncio.sleep(0)
        assert iterations > 100
        assert node.data == [b"slow"]


async def test_leader_with_slow_disk_keeps_leadership(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        term, real_save = leader.driver.status().term, ConsensusLog.save

        def slow(log: ConsensusLog, *arguments: object) -> None:
            if log is leader.driver._wal:
                time.sleep(1.2)
            real_save(log, *arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(ConsensusLog, "save", slow)
        await leader.driver.propose(b"slow")
        await until(lambda: all(node.data == [b"slow"] for node in cluster.nodes.values()))
        assert leader.is_established_leader
        assert leader.driver.status().term == term


async def test_directory_in_use_is_rejected_and_stopped_driver_rejects_proposals(tmp_path: Path) -> None:
    cluster = free_cluster(1)
    first = Node(cluster, "node0", tmp_path)
    async with first.driver:
        with pytest.raises(StateError, match="in use"):
            await Node(cluster, "node0", tmp_path).driver.__aenter__()
    with pytest.raises(ApplianceError, match="has stopped"):
        await first.driver.propose(b"x")
    await first.driver.wait()


async def commit_with_two_signers(cluster: LoopbackCluster) -> tuple[NodeName, NodeName, NodeName]:
    """Commit an entry that two nodes sign and the third only learns. Return (leader, other signer, third node)."""
    leader = await cluster.leader()
    second, third = sorted(cluster.nodes.keys() - {leader})
    await cluster.stop(third)
    await cluster.nodes[leader].driver.propose(b"one")
    await cluster.start(third)
    await until(lambda: all(node.data == [b"one"] for node in cluster.nodes.values()))
    return leader, second, third


async def wipe(cluster: LoopbackCluster, name: NodeName) -> None:
    """Restart a node with an empty state directory."""
    if name in cluster.nodes:
        await cluster.stop(name)
    shutil.rmtree(cluster.directory / name)
    await cluster.start(name)


async def test_vote_of_wiped_node_counts_only_if_all_other_nodes_vote(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The wiped node has forgotten what it signed: here, an entry that the third node could have missed."""
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader, wiped, third = await commit_with_two_signers(cluster)
        await cluster.stop(leader)
        await wipe(cluster, wiped)
        await until(lambda: any(cluster.nodes[third].driver.find_faults()))
        assert {fault.area for fault in cluster.nodes[third].driver.find_faults()} == {f"log of {wiped}"}
        assert re.search(rf"log of {wiped}: .*rolled back .*entry 3 .*entry 0", caplog.text)
        started_at = time.monotonic()
        await until(lambda: time.monotonic() - started_at > 3 * RELAXED_SETTINGS.election_timeout_s)
        assert all(node.raft.leader is None for node in cluster.nodes.values())
        await cluster.start(leader)
        await until(lambda: all(node.data == [b"one"] for node in cluster.nodes.values()))


async def test_wiped_node_is_reported_and_catches_up(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader, wiped, _ = await commit_with_two_signers(cluster)
        await wipe(cluster, wiped)
        await until(lambda: cluster.nodes[wiped].data == [b"one"])
        await until(lambda: f"log of {wiped}: the fault has cleared" in caplog.text)
        assert re.search(rf"log of {wiped}: .*rolled back .*entry 3 .*entry 0", caplog.text)
        await until(lambda: not any(cluster.nodes[leader].driver.find_faults()))


async def test_node_in_later_term_reports_signing_fault_until_next_election(tmp_path: Path) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        other, ahead = (name for name in cluster.nodes if name != leader.name)
        await cluster.stop(ahead)
        with contextlib.closing(ConsensusLog(tmp_path / ahead)) as log:
            term = leader.driver.status().term + 1
            log.save(msgspec.structs.replace(log.hard_state, term=term, voted_for=other, term_qc=None), None, None, ())
        node = await cluster.start(ahead)
        await until(lambda: any(fault.area == "signing" for fault in node.driver.find_faults()))
        assert await leader.driver.resign()
        await until(lambda: node.raft.leader is not None and not any(node.driver.find_faults()))
