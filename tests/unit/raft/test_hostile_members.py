"""Fuzzes a core with hostile messages: it raises RemoteError or continues, and never reverts a committed entry."""

import contextlib
import random
from collections.abc import Callable

import pytest

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import MAX_TERM, Monotonic, NodeName, Term
from appliance.common.settings import Consensus
from appliance.raft.core import Raft
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import GENESIS, unchained_point
from appliance.raft.membership import Membership, bootstrap_alternatives, encode_membership
from appliance.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    CertifiedConfigChange,
    Entry,
    EntryKind,
    Hash,
    Index,
    LogPoint,
    Ping,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    SignedVote,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    decode,
    encode,
)
from appliance.raft.quorum_certificates import encode_vote
from appliance.raft.ready import Role
from appliance.raft.snapshot import Snapshot, decode_snapshot, encode_snapshot
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.keys import VirtualKeys
from tests.unit.raft.harness import T0, TIMEOUT, Bench, led, members, signed

ALONE = Membership({"b": ""}, {"a": ""})
MEMBERSHIPS = [members(4, guarded=True), members(3, guarded=True), members(5, guarded=True), members(4), ALONE]
CONTENTS: list[tuple[EntryKind, bytes]] = [
    *(("data", b"%d" % number) for number in range(20)),
    ("leads", b"b"),
    ("no-op", b"b"),
    ("members", b"none"),
    *(("members", encode_membership(each)) for each in MEMBERSHIPS),
]


class Victim:
    """One correct node, a, with its disk. All other nodes collude, and send arbitrary signed messages."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.now = T0
        self.disk = Disk(self.chance.choice(MEMBERSHIPS[:4]))
        self.committed: dict[Index, Entry] = {}
        self.start()

    def start(self) -> None:
        """Restart from the disk. The commit index alone is not fsynced, so a hostile leader may rewrite the rest."""
        self.committed = {index: entry for index, entry in self.committed.items() if index <= self.disk.state.commit}
        self.raft = Raft(
            node="a",
            bootstrap=self.disk.bootstrap,
            settings=Consensus(),
            hard_state=self.disk.state,
            persisted=self.disk.open(),
            random=self.chance,
            now=self.now,
            keys=VirtualKeys("a"),
            alternatives=bootstrap_alternatives(self.disk.bootstrap, "a", "a"),
        )

    def live(self) -> None:
        """Run one random event, execute its ``Ready``, and check the invariants."""
        event = self.chance.choices([self.hear, self.wait, self.be_asked, self.install, self.start], [20, 4, 4, 1, 1])
        with contextlib.suppress(RemoteError, OperatorError):
            event[0]()
        ready = self.raft.ready()
        for step in self.disk.steps(ready):
            step()
        for _, message in ready.messages:
            assert decode(encode(message)) == message
        log = self.raft.log
        for entry in log.entries(log.compacted_index + 1, log.commit):
            assert self.committed.setdefault(entry.index, entry) == entry
        assert log.commit >= max(self.committed, default=0)

    def hear(self) -> None:
        """Deliver a random decodable message, usually one that is plausible in the current state."""
        leader = self.raft.leader if self.chance.random() < 0.7 else None
        sender = leader or self.chance.choice("bcd")
        self.raft.step(sender, decode(encode(self.message(sender))), self.now)

    def wait(self) -> None:
        self.now = Monotonic(self.now + self.chance.choice([0.1, 1.0, 3.0]) * TIMEOUT)
        self.raft.tick(self.now)

    def be_asked(self) -> None:
        """Make a random call that the node's driver could make."""
        raft, log, now = self.raft, self.raft.log, self.now
        questions: list[Callable[[], object]] = [
            lambda: raft.propose(b"z", now),
            lambda: raft.add_learner("f", "f", now),
            lambda: raft.remove_member("c", now),
            lambda: raft.enable_bft(now),
            lambda: raft.transfer_leadership(now),
            lambda: raft.resign(now),
            lambda: raft.on_peer_disconnected("b", now),
            lambda: raft.amnesia_faults,
            raft.revoke_lease,
            raft.keep_alive,
        ]
        if log.commit > (0 if log.snapshot is None else log.snapshot.index):
            questions += 5 * [lambda: raft.compact(raft.log.commit, b"", keep=self.chance.randint(0, 2))]
        self.chance.choice(questions)()

    def install(self) -> None:
        """Install a snapshot. It extends the local log, because snapshot contents are not certified."""
        index, term = self.raft.log.last_index + self.chance.randint(1, 3), max(1, self.raft.term)
        snapshot = Snapshot(index, term, members(4), {"b": 1}, "b", {}, b"", self.chance.choice([b"", bytes(32)]))
        self.raft.install_snapshot(self.raft.leader or "b", decode_snapshot(encode_snapshot(snapshot)), self.now)

    # --- message generators -------------------------------------------------------------------------------------------

    def term(self) -> Term:
        """Return a random term, usually close to the node's."""
        near = self.chance.choice([self.raft.term, self.raft.term, self.raft.log.last_term, 0, MAX_TERM])
        return min(max(0, near + self.chance.choice([0, 0, 0, 1, 1, -1])), MAX_TERM)

    def index(self) -> Index:
        """Return a random index, usually close to one of the log's."""
        log = self.raft.log
        near = self.chance.choice([log.compacted_index, log.commit, log.last_index, log.last_index, 0, 2**62 - 1])
        return min(max(0, near + self.chance.choice([0, 0, 0, 1, -1, -2])), 2**62 - 1)

    def mark(self) -> LogPoint:
        """Return a random log point, usually one from the log."""
        known = self.raft.log.point_at(self.index())
        if known is not None and self.chance.random() < 0.9:
            return known
        return self.chance.choice(
            [GENESIS, unchained_point((self.term(), self.index())), LogPoint(1, self.index(), b"")]
        )

    def key(self) -> Hash:
        return self.raft.voters.key if self.chance.random() < 0.9 else self.chance.choice(MEMBERSHIPS).key

    def near(self) -> Term:
        """Return a term for a QC, at most two ahead, because a valid QC could move the node to the maximum term."""
        return min(self.term(), self.raft.term + 2)

    def proof(self, kind: str, node: NodeName) -> QuorumCertificate:
        """Return a certificate with enough signatures, or with too few."""
        signers = self.chance.choice(["bcde", "bcde", "bcde", "b", ""])
        if kind in {"held", "sure"}:
            return signed(Vote(kind, self.key(), self.mark()), *signers)  # type: ignore[arg-type]
        return signed(Vote(kind, self.key(), self.mark(), self.near(), node), *signers)  # type: ignore[arg-type]

    def message(self, sender: NodeName) -> RaftMessage:
        """Return a random message, usually one that advances the node's state."""
        chance, flag, raft = self.chance, self.chance.random() < 0.5, self.raft
        kinds: list[Callable[[], RaftMessage]] = [
            lambda: self.append_entries(sender),
            lambda: self.proof(chance.choice(["trial", "held", "sure", "sure"]), sender),
            lambda: self.proof("vote", sender),
            lambda: self.request(sender),
            lambda: self.vote(sender),
            lambda: AppendEntriesReply(self.term(), flag, self.index(), self.index(), self.mark().entry_id, not flag),
            lambda: self.signature(sender),
            lambda: SnapshotOffer(self.term(), self.index()),
            lambda: TimeoutNow(self.term(), chance.choice("abc")),
            lambda: Ping(chance.randbytes(1), self.mark().entry_id),
            self.change,
        ]
        if chance.random() < 0.3:
            return chance.choice(kinds)()
        if raft.role is Role.CANDIDATE:
            return self.vote(sender)
        if raft.role is Role.LEADER:
            return self.signature(sender)
        return self.proof("vote", sender) if raft.leader is None else chance.choice(kinds[:2])()

    def request(self, sender: NodeName) -> RequestVote:
        trial, mark, term = self.chance.random() < 0.5, self.mark(), self.near()
        proven = signed(Vote("sure", self.key(), mark), *"bcde") if self.chance.random() < 0.8 else None
        risen = signed(Vote("trial", self.key(), mark, max(0, term - trial), sender), *"bcde")
        return RequestVote(term, trial, self.index(), self.term(), self.key(), mark, proven, risen)

    def vote(self, sender: NodeName) -> RequestVoteReply:
        """Reply to the node's vote request, if it has one."""
        candidacy, granted = self.raft._roles.campaign, self.chance.random() < 0.7
        if candidacy is None:
            return RequestVoteReply(self.term(), granted, not granted, b"", self.mark().entry_id, self.index())
        asked = candidacy.request
        signature = VirtualKeys(sender).sign(encode_vote(asked.to_vote("a")))
        return RequestVoteReply(asked.term, asked.trial, granted, signature, self.mark().entry_id, self.index())

    def signature(self, sender: NodeName) -> SignedVote:
        claim = Vote("held" if self.chance.random() < 0.5 else "sure", self.key(), self.mark())
        return SignedVote(claim, VirtualKeys(sender).sign(encode_vote(claim)))

    def append_entries(self, sender: NodeName) -> AppendEntries:
        previous, term = self.mark(), self.term()
        terms = sorted(
            max(1, self.chance.choice([previous.term, term, term])) for _ in range(self.chance.randint(0, 5))
        )
        entries: list[Entry] = []
        for index, each in enumerate(terms, previous.index + 1):
            begins = each != (entries[-1].term if entries else previous.term)
            content = ("leads", sender.encode()) if begins else self.chance.choice(CONTENTS)
            entries.append(Entry(index, each, *content))  # type: ignore[arg-type]
        wanted = self.chance.choice([previous.index + len(entries), self.index()])
        return AppendEntries(term, previous, self.key(), tuple(entries), wanted)

    def change(self) -> CertifiedConfigChange:
        before = self.mark()
        entry = Entry(min(before.index + 1, 2**62 - 1), max(1, before.term), *self.chance.choice(CONTENTS))
        return CertifiedConfigChange(before, entry, (), self.proof("sure", "b"))


@pytest.mark.parametrize("group", range(5))
def test_hostile_messages_never_crash_core_or_revert_commits(group: int) -> None:
    for seed in range(200 * group, 200 * (group + 1)):
        victim = Victim(seed)
        try:
            for _ in range(100):
                victim.live()
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error!r}") from error


FAR = [
    RequestVote(MAX_TERM, True, 0, 0, members(4).key, GENESIS, None, None),
    RequestVote(MAX_TERM, False, 0, 0, members(4).key, GENESIS, None, None),
    RequestVoteReply(MAX_TERM, True, False),
    RequestVoteReply(MAX_TERM, False, True),
    AppendEntries(MAX_TERM, GENESIS, members(4).key),
    AppendEntriesReply(MAX_TERM, False, 0, 0),
    SnapshotOffer(MAX_TERM, 0),
    TimeoutNow(MAX_TERM, "d"),
    Ping(b"", (MAX_TERM, 1)),
    signed(Vote("trial", members(4).key, GENESIS, MAX_TERM, "d"), "d"),
    signed(Vote("vote", members(4).key, GENESIS, MAX_TERM, "d"), "d"),
]


@pytest.mark.parametrize("message", FAR, ids=lambda message: type(message).__name__)
def test_single_member_cannot_inflate_term(message: RaftMessage) -> None:
    bench = led(4)
    bench.refused = []
    bench.down = {"d"}  # so that it sends nothing else
    for name in "abc":
        bench._deliver("d", name, message)
    bench.pass_time(10 * TIMEOUT)
    bench.propose("a", b"after it")
    assert all(bench.data(name) == [b"after it"] for name in "abc")
    assert {bench.nodes[name].term for name in "abc"} == {1}


def test_nodes_from_version_0_1_with_distant_terms_converge() -> None:
    """Their terms have no QC."""
    bench = Bench(3, states={"b": HardState(300), "c": HardState(900)})
    bench.pass_time(10 * TIMEOUT)
    (leader,) = bench.leaders()
    bench.propose(leader, b"x")
    assert {raft.term for raft in bench.nodes.values()} == {bench.nodes[leader].term}
    assert all(bench.data(name) == [b"x"] for name in "abc")
