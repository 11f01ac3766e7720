"""Consensus on real UDP and real disks: elections, restarts, resignation, and a disk that fails."""

import asyncio
import contextlib
import errno
import os
import shutil
import time
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import ApplianceError, StateError
from appliance.common.ids import NodeName
from appliance.consensus.peers import LIVENESS_INTERVALS, PING_INTERVAL_RANGE_S
from appliance.raft.hash_chain import GENESIS
from appliance.raft.messages import AppendEntries, Entry, encode
from appliance.raft.ready import Role
from appliance.storage.wal import ConsensusLog
from tests.unit.consensus.loopback import PATIENT, BareKeys, Loopback, Node, claims_to_lead, free_cluster, until

pytestmark = pytest.mark.timeout(60)


async def test_three_nodes_elect_and_commit(tmp_path: Path) -> None:
    async with Loopback(3, tmp_path) as cluster:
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


async def test_a_lost_leader_is_replaced_and_comes_back_with_all_entries(tmp_path: Path) -> None:
    async with Loopback(3, tmp_path) as cluster:
        first = await cluster.leader()
        await cluster.nodes[first].driver.propose(b"one")
        await until(lambda: all(node.data == [b"one"] for node in cluster.nodes.values()))
        start = time.monotonic()
        await cluster.stop(first)
        second = await cluster.leader()
        print(f"new leader after {time.monotonic() - start:.2f} s")
        third = ({*cluster.nodes} - {first, second}).pop()
        await until(lambda: cluster.nodes[third].driver.status().leader == second)
        assert time.monotonic() - start > LIVENESS_INTERVALS * PING_INTERVAL_RANGE_S[0] or all(
            first not in cluster.nodes[node].driver.live_peers() for node in (second, third)
        )
        await cluster.nodes[second].driver.propose(b"two")
        again = await cluster.start(first)
        await until(lambda: again.data == [b"one", b"two"])
        assert again.driver.status().leader == second
        await until(lambda: first in cluster.nodes[second].driver.live_peers())


async def test_a_member_that_claims_the_last_term_ends_nothing(tmp_path: Path) -> None:
    async with Loopback(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        liar, victim = (cluster.nodes[name] for name in cluster.nodes if name != leader.name)
        for claim in claims_to_lead(liar.name, liar.driver.status().membership, BareKeys(liar.name).sign):
            for node in (leader, victim):
                liar.lanes.send(node.name, claim)
        await leader.driver.propose(b"after it")
        await until(lambda: all(node.data == [b"after it"] for node in cluster.nodes.values()))
        assert all(node.driver.status().term < 10 for node in cluster.nodes.values())


async def test_what_no_correct_leader_proposes_is_never_committed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Loopback(3, tmp_path) as cluster:
        liar = cluster.nodes[await cluster.leader()]
        others = [node for node in cluster.nodes.values() if node is not liar]
        for node in others:
            node.refused.add(b"bad")
        await liar.driver.propose(b"bad")
        await until(lambda: any(node.settled for node in others))
        assert f"consensus refuses a message of {liar.name}: an entry that no correct leader proposes" in caplog.text
        await next(node for node in others if node.settled).driver.propose(b"good")
        await until(lambda: all(node.data == [b"good"] for node in cluster.nodes.values()))


async def test_an_entry_waits_until_a_majority_has_what_it_needs(tmp_path: Path) -> None:
    async with Loopback(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        second, third = (node for node in cluster.nodes.values() if node is not leader)
        for node in (second, third):
            node.lacking.add(b"x")
        place = await leader.driver.propose(b"x")
        assert place is not None
        await until(lambda: all(node.driver.status().last_index == place[0] for node in cluster.nodes.values()))
        began = time.monotonic()
        await until(lambda: time.monotonic() - began > PATIENT.election_timeout_s)
        assert leader.settled
        assert leader.data == []
        second.lacking.clear()
        await until(lambda: all(node.data == [b"x"] for node in cluster.nodes.values()))


async def test_a_member_that_sends_nonsense_is_named_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with Loopback(3, tmp_path) as cluster:
        await cluster.leader()
        nonsense = AppendEntries(1, GENESIS, b"", (Entry(5, 1, "data", b""),))
        for _ in range(3):
            cluster.nodes["node2"].lanes.send("node0", encode(nonsense))
        await until(lambda: cluster.nodes["node0"].driver.rejected_counts["node2"] == 3)
        assert caplog.messages == [
            "consensus refuses a message of node2: entries that don't follow one another; "
            "this node can't tell whether that one runs another version, is damaged, or lies: "
            "compare the versions first (p2pfl-node status), then read its log"
        ]


async def test_resignation_hands_over_by_turns(tmp_path: Path) -> None:
    async with Loopback(3, tmp_path) as cluster:
        leaders = [await cluster.leader()]
        for _ in range(2):
            await until(lambda: len(cluster.nodes[leaders[-1]].driver.live_peers()) == 2)
            # It hands over to nobody who lacks a committed entry.
            await until(lambda: len({node.driver.status().commit_index for node in cluster.nodes.values()}) == 1)
            node = cluster.nodes[leaders[-1]]
            assert await node.driver.resign()
            await until(lambda node=node: not node.settled)  # type: ignore[misc]
            leaders.append(await cluster.leader())
        assert len(set(leaders)) == 3


async def test_a_lone_node_leads_and_does_not_resign(tmp_path: Path) -> None:
    async with Loopback(1, tmp_path) as cluster:
        node = cluster.nodes[await cluster.leader()]
        assert await node.driver.propose(b"x") == (3, 1)
        assert not await node.driver.resign()
        assert not await node.driver.transfer_leadership()
        assert node.data == [b"x"]
    async with Loopback(1, tmp_path) as cluster:
        await until(lambda: cluster.nodes["node0"].data == [b"x"])


async def test_a_failed_write_ends_the_driver_and_acknowledges_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Loopback(1, tmp_path) as cluster:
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


async def test_a_slow_disk_does_not_block_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Loopback(1, tmp_path) as cluster:
        node = cluster.nodes[await cluster.leader()]
        real, turns = ConsensusLog.save, 0

        def slow(log: ConsensusLog, *arguments: object) -> None:
            time.sleep(0.2)
            real(log, *arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(ConsensusLog, "save", slow)
        proposal = asyncio.create_task(node.driver.propose(b"slow"))
        while not proposal.done():
            turns += 1
            await asyncio.sleep(0)
        assert turns > 100
        assert node.data == [b"slow"]


async def test_a_leader_with_a_slow_disk_stays_the_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Loopback(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        term, real = leader.driver.status().term, ConsensusLog.save

        def slow(log: ConsensusLog, *arguments: object) -> None:
            if log is leader.driver._wal:
                time.sleep(1.2)
            real(log, *arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(ConsensusLog, "save", slow)
        await leader.driver.propose(b"slow")
        await until(lambda: all(node.data == [b"slow"] for node in cluster.nodes.values()))
        assert leader.settled
        assert leader.driver.status().term == term


async def test_a_folder_in_use_is_refused_and_an_ended_driver_answers_nothing(tmp_path: Path) -> None:
    cluster = free_cluster(1)
    first = Node(cluster, "node0", tmp_path)
    async with first.driver:
        with pytest.raises(StateError, match="used by another process"):
            await Node(cluster, "node0", tmp_path).driver.__aenter__()
    with pytest.raises(ApplianceError, match="has ended"):
        await first.driver.propose(b"x")
    await first.driver.wait()


async def signed_by_two(cluster: Loopback) -> tuple[NodeName, NodeName, NodeName]:
    """Have the leader and one other node sign an entry, and the third one know that. Return the three in this order."""
    leader = await cluster.leader()
    second, third = sorted(cluster.nodes.keys() - {leader})
    await cluster.stop(third)
    await cluster.nodes[leader].driver.propose(b"one")
    await cluster.start(third)
    await until(lambda: all(node.data == [b"one"] for node in cluster.nodes.values()))
    return leader, second, third


async def empty(cluster: Loopback, name: NodeName) -> None:
    """Have a node begin with an empty folder."""
    if name in cluster.nodes:
        await cluster.stop(name)
    shutil.rmtree(cluster.folder / name)
    await cluster.start(name)


async def test_the_vote_of_an_emptied_node_counts_only_beside_all_others(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It may have forgotten what it signed; here an entry that the third node could have missed."""
    async with Loopback(3, tmp_path) as cluster:
        leader, emptied, third = await signed_by_two(cluster)
        await cluster.stop(leader)
        await empty(cluster, emptied)
        await until(lambda: bool(cluster.nodes[third].driver.faults))
        assert cluster.nodes[third].driver.faults.keys() == {f"log of {emptied}"}
        assert f"log of {emptied}: it went back from entry 3 to entry 0" in caplog.text
        began = time.monotonic()
        await until(lambda: time.monotonic() - began > 3 * PATIENT.election_timeout_s)
        assert all(node.driver.status().leader is None for node in cluster.nodes.values())
        await cluster.start(leader)
        await until(lambda: all(node.data == [b"one"] for node in cluster.nodes.values()))


async def test_an_emptied_node_is_named_and_filled_again(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    async with Loopback(3, tmp_path) as cluster:
        leader, emptied, _ = await signed_by_two(cluster)
        await empty(cluster, emptied)
        await until(lambda: cluster.nodes[emptied].data == [b"one"])
        await until(lambda: f"log of {emptied}: it is in order again" in caplog.text)
        assert f"log of {emptied}: it went back from entry 3 to entry 0: somebody emptied its folder" in caplog.text
        await until(lambda: not cluster.nodes[leader].driver.faults)


async def test_a_node_that_cannot_sign_reports_it_until_the_next_election(tmp_path: Path) -> None:
    async with Loopback(3, tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        other, ahead = (name for name in cluster.nodes if name != leader.name)
        await cluster.stop(ahead)
        with contextlib.closing(ConsensusLog(tmp_path / ahead)) as log:
            term = leader.driver.status().term + 1
            log.save(msgspec.structs.replace(log.hard_state, term=term, voted_for=other, risen=None), None, None, ())
        node = await cluster.start(ahead)
        await until(lambda: "signs nothing until the next election" in node.driver.faults.get("signing", ""))
        assert await leader.driver.resign()
        await until(lambda: node.driver.status().leader is not None and not node.driver.faults)
