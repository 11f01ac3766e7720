"""What ``test_byzantine.py`` shares with other tests."""

import random
from collections.abc import Iterable

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    SignedVote,
    Vote,
)
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.snapshot import PersistedLog
from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.byzantine import is_well_formed
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.keys import VirtualKeys

ATTACKER_KEYS = VirtualKeys("e")
KEY = make_membership("abcde").key


class AttackedCluster:
    """Four correct nodes in one process. Messages arrive immediately, except to or from a partitioned node."""

    def __init__(self) -> None:
        self.now = Monotonic(0.0)
        self.cut: set[NodeName] = set()
        self.attacker_inbox: list[tuple[NodeName, RaftMessage]] = []
        self.committed: dict[NodeName, list[Entry]] = {name: [] for name in "abcd"}
        self.nodes = {name: self._start(name) for name in "abcd"}

    def _start(self, name: NodeName) -> Raft:
        disk = Disk(make_membership("abcde"))
        return Raft(
            node=name,
            bootstrap=disk.bootstrap,
            settings=Consensus(),
            hard_state=disk.state,
            persisted=PersistedLog(),
            random=random.Random(name),
            now=self.now,
            keys=VirtualKeys(name),
            is_well_formed=is_well_formed,
        )

    def inject(self, message: RaftMessage, to: Iterable[NodeName] = "abcd") -> None:
        """Deliver a message from the attacker."""
        for name in to:
            self.nodes[name].step("e", message, self.now)
        self.process_ready()

    def process_ready(self) -> None:
        busy = True
        while busy:
            busy = False
            for name, raft in self.nodes.items():
                ready = raft.ready()
                self.committed[name] += ready.committed
                for to, message in ready.messages:
                    busy = True
                    if to == "e":
                        self.attacker_inbox.append((name, message))
                        self._cooperate(name, message)
                    elif not {name, to} & self.cut:
                        self.nodes[to].step(name, message, self.now)

    def _cooperate(self, name: NodeName, message: RaftMessage) -> None:
        """Have the attacker sign everything that correct candidates and leaders request."""
        if isinstance(message, RequestVote):
            signature = ATTACKER_KEYS.sign(encode_vote(message.to_vote(name)))
            self.nodes[name].step("e", RequestVoteReply(message.term, message.is_pre_vote, True, signature), self.now)
        if isinstance(message, AppendEntries):
            index = message.previous.index + len(message.entries)
            self.nodes[name].step("e", AppendEntriesReply(message.term, True, index, 0), self.now)
            point = self.nodes[name].log.point_at(message.target_index)
            for vote in () if point is None else (Vote("held", KEY, point), Vote("sure", KEY, point)):
                self.nodes[name].step("e", SignedVote(vote, ATTACKER_KEYS.sign(encode_vote(vote))), self.now)

    def advance(self, seconds: float, names: Iterable[NodeName] = "abcd") -> None:
        for _ in range(int(seconds / 0.05)):
            self.now = Monotonic(self.now + 0.05)
            for name in names:
                if self.now >= self.nodes[name].next_deadline:
                    self.nodes[name].tick(self.now)
            self.process_ready()

    def collect_qc(self, vote: Vote) -> QuorumCertificate:
        """Return the best certificate that the attacker can build: its own signature and those that it received."""
        signatures = {"e": ATTACKER_KEYS.sign(encode_vote(vote))}
        for name, message in self.attacker_inbox:
            signature = message.signature if isinstance(message, SignedVote | RequestVoteReply) else b""
            if signature and VirtualKeys(name).verify(name, encode_vote(vote), signature):
                signatures[name] = signature
        return QuorumCertificate(vote, signatures)

    def elect_attacker(self) -> None:
        """Elect the attacker through a regular election."""
        self.inject(RequestVote(1, True, 0, 0, KEY, GENESIS, None, None))
        pre_vote_qc = self.collect_qc(Vote("trial", KEY, GENESIS, 1, "e"))
        self.inject(RequestVote(1, False, 0, 0, KEY, GENESIS, None, pre_vote_qc))
        self.inject(self.collect_qc(Vote("vote", KEY, GENESIS, 1, "e")))
