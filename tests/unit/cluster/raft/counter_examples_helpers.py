"""What ``test_counter_examples.py`` shares with other tests."""

import random
from collections.abc import Iterable
from contextlib import suppress

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.messages import (
    AppendEntries,
    Entry,
    LogPoint,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    Vote,
)
from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.keys import VirtualKeys
from tests.unit.cluster.raft.byzantine_helpers import AttackedCluster


class DurableCluster(AttackedCluster):
    """Correct nodes with disks. Messages between them are queued until ``deliver_queued``."""

    def __init__(self, honest: str) -> None:
        self.honest = honest
        self.key = make_membership(honest + "e").key
        self.now = Monotonic(0.0)
        self.cut: set[NodeName] = set()
        self.attacker_inbox: list[tuple[NodeName, RaftMessage]] = []
        self.queue: list[tuple[NodeName, NodeName, RaftMessage]] = []
        self.committed: dict[NodeName, list[Entry]] = {name: [] for name in honest}
        self.disks = {name: Disk(make_membership(honest + "e")) for name in honest}
        self.nodes = {name: self._start(name) for name in honest}

    def _start(self, name: NodeName) -> Raft:
        disk = self.disks[name]
        return Raft(
            node=name,
            bootstrap=disk.bootstrap,
            settings=Consensus(),
            hard_state=disk.state,
            persisted=disk.open(),
            random=random.Random(name),
            now=self.now,
            keys=VirtualKeys(name),
        )

    def restart(self, name: NodeName) -> None:
        self.nodes[name] = self._start(name)

    def inject(self, message: RaftMessage, to: Iterable[NodeName] = "") -> None:
        for name in to or self.honest:
            with suppress(RemoteError):
                self.nodes[name].step("e", message, self.now)
        self.process_ready()

    def process_ready(self) -> None:
        for name, raft in self.nodes.items():
            ready = raft.ready()
            for step in self.disks[name].steps(ready):
                step()
            self.committed[name] += ready.committed
            self.attacker_inbox += [(name, message) for to, message in ready.messages if to == "e"]
            self.queue += [(name, to, message) for to, message in ready.messages if to != "e"]

    def deliver_queued(self) -> None:
        queue, self.queue = self.queue, []
        for source, to, message in queue:
            if not {source, to} & self.cut:
                self.nodes[to].step(source, message, self.now)
        self.process_ready()

    def elect(self, term: int, term_qc: QuorumCertificate | None = None) -> tuple[QuorumCertificate, QuorumCertificate]:
        """Have the attacker campaign until it is elected. Return its pre-vote QC and election QC."""
        for _ in range(400):
            self.inject(RequestVote(term, True, 9, term - 1, self.key, GENESIS, None, term_qc))
            pre_vote_qc = self.collect_qc(Vote("trial", self.key, GENESIS, term, "e"))
            self.inject(RequestVote(term, False, 9, term - 1, self.key, GENESIS, None, pre_vote_qc))
            election_qc = self.collect_qc(Vote("vote", self.key, GENESIS, term, "e"))
            if len(election_qc.signatures) > (len(self.honest) + 2) // 2:
                self.inject(election_qc)
                assert {(raft.leader, raft.term) for raft in self.nodes.values()} == {("e", term)}
                return pre_vote_qc, election_qc
            self.advance(0.05, self.honest)
        raise AssertionError("the attacker was not elected")

    def append(self, term: Term, before: LogPoint, *entries: Entry, to: str = "", members: bytes = b"") -> LogPoint:
        """Send entries as the leader, and return the resulting log point."""
        point = before
        for entry in entries:
            point = next_point(point, entry)
        self.inject(AppendEntries(term, before, members or self.key, entries, point.index), to)
        return point

    def commit(self, point: LogPoint, prepare_to: str, commit_to: str, members: bytes = b"") -> None:
        """Send the prepare QC for a log point to some nodes, then the commit QC to some."""
        self.inject(self.collect_qc(Vote("held", members or self.key, point)), prepare_to)
        self.inject(self.collect_qc(Vote("sure", members or self.key, point)), commit_to)


def leader_entry(term: Term, index: int = 1) -> Entry:
    """Return the first entry of the attacker's term."""
    return Entry(index, term, "leads", b"e")
