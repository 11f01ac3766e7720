"""The driver executes a ``Ready`` in order, on real disks: persist, send, report roles and apply, then respond."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.messages import (
    NULL_ENTRY_ID,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryId,
    Index,
    RequestVote,
    RequestVoteReply,
    SignedVote,
    decode,
)
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.snapshot import Compaction
from appliance.common.ids import NodeName, Term
from tests.unit.cluster.consensus.loopback import LoopbackCluster, Node, until

pytestmark = pytest.mark.timeout(60)

WRITE_DELAY_S = 0.02
"""Minimum duration of a write, to expose anything that does not wait for it."""


class OrderChecker:
    """Records what a node has persisted, and anything that it sent or applied too early."""

    def __init__(self, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
        self.node = node
        self.index: Index = 0
        self.applied: Index = 0
        self.vote: tuple[Term, NodeName | None] = (0, None)
        self.prepared: EntryId = NULL_ENTRY_ID
        self.violations: list[str] = []
        self.sent = 0
        self._save = node.driver._wal.save
        self._send = node.transport.send
        self._apply = node.on_committed
        monkeypatch.setattr(node.driver._wal, "save", self.save)
        monkeypatch.setattr(node.transport, "send", self.send)
        monkeypatch.setattr(node, "on_committed", self.apply)

    def save(
        self,
        state: HardState | None,
        compaction: Compaction | None,
        truncate_from: Index | None,
        entries: Sequence[Entry],
    ) -> None:
        time.sleep(WRITE_DELAY_S)
        self._save(state, compaction, truncate_from, entries)
        if state is not None:
            self.vote = state.term, state.voted_for
            self.prepared = NULL_ENTRY_ID if state.prepared_qc is None else state.prepared_qc.vote.point.entry_id
        if truncate_from is not None:
            self.index = truncate_from - 1
        if entries:
            self.index = entries[-1].index

    def send(self, peer: NodeName, content: bytes) -> None:
        message, is_durable = decode(content), True
        match message:
            case RequestVoteReply(is_pre_vote=False, granted=True):
                is_durable = self.vote == (message.term, peer)
            case RequestVote(is_pre_vote=False):
                is_durable = self.vote == (message.term, self.node.name)
            case AppendEntriesReply(accepted=True):
                is_durable = message.index <= self.index
            case AppendEntries():
                is_durable = message.previous.index + len(message.entries) <= self.index
            case SignedVote(vote) if vote.kind == "held":
                is_durable = vote.point.index <= self.index
            case SignedVote(vote):
                is_durable = vote.point.entry_id <= self.prepared
        if not is_durable:
            self.violations.append(f"{self.node.name} sends {message}")
        self.sent += 1
        self._send(peer, content)

    def apply(self, entries: tuple[Entry, ...]) -> None:
        if entries[-1].index > self.index:
            self.violations.append(f"{self.node.name} applies {entries[-1].index}, but only {self.index} is durable")
        for entry in entries:
            is_leader = self.node.roles[-1:] == [(Role.LEADER, entry.term, self.node.name)]
            if entry.kind == "leads" and entry.data == self.node.name.encode() and not is_leader:
                self.violations.append(f"{self.node.name} begins to lead term {entry.term} as {self.node.roles}")
        self.applied = entries[-1].index
        self._apply(entries)


def count_leader_changes(cluster: LoopbackCluster) -> int:
    terms = {term for node in cluster.nodes.values() for role, term, _ in node.roles if role is Role.LEADER}
    return len(terms) - 1


@pytest.mark.slow
async def test_nothing_is_sent_or_applied_before_it_is_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with LoopbackCluster(3, tmp_path) as cluster:
        watched = [OrderChecker(node, monkeypatch) for node in cluster.nodes.values()]
        # A leader rejects a batch during a transfer, and may reject or lose one after a stall of the process.
        while min(len(node.data) for node in cluster.nodes.values()) < 30 or count_leader_changes(cluster) < 2:
            leader = cluster.nodes[await cluster.leader()]
            await asyncio.gather(*[leader.driver.propose(b"x") for _ in range(15)])
            await until(lambda: len({node.driver.status().commit_index for node in cluster.nodes.values()}) == 1)
            await leader.transfer_leadership()
        assert min(one.applied for one in watched) > 20
        assert [each for one in watched for each in one.violations] == []
        assert min(one.sent for one in watched) > 0


async def test_single_node_reports_leadership_before_applying_first_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The whole election is in one ``Ready``."""
    async with LoopbackCluster(1, tmp_path) as cluster:
        (node,) = cluster.nodes.values()
        watched = OrderChecker(node, monkeypatch)
        await cluster.leader()
        await until(lambda: watched.applied > 0)
        assert watched.violations == []


async def test_propose_returns_only_after_entry_is_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with LoopbackCluster(1, tmp_path) as cluster:
        node = cluster.nodes[await cluster.leader()]
        watched = OrderChecker(node, monkeypatch)
        for index in (3, 4, 5):
            assert await node.driver.propose(b"x") == (index, 1)
            assert watched.index == index


async def test_restart_restores_snapshot_then_applies_later_entries(tmp_path: Path) -> None:
    async with LoopbackCluster(1, tmp_path, compact_after=8) as cluster:
        node = cluster.nodes[await cluster.leader()]
        for number in range(13):
            await node.driver.propose(b"%d" % number)
        await cluster.stop("node0")
        restarted = await cluster.start("node0")
        await cluster.leader()
        await until(lambda: len(restarted.data) >= 13)
        assert restarted.restore_count == 1
        assert restarted.data == [b"%d" % number for number in range(13)]
