"""A synchronous test harness for Raft cores. Messages have no delay; the test controls ticks, links and restarts."""

import random
from collections.abc import Callable, Mapping, Sequence

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.leader import QC_OVERDUE_HEARTBEATS
from appliance.cluster.raft.membership import Membership, bootstrap_alternatives
from appliance.cluster.raft.messages import (
    NULL_ENTRY_ID,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryId,
    Index,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    SignedVote,
    Vote,
)
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import Role, RoleChange
from appliance.cluster.raft.snapshot import PersistedLog, Snapshot
from appliance.cluster.raft.validator_interface import Objection
from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.keys import VirtualKeys

TIMEOUT = Consensus().election_timeout_s
HEARTBEAT = Consensus().heartbeat_interval_s
QC_RETRY = QC_OVERDUE_HEARTBEATS * HEARTBEAT
"""The additional time after which a follower gets a QC that it has missed."""
T0 = Monotonic(0.0)


def make_entries(*terms: Term) -> list[Entry]:
    """Return a log with entries of these terms."""
    return [Entry(index, term, "data", b"%d" % index) for index, term in enumerate(terms, 1)]


def make_voters(size: int, *, bft_mode: bool = False) -> Membership:
    """Return the voters a, b, c, ... By default the quorum is a simple majority, as in the Raft paper."""
    return make_membership("abcdefg"[:size], bft_mode=bft_mode)


def make_raft(name: NodeName, size: int, log: Sequence[Entry] = (), state: HardState | None = None) -> Raft:
    """Return one core of a cluster a, b, c, ..."""
    return Raft(
        node=name,
        bootstrap=make_voters(size),
        settings=Consensus(),
        hard_state=state or HardState(log[-1].term if log else 0),
        persisted=PersistedLog(log),
        random=random.Random(name),
        now=T0,
        keys=VirtualKeys(name),
    )


def election_deadline(raft: Raft) -> Monotonic:
    """Return a core's election deadline. ``next_deadline`` may be earlier, for retransmitting vote requests."""
    return raft._roles._election_timer.due


def current_request(raft: Raft) -> RequestVote:
    """Return a candidate's current vote request."""
    assert raft._roles.campaign is not None
    return raft._roles.campaign.request


def grant_votes(raft: Raft, *voters: NodeName) -> None:
    """Have voters grant a candidate's current request."""
    for voter in voters:
        if raft.role is Role.CANDIDATE:
            request = current_request(raft)
            signature = VirtualKeys(voter).sign(encode_vote(request.to_vote(raft._node)))
            raft.step(
                voter,
                RequestVoteReply(request.term, request.is_pre_vote, True, signature, request.prepared_point.entry_id),
                T0,
            )


def make_candidate(size: int, log: Sequence[Entry] = (), state: HardState | None = None) -> Raft:
    """Return core a as a candidate that has just won its pre-vote."""
    raft = make_raft("a", size, log, state)
    before = raft.term
    raft.tick(raft.next_deadline)
    grant_votes(raft, *"bcdefg"[: raft.voters.quorum - 1])
    assert (raft.role, raft.term) == (Role.CANDIDATE, before + 1)
    return raft


def make_leader(size: int, log: Sequence[Entry] = (), state: HardState | None = None) -> Raft:
    """Return core a as a newly elected leader. Its output is discarded, so no follower has its first entries."""
    raft = make_candidate(size, log, state)
    grant_votes(raft, *"bcdefg"[: raft.voters.quorum - 1])
    assert raft.role is Role.LEADER
    raft.ready()
    return raft


def in_state(state: str) -> Raft:
    """Return core a of three as a follower, pre-candidate, candidate or leader, with its output discarded."""
    if state == "leader":
        return make_leader(3)
    raft = make_candidate(3) if state == "candidate" else make_raft("a", 3)
    if state == "pre-candidate":
        raft.tick(raft.next_deadline)
    raft.ready()
    return raft


def make_qc(vote: Vote, *names: NodeName) -> QuorumCertificate:
    """Return a certificate for a vote, signed by the given nodes."""
    return QuorumCertificate(vote, {name: VirtualKeys(name).sign(encode_vote(vote)) for name in names})


def make_vote_request(
    raft: Raft,
    sender: NodeName,
    term: Term,
    *,
    pre_vote: bool = False,
    last_entry: EntryId = NULL_ENTRY_ID,
    prepared_qc: QuorumCertificate | None = None,
) -> RequestVote:
    """Return a vote request with a pre-vote QC from all voters: for this term or, in a pre-vote, the previous one.

    ``last_entry`` is the end of the candidate's log, and ``prepared_qc`` certifies its prepared point.
    """
    key, point = raft.voters.key, GENESIS if prepared_qc is None else prepared_qc.vote.point
    term_qc = (
        make_qc(Vote("trial", key, point, term - pre_vote, sender), *raft.voters.voters) if term > pre_vote else None
    )
    return RequestVote(term, pre_vote, last_entry[1], last_entry[0], key, point, prepared_qc, term_qc)


def follow(raft: Raft, leader: NodeName, term: Term, now: Monotonic = T0) -> None:
    """Make a core follow a leader, by delivering an election QC signed by all voters."""
    raft.step(leader, make_qc(Vote("vote", raft.voters.key, GENESIS, term, leader), *raft.voters.voters), now)
    assert (raft.leader, raft.term) == (leader, term)


def make_append(raft: Raft, *new: Entry, after: Index = 0) -> AppendEntries:
    """Return an ``AppendEntries`` from a core's leader, with new entries after an index that both logs share."""
    point = raft.log.point_at(after)
    assert point is not None
    return AppendEntries(raft.term, point, raft.voters.key, new, after + len(new))


def acknowledge(raft: Raft, *followers: NodeName, upto: Index | None = None) -> None:
    """Have followers acknowledge a leader's log, entirely or up to an index, and send prepare and commit votes."""
    acked = raft.log.last_index if upto is None else upto
    for name in followers:
        raft.step(name, AppendEntriesReply(raft.term, True, acked, 0), T0)
    while (
        raft._leader_state is not None
        and raft.log.commit < (point := raft._leader_state._collector.target_point).index <= acked
    ):
        before = raft.log.commit
        for vote in (Vote("held", raft.voters.key, point), Vote("sure", raft.voters.key, point)):
            for name in followers:
                raft.step(name, SignedVote(vote, VirtualKeys(name).sign(encode_vote(vote))), T0)
        if raft.log.commit == before:
            return


def cluster_with_leader(size: int) -> "RaftCluster":
    """Return a cluster in which a is the established leader, known to all nodes."""
    cluster = RaftCluster(size)
    cluster.campaign("a")
    cluster.advance(2 * HEARTBEAT)
    assert cluster.nodes["a"].is_established_leader
    return cluster


class RaftCluster:
    """A cluster of nodes a, b, c, ... whose messages arrive immediately and in order.

    Args:
        logs: initial logs. A node starts in the term of its last entry.
        states: initial terms and votes, overriding that default.
        bft_mode: whether the cluster tolerates Byzantine nodes.

    Attributes:
        down: nodes that neither send nor receive.
        cuts: links that are cut in both directions.
        should_drop: selects further messages to drop.
        rejected: the reasons for rejected messages. While it is None, the default, a rejection raises.
    """

    def __init__(
        self,
        size: int,
        logs: Mapping[NodeName, Sequence[Entry]] | None = None,
        states: Mapping[NodeName, HardState] | None = None,
        *,
        bft_mode: bool = False,
    ) -> None:
        self.now = T0
        self.nodes: dict[NodeName, Raft] = {}
        self.disks: dict[NodeName, Disk] = {}
        self.down: set[NodeName] = set()
        self.cuts: set[frozenset[NodeName]] = set()
        self.should_drop: Callable[[NodeName, NodeName, RaftMessage], bool] = lambda _sender, _to, _message: False
        self.rejected: list[str] | None = None
        self.restored: list[tuple[NodeName, Snapshot]] = []
        self.sent: list[tuple[NodeName, NodeName, RaftMessage]] = []
        self.applied: dict[NodeName, list[Entry]] = {}
        self.role_changes: dict[NodeName, list[RoleChange]] = {}
        for name in "abcdefg"[:size]:
            disk = self.disks[name] = Disk(make_voters(size, bft_mode=bft_mode))
            disk.entries = list((logs or {}).get(name, ()))
            disk.state = (states or {}).get(name) or HardState(disk.last_entry_id[0])
            self.start(name)

    def start(self, name: NodeName) -> Raft:
        """Start a node from its disk. A running node is killed first."""
        disk = self.disks[name]
        seed = name if name not in self.nodes else f"{name} again at {self.now}"  # gives a new incarnation ID
        raft = self.nodes[name] = Raft(
            node=name,
            bootstrap=disk.bootstrap,
            settings=Consensus(),
            hard_state=disk.state,
            persisted=disk.persisted,
            random=random.Random(seed),
            now=self.now,
            keys=VirtualKeys(name),
            alternatives=bootstrap_alternatives(disk.bootstrap, name, name),
        )
        self.applied[name], self.role_changes[name] = [], []
        return raft

    def join(self, name: NodeName) -> None:
        """Start a node that is not a member yet, configured with the current members."""
        self.disks[name] = Disk(make_membership(self.nodes.keys() - {name}, bft_mode=False))
        self.start(name)

    def ping_all(self) -> None:
        """Have every node ping all others."""
        for name, raft in self.nodes.items():
            for other in self.nodes.keys() - {name}:
                if self._is_reachable(name, other):
                    self.nodes[other].step(name, raft.build_ping(), self.now)
        self.deliver_all()

    def replace_disk(self, name: NodeName, disk: Disk) -> None:
        """Start a node with another disk: an empty one, or an old copy of its own."""
        self.disks[name] = disk
        self.start(name)

    def cut(self, name: NodeName, *others: NodeName) -> None:
        """Cut a node's links to others."""
        self.cuts |= {frozenset({name, other}) for other in others}

    def leaders(self) -> set[NodeName]:
        """Return all nodes that consider themselves leader."""
        return {name for name, raft in self.nodes.items() if raft.role is Role.LEADER}

    def deliver_all(self) -> None:
        """Deliver messages until none is left."""
        busy = True
        while busy:
            busy = False
            for name, raft in self.nodes.items():
                ready = raft.ready()
                for step in self.disks[name].steps(ready):
                    step()
                if ready.snapshot is not None:
                    self.restored.append((name, ready.snapshot))
                for source in ready.fetch_from:
                    if self._is_reachable(name, source) and (snapshot := self.nodes[source].log.snapshot) is not None:
                        raft.install_snapshot(source, snapshot, self.now)
                        busy = True
                self.applied[name] += ready.committed
                self.role_changes[name] += ready.role_changes
                for to, message in ready.messages:
                    busy = True
                    self.sent.append((name, to, message))
                    if self._is_reachable(name, to) and not self.should_drop(name, to, message):
                        self._deliver(name, to, message)

    def _deliver(self, sender: NodeName, to: NodeName, message: RaftMessage) -> None:
        try:
            self.nodes[to].step(sender, message, self.now)
        except RemoteError as error:
            if self.rejected is None:
                raise
            self.rejected.append(error.reason)

    def _is_reachable(self, sender: NodeName, to: NodeName) -> bool:
        return not {sender, to} & self.down and frozenset({sender, to}) not in self.cuts

    def campaign(self, name: NodeName) -> None:
        """Advance the clock to a node's election deadline, and tick only that node."""
        self.now = Monotonic(max(self.now, election_deadline(self.nodes[name])))
        self.nodes[name].tick(self.now)
        self.deliver_all()

    def propose(self, name: NodeName, *data: bytes) -> None:
        """Submit proposals to a leader, one at a time."""
        for each in data:
            assert self.nodes[name].propose(each, self.now) is not None
            self.deliver_all()

    def data(self, name: NodeName) -> list[bytes]:
        """Return the payloads of the data entries that a node has applied since its start."""
        return [entry.data for entry in self.applied[name] if entry.kind == "data"]

    def advance(self, seconds: float) -> None:
        """Advance the clock, ticking all nodes that are up."""
        self.deliver_all()
        end = self.now + seconds
        while True:
            up = [(raft.next_deadline, name) for name, raft in self.nodes.items() if name not in self.down]
            due, name = min(up)
            if due > end:
                break
            self.now = Monotonic(max(self.now, due))
            self.nodes[name].tick(self.now)
            self.deliver_all()
        self.now = Monotonic(end)


def deferring_validator(is_unverified):
    """Return a validator that can't verify some entries, and signs all others."""
    return lambda proposal: next((Objection(e.index, "", False) for e in proposal.entries if is_unverified(e)), None)
