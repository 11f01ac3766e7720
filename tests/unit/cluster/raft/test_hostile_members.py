"""Fuzzes a core with hostile messages: it raises RemoteError or continues, and never reverts a committed entry."""

import contextlib
import random
from collections.abc import Callable

import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS, unchained_point
from appliance.cluster.raft.membership import Membership, bootstrap_alternatives, encode_membership
from appliance.cluster.raft.messages import (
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
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.snapshot import Snapshot, decode_snapshot, encode_snapshot
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import MAX_TERM, Monotonic, NodeName, Term
from appliance.protocol.settings import Consensus
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.keys import VirtualKeys
from tests.unit.cluster.raft.harness import T0, TIMEOUT, RaftCluster, cluster_with_leader, make_qc, make_voters

pytestmark = pytest.mark.slow

SINGLE_VOTER = Membership({"b": ""}, {"a": ""})
MEMBERSHIPS = [
    make_voters(4, bft_mode=True),
    make_voters(3, bft_mode=True),
    make_voters(5, bft_mode=True),
    make_voters(4),
    SINGLE_VOTER,
]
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
        self.rng = random.Random(seed)
        self.now = T0
        self.disk = Disk(self.rng.choice(MEMBERSHIPS[:4]))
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
            random=self.rng,
            now=self.now,
            keys=VirtualKeys("a"),
            alternatives=bootstrap_alternatives(self.disk.bootstrap, "a", "a"),
        )

    def run_event(self) -> None:
        """Run one random event, execute its ``Ready``, and check the invariants."""
        event = self.rng.choices([self.receive, self.wait, self.call_api, self.install, self.start], [20, 4, 4, 1, 1])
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

    def receive(self) -> None:
        """Deliver a random decodable message, usually one that is plausible in the current state."""
        leader = self.raft.leader if self.rng.random() < 0.7 else None
        sender = leader or self.rng.choice("bcd")
        self.raft.step(sender, decode(encode(self.message(sender))), self.now)

    def wait(self) -> None:
        self.now = Monotonic(self.now + self.rng.choice([0.1, 1.0, 3.0]) * TIMEOUT)
        self.raft.tick(self.now)

    def call_api(self) -> None:
        """Make a random call that the node's driver could make."""
        raft, log, now = self.raft, self.raft.log, self.now
        calls: list[Callable[[], object]] = [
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
            calls += 5 * [lambda: raft.compact(raft.log.commit, b"", keep=self.rng.randint(0, 2))]
        self.rng.choice(calls)()

    def install(self) -> None:
        """Install a snapshot. It extends the local log, because snapshot contents are not certified."""
        index, term = self.raft.log.last_index + self.rng.randint(1, 3), max(1, self.raft.term)
        snapshot = Snapshot(index, term, make_voters(4), {"b": 1}, "b", {}, b"", self.rng.choice([b"", bytes(32)]))
        self.raft.install_snapshot(self.raft.leader or "b", decode_snapshot(encode_snapshot(snapshot)), self.now)

    # --- message generators -------------------------------------------------------------------------------------------

    def term(self) -> Term:
        """Return a random term, usually close to the node's."""
        near = self.rng.choice([self.raft.term, self.raft.term, self.raft.log.last_term, 0, MAX_TERM])
        return min(max(0, near + self.rng.choice([0, 0, 0, 1, 1, -1])), MAX_TERM)

    def index(self) -> Index:
        """Return a random index, usually close to one of the log's."""
        log = self.raft.log
        near = self.rng.choice([log.compacted_index, log.commit, log.last_index, log.last_index, 0, 2**62 - 1])
        return min(max(0, near + self.rng.choice([0, 0, 0, 1, -1, -2])), 2**62 - 1)

    def point(self) -> LogPoint:
        """Return a random log point, usually one from the log."""
        point = self.raft.log.point_at(self.index())
        if point is not None and self.rng.random() < 0.9:
            return point
        return self.rng.choice([GENESIS, unchained_point((self.term(), self.index())), LogPoint(1, self.index(), b"")])

    def key(self) -> Hash:
        return self.raft.voters.key if self.rng.random() < 0.9 else self.rng.choice(MEMBERSHIPS).key

    def nearby_term(self) -> Term:
        """Return a term for a QC, at most two ahead, because a valid QC could move the node to the maximum term."""
        return min(self.term(), self.raft.term + 2)

    def qc(self, kind: str, node: NodeName) -> QuorumCertificate:
        """Return a certificate with enough signatures, or with too few."""
        signers = self.rng.choice(["bcde", "bcde", "bcde", "b", ""])
        if kind in {"held", "sure"}:
            return make_qc(Vote(kind, self.key(), self.point()), *signers)  # type: ignore[arg-type]
        return make_qc(Vote(kind, self.key(), self.point(), self.nearby_term(), node), *signers)  # type: ignore[arg-type]

    def message(self, sender: NodeName) -> RaftMessage:
        """Return a random message, usually one that advances the node's state."""
        rng, flag, raft = self.rng, self.rng.random() < 0.5, self.raft
        kinds: list[Callable[[], RaftMessage]] = [
            lambda: self.append_entries(sender),
            lambda: self.qc(rng.choice(["trial", "held", "sure", "sure"]), sender),
            lambda: self.qc("vote", sender),
            lambda: self.request(sender),
            lambda: self.vote(sender),
            lambda: AppendEntriesReply(self.term(), flag, self.index(), self.index(), self.point().entry_id, not flag),
            lambda: self.signature(sender),
            lambda: SnapshotOffer(self.term(), self.index()),
            lambda: TimeoutNow(self.term(), rng.choice("abc")),
            lambda: Ping(rng.randbytes(1), self.point().entry_id),
            self.config_change,
        ]
        if rng.random() < 0.3:
            return rng.choice(kinds)()
        if raft.role is Role.CANDIDATE:
            return self.vote(sender)
        if raft.role is Role.LEADER:
            return self.signature(sender)
        return self.qc("vote", sender) if raft.leader is None else rng.choice(kinds[:2])()

    def request(self, sender: NodeName) -> RequestVote:
        pre_vote, point, term = self.rng.random() < 0.5, self.point(), self.nearby_term()
        prepared_qc = make_qc(Vote("sure", self.key(), point), *"bcde") if self.rng.random() < 0.8 else None
        term_qc = make_qc(Vote("trial", self.key(), point, max(0, term - pre_vote), sender), *"bcde")
        return RequestVote(term, pre_vote, self.index(), self.term(), self.key(), point, prepared_qc, term_qc)

    def vote(self, sender: NodeName) -> RequestVoteReply:
        """Reply to the node's vote request, if it has one."""
        campaign, granted = self.raft._roles.campaign, self.rng.random() < 0.7
        if campaign is None:
            return RequestVoteReply(self.term(), granted, not granted, b"", self.point().entry_id, self.index())
        request = campaign.request
        signature = VirtualKeys(sender).sign(encode_vote(request.to_vote("a")))
        return RequestVoteReply(
            request.term, request.is_pre_vote, granted, signature, self.point().entry_id, self.index()
        )

    def signature(self, sender: NodeName) -> SignedVote:
        vote = Vote("held" if self.rng.random() < 0.5 else "sure", self.key(), self.point())
        return SignedVote(vote, VirtualKeys(sender).sign(encode_vote(vote)))

    def append_entries(self, sender: NodeName) -> AppendEntries:
        previous, term = self.point(), self.term()
        terms = sorted(max(1, self.rng.choice([previous.term, term, term])) for _ in range(self.rng.randint(0, 5)))
        entries: list[Entry] = []
        for index, each in enumerate(terms, previous.index + 1):
            begins = each != (entries[-1].term if entries else previous.term)
            content = ("leads", sender.encode()) if begins else self.rng.choice(CONTENTS)
            entries.append(Entry(index, each, *content))  # type: ignore[arg-type]
        wanted = self.rng.choice([previous.index + len(entries), self.index()])
        return AppendEntries(term, previous, self.key(), tuple(entries), wanted)

    def config_change(self) -> CertifiedConfigChange:
        before = self.point()
        entry = Entry(min(before.index + 1, 2**62 - 1), max(1, before.term), *self.rng.choice(CONTENTS))
        return CertifiedConfigChange(before, entry, (), self.qc("sure", "b"))


@pytest.mark.parametrize("group", range(5))
def test_hostile_messages_never_crash_core_or_revert_commits(group: int) -> None:
    for seed in range(200 * group, 200 * (group + 1)):
        victim = Victim(seed)
        try:
            for _ in range(100):
                victim.run_event()
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error!r}") from error


MAX_TERM_MESSAGES = [
    RequestVote(MAX_TERM, True, 0, 0, make_voters(4).key, GENESIS, None, None),
    RequestVote(MAX_TERM, False, 0, 0, make_voters(4).key, GENESIS, None, None),
    RequestVoteReply(MAX_TERM, True, False),
    RequestVoteReply(MAX_TERM, False, True),
    AppendEntries(MAX_TERM, GENESIS, make_voters(4).key),
    AppendEntriesReply(MAX_TERM, False, 0, 0),
    SnapshotOffer(MAX_TERM, 0),
    TimeoutNow(MAX_TERM, "d"),
    Ping(b"", (MAX_TERM, 1)),
    make_qc(Vote("trial", make_voters(4).key, GENESIS, MAX_TERM, "d"), "d"),
    make_qc(Vote("vote", make_voters(4).key, GENESIS, MAX_TERM, "d"), "d"),
]


@pytest.mark.parametrize("message", MAX_TERM_MESSAGES, ids=lambda message: type(message).__name__)
def test_single_member_cannot_inflate_term(message: RaftMessage) -> None:
    cluster = cluster_with_leader(4)
    cluster.rejected = []
    cluster.down = {"d"}  # so that it sends nothing else
    for name in "abc":
        cluster._deliver("d", name, message)
    cluster.advance(10 * TIMEOUT)
    cluster.propose("a", b"after it")
    assert all(cluster.data(name) == [b"after it"] for name in "abc")
    assert {cluster.nodes[name].term for name in "abc"} == {1}


def test_nodes_from_version_0_1_with_distant_terms_converge() -> None:
    """Their terms have no QC."""
    cluster = RaftCluster(3, states={"b": HardState(300), "c": HardState(900)})
    cluster.advance(10 * TIMEOUT)
    (leader,) = cluster.leaders()
    cluster.propose(leader, b"x")
    assert {raft.term for raft in cluster.nodes.values()} == {cluster.nodes[leader].term}
    assert all(cluster.data(name) == [b"x"] for name in "abc")
