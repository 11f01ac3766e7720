"""The leader's side of consensus: replication, commitment, membership changes, CheckQuorum and leadership transfer."""

from collections.abc import Callable
from dataclasses import dataclass

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.quorum import Number, reached
from appliance.common.settings import Consensus
from appliance.raft.certified_state import CertifiedState
from appliance.raft.log import Log
from appliance.raft.membership import Membership, encode_membership
from appliance.raft.messages import (
    BATCH_ENTRIES,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    Index,
    QuorumCertificate,
    RaftMessage,
    Signature,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    batch,
)
from appliance.raft.proposal import Proposal, Validate
from appliance.raft.quorum_certificates import SigningKeys, VoteCollector, content_of

WINDOW = 64
"""Flow control: entries are sent to a follower only while at most this many are unacknowledged.

So at most 65 messages are in flight, which fit a socket's default buffer. The last batch may exceed the window. If it
were cut at the window, each reply would trigger a batch with only as many entries as that reply acknowledged.
"""


@dataclass(slots=True)
class FollowerProgress:
    """The leader's view of one follower (paper, figure 2, "volatile state on leaders").

    Attributes:
        match: the highest index that the follower reports as replicated. Commitment depends on signatures instead.
        next: the index of the next entry to send.
        probing: the point where the logs diverge is unknown, or a message was lost; send one message at a time.
        last_reply_at: None if it has not replied in this term.
        window: at most ``MAX_INFLIGHT_ENTRIES``. A rejection halves it and each acknowledgement adds one, as in TCP.
            Without this, most messages arrive out of order on a network that reorders them.
        match_at_heartbeat: ``match`` at the last heartbeat. No progress since then indicates a lost message.
        certified_index: the index that it reports as both prepared and committed.
        election_qc_sent: the election QC was sent to it since the last heartbeat.
        election_qc_rejections: how often it did not follow although the election QC had been sent.
        is_ahead: it has entered a later term, and can't sign.
    """

    next: Index
    match: Index = 0
    probing: bool = True
    window: int = WINDOW
    heard: Monotonic | None = None
    match_at_heartbeat: Index = 0
    proven: Index = 0
    was_shown: bool = False
    doubts: int = 0
    is_ahead: bool = False


Send = Callable[[NodeName, RaftMessage], None]

DOUBTS = 3
"""After this many rejections, the leader assumes that a follower can't verify the election QC."""


@dataclass(slots=True)
class LeadershipTransfer:
    """A leadership transfer in progress (thesis, 3.10).

    Attributes:
        target: None while no live follower is up to date. Only a resignation waits for one.
        resign: at the deadline the leader steps down. Otherwise it aborts the transfer, and continues to lead.
        announced: the other followers were told to release the lease. That happens one round trip before the target
            campaigns.
    """

    target: NodeName | None
    deadline: Monotonic
    resign: bool
    others_know: bool = False


class LeaderState:
    """The state and behaviour of a leader during one term."""

    def __init__(
        self,
        *,
        node: NodeName,
        term: Term,
        log: Log,
        settings: Consensus,
        send: Send,
        evidence: CertifiedState,
        keys: SigningKeys,
        validate: Validate,
        votes: QuorumCertificate,
        now: Monotonic,
    ) -> None:
        self.since = now
        self.heartbeat_due = now
        self.handover: LeadershipTransfer | None = None
        self._node = node
        self._term = term
        self._log = log
        self._settings = settings
        self._send = send
        self._evidence = evidence
        self._voters = evidence.voters
        self._keys = keys
        self._validate = validate
        self._votes = votes
        self._collector = VoteCollector(node=node, term=term, log=log, voters=self._voters, keys=keys)
        self._followers: dict[NodeName, FollowerProgress] = {}
        self.take_members()

    def begin(self, now: Monotonic) -> None:
        """Send the election QC to all followers, and append the first entries of this term."""
        for name, follower in self._followers.items():
            self._introduce(name, follower)
        # Entries of earlier terms are committed only through an entry of this term (paper, figure 8; thesis, 6.4).
        self.append("leads", self._node.encode())
        if not self._log.membership_index:
            # From here on the log defines the membership, instead of each node's configuration.
            self.append("members", encode_membership(self._log.membership))
        self.heartbeat(now)
        self._sign_own()

    @property
    def next_deadline(self) -> Monotonic:
        """The time at which ``tick`` must be called next."""
        due = min(self.heartbeat_due, self.quorum_lost_at)
        return due if self.handover is None else min(due, self.handover.deadline)

    def tick(self, now: Monotonic) -> bool:
        """Run the expired timers. Return False if this node must step down."""
        over = self.handover is not None and now >= self.handover.deadline
        if now >= self.quorum_lost_at or (over and self.resigning):
            return False
        if over:
            self.handover = None
        elif now >= self.heartbeat_due:
            self.heartbeat(now)
        return True

    @property
    def is_outdated(self) -> bool:
        """Whether a follower can't verify the election QC, because the voters have changed since the election."""
        others_vote = self._votes.claim.members != self._voters.latest.key
        return others_vote and any(follower.doubts >= DOUBTS for follower in self._followers.values())

    # --- quorum and followers -----------------------------------------------------------------------------------------

    @property
    def quorum_lost_at(self) -> Monotonic:
        """The time at which the leader steps down unless more followers reply (CheckQuorum; thesis, 6.2)."""

        def heard(follower: FollowerProgress) -> float:
            return self.since if follower.heard is None or follower.is_ahead else follower.heard

        return Monotonic(self._reached(float("inf"), heard) + self._settings.election_timeout_s)

    def _reached(self, own: Number, of: Callable[[FollowerProgress], Number]) -> Number:
        """Return the largest value that a quorum of the voters has reached."""
        voters = self._voters.latest
        return reached([own if n == self._node else of(self._followers[n]) for n in voters.voters], voters.quorum)

    def _live(self, now: Monotonic) -> frozenset[NodeName]:
        """Return the followers that replied within the last two election timeouts."""
        oldest = now - 2 * self._settings.election_timeout_s
        return frozenset(n for n, f in self._followers.items() if f.heard is not None and f.heard >= oldest)

    def take_members(self) -> None:
        """Track the log's latest members, and a removed member until its removal is committed."""
        wanted = self._log.membership.names | self._log.settled_membership.names | self._voters.latest.names
        wanted -= {self._node}
        for name in wanted - self._followers.keys():
            self._followers[name] = FollowerProgress(next=self._log.last_index + 1)
        self._followers = {name: self._followers[name] for name in sorted(wanted)}

    def _caught_up(self, now: Monotonic) -> NodeName | None:
        """Return a live learner that has all committed entries and whose promotion is valid, if any (thesis, 4.2.1)."""
        live = self._live(now)
        members = self._log.membership
        fit = (name for name in members.learners if name in live and self._followers[name].match >= self._log.commit)
        return next((n for n in fit if not self._rejection("members", encode_membership(members.promoted(n)))), None)

    # --- proposals and membership changes (thesis, 4) -----------------------------------------------------------------

    def propose(self, data: bytes, now: Monotonic) -> tuple[Index, Term] | None:
        """Append a data entry and return its index and term, or None. Raises OperatorError if it is invalid."""
        place = None
        if self._may_append(now):
            if reason := self._rejection("data", data):
                raise OperatorError(reason)
            self.append("data", data)
            place = self._log.last_index, self._term
        self._sign_own()
        return place

    def _rejection(self, kind: EntryKind, data: bytes) -> str:
        """Return why followers would reject this as the next entry; empty if it may be valid."""
        last = self._log.last_index
        entry = Entry(last + 1, self._term, kind, data)
        objection = self._validate(Proposal.after(self._log, last, [entry], self._term, self._node))
        return objection.reason if objection is not None and objection.is_invalid else ""

    def _may_append(self, now: Monotonic) -> bool:
        """Return whether proposals are accepted: no transfer is in progress, and a quorum is active."""
        return self.handover is None and now < self.quorum_lost_at

    def append(self, kind: EntryKind, data: bytes) -> None:
        """Append an entry of this term, and send it to all followers that are not being probed."""
        self._log.append([Entry(self._log.last_index + 1, self._term, kind, data)])
        if kind == "members":
            self.take_members()
        self._collector.want_more()
        for name, follower in self._followers.items():
            self._fill(name, follower)

    def change(self, membership: Membership, now: Monotonic) -> None:
        """Append a membership change, one at a time. Call it only after this term's first entry is committed.

        That condition fixes a bug in the thesis (Ongaro, raft-dev, 10 July 2015): without it, changes by two leaders
        could be pending with disjoint majorities. Raises OperatorError if the change is rejected.
        """
        if not self._may_append(now):
            raise OperatorError("this node is transferring leadership, or has no quorum; retry, or ask the next leader")
        if self._log.membership_index > self._log.commit:
            raise OperatorError("another membership change is in progress; retry when it is done")
        down = membership.voters.keys() - self._live(now) - {self._node}
        if len(membership.voters) - len(down) < membership.quorum:
            raise OperatorError(
                f"the cluster would lose its quorum: {membership.quorum} of its {len(membership.voters)} voters "
                f"would have to be up. The leader can't reach {', '.join(sorted(down))}. If it was only just elected, "
                "retry; otherwise start or remove these nodes first"
            )
        if reason := self._rejection("members", encode_membership(membership)):
            raise OperatorError(reason)
        self.append("members", encode_membership(membership))
        self._sign_own()

    def _promote(self, now: Monotonic) -> bool:
        """Promote one learner that has caught up, unless a change is pending. Return whether one was promoted."""
        log = self._log
        learner = self._caught_up(now) if log.membership.learners else None
        if learner is None or log.term_at(log.commit) != self._term or log.membership_index > log.commit:
            return False
        self.append("members", encode_membership(log.membership.promoted(learner)))
        return True

    # --- commitment (paper, 5.4.2) ------------------------------------------------------------------------------------

    def on_signature(self, name: NodeName, claim: Vote, signature: Signature) -> None:
        """Handle a prepare or commit vote. A quorum of them prepares or commits the log up to its point.

        Raises RemoteError if the signature is invalid.
        """
        proof = self._collector.take(name, claim, signature)
        if proof is None or not self._is_on_next_voters(claim):
            return
        self._show(proof)
        self._evidence.keep(proof)
        if claim.kind == "held":
            self._sign(Vote("sure", claim.members, claim.mark))
            return
        self._evidence.commit(proof)
        self.take_members()
        if self._node in self._voters.latest.voters and self._collector.wanted > self._log.commit:
            self._sign_own()

    def _is_on_next_voters(self, claim: Vote) -> bool:
        """Return whether, if the voters change, a quorum of the new voters reports the log as replicated.

        The old voters alone commit the change, but the log must not depend on a voter that is leaving.
        """
        latest = self._log.membership_at(claim.mark.index)
        if claim.members == latest.key:
            return True
        held = [name == self._node or self._followers[name].match >= claim.mark.index for name in latest.voters]
        return sum(held) >= latest.quorum

    def _sign_own(self) -> None:
        """Cast the leader's own prepare vote, under the same membership rules as a follower."""
        key, mark = self._voters.latest.key, self._collector.mark
        if self._evidence.may_sign(key, mark):
            self._sign(Vote("held", key, mark))

    def _sign(self, claim: Vote) -> None:
        self.on_signature(self._node, claim, self._keys.sign(content_of(claim)))

    def _show(self, proof: QuorumCertificate) -> None:
        """Send a QC to all followers. Heartbeats retransmit it until they have it."""
        self._collector.keep(proof)
        for name in self._followers:
            self._send(name, proof)
        if proof.claim.kind == "held" and self._collector.want_more():
            for name, follower in self._followers.items():
                self._append(name, follower)

    # --- replication (paper, 5.3) -------------------------------------------------------------------------------------

    def heartbeat(self, now: Monotonic) -> None:
        """Send a heartbeat to every follower, and retransmit whatever appears to be lost."""
        self.heartbeat_due = Monotonic(now + self._settings.heartbeat_interval_s)
        for name, follower in self._followers.items():
            behind = follower.next > follower.match + 1
            if behind and not follower.probing and follower.match == follower.match_at_heartbeat:
                follower.probing = True
                follower.next = follower.match + 1
            follower.match_at_heartbeat = follower.match
            follower.was_shown = False
            if follower.heard is None:
                self._introduce(name, follower)
            elif follower.proven < self._log.last_index:
                for change in self._voters.changes_after(follower.proven)[:1]:
                    self._send(name, change)
                for proof in self._collector.proofs.values():
                    self._send(name, proof)
            self._append(name, follower)
        if self.handover is not None:
            self._pursue(self.handover, now)
        elif self.is_outdated:
            self._hand_over(now, None, resign=False)

    def _introduce(self, name: NodeName, follower: FollowerProgress) -> None:
        """Send the election QC, preceded by the voter changes that the follower may lack."""
        for change in self._voters.changes_after(follower.proven):
            self._send(name, change)
        self._send(name, self._votes)
        follower.was_shown = True

    def keep_alive(self) -> list[tuple[NodeName, RaftMessage]]:
        """Return heartbeats that refer only to entries that each follower has acknowledged."""
        return [
            (name, self._entries_after(max(follower.match, self._log.start), ()))
            for name, follower in self._followers.items()
        ]

    def on_reply(self, name: NodeName, reply: AppendEntriesReply, now: Monotonic) -> None:
        """Handle a follower's reply, unless it is for another term. Raises RemoteError if it is impossible."""
        if reply.term not in {0, self._term}:
            return
        if max(reply.index, reply.hint[1]) > self._log.last_index:
            raise RemoteError("a reply about entries that were never sent")
        if (follower := self._followers.get(name)) is not None:
            self._take_reply(name, follower, reply, now)
        if (mark := self._log.mark_at(reply.proven)) is not None:
            self._evidence.memory.note(name, mark.end)
        if self._promote(now) or self._log.membership.key != self._voters.latest.key:
            self._sign_own()  # a voter change waits until the new voters have replicated it

    def _take_reply(
        self, name: NodeName, follower: FollowerProgress, reply: AppendEntriesReply, now: Monotonic
    ) -> None:
        follower.proven = reply.proven
        if reply.term == 0:  # it has not accepted the election QC yet
            follower.doubts += follower.was_shown
            if not follower.was_shown:
                self._introduce(name, follower)
                self._append(name, follower)
            return
        follower.heard, follower.is_ahead, follower.doubts = now, reply.is_ahead, 0
        if reply.accepted:
            if reply.index > follower.match:
                follower.window = min(follower.window + 1, WINDOW)
            follower.match = max(follower.match, reply.index)
            # An index below the probe's is a reply to a keep-alive, or a stale one; the probe is still outstanding.
            if not follower.probing or reply.index >= follower.next - 1:
                follower.next = max(follower.next, follower.match + 1)
                # A follower that needs a snapshot gets one offer per heartbeat, and no more.
                follower.probing = follower.next <= self._log.start
                self._fill(name, follower)
        elif not follower.probing or reply.index == follower.next - 1:
            # Fast back-off (paper, end of 5.3): skip our entries whose term is later than the hint's.
            equal = self._log.last_up_to(reply.hint)
            follower.next = min(reply.index - 1, equal) + 1 if reply.index else 1
            follower.match = min(follower.match, follower.next - 1)  # it may have lost entries
            if not follower.probing:
                follower.probing, follower.window = True, max(follower.window // 2, 1)
            self._append(name, follower)
        if self.handover is not None and self.handover.target in {None, name}:
            self._pursue(self.handover, now)

    def _fill(self, name: NodeName, follower: FollowerProgress) -> None:
        while not follower.probing and follower.next <= min(self._log.last_index, follower.match + follower.window):
            self._append(name, follower)

    def _append(self, name: NodeName, follower: FollowerProgress) -> None:
        previous = follower.next - 1
        if previous < self._log.start:
            follower.probing = True
            self._send(name, SnapshotOffer(self._term, self._log.start))
            return
        entries: tuple[Entry, ...] = ()
        if follower.probing or follower.next <= follower.match + follower.window:
            entries = batch(self._log.entries(follower.next, previous + BATCH_ENTRIES))
        if not follower.probing:
            follower.next += len(entries)
        self._send(name, self._entries_after(previous, entries))

    def _entries_after(self, previous: Index, entries: tuple[Entry, ...]) -> AppendEntries:
        mark = self._log.mark_at(previous)
        assert mark is not None  # noqa: S101 - the caller checked the index
        return AppendEntries(self._term, mark, self._voters.latest.key, entries, self._collector.wanted)

    # --- leadership transfer (thesis, 3.10) ---------------------------------------------------------------------------

    @property
    def resigning(self) -> bool:
        """Whether this leader steps down even if the transfer fails."""
        return self.handover is not None and self.handover.resign

    @property
    def heir(self) -> NodeName | None:
        """The target of the transfer in progress, if any."""
        return None if self.handover is None else self.handover.target

    def transfer(self, now: Monotonic, target: NodeName | None) -> bool:
        """Start a transfer, by default to the node from ``_choose_transferee``. Return whether it started."""
        return self.handover is None and self._hand_over(now, target, resign=False)

    def resign(self, now: Monotonic) -> bool:
        """Start to resign, unless already resigning. Return whether a resignation is in progress."""
        return self.resigning or self._hand_over(now, None, resign=True)

    def _hand_over(self, now: Monotonic, target: NodeName | None, *, resign: bool) -> bool:
        others = self._log.membership.voters.keys() - {self._node}
        if target is not None and target not in others:
            return False
        chosen = target or self._heir(now)
        if not others or (chosen is None and not resign):
            return False
        deadline = Monotonic(now + self._settings.election_timeout_s)
        self.handover = LeadershipTransfer(target=chosen, deadline=deadline, resign=resign)
        self._pursue(self.handover, now)
        return True

    def _pursue(self, handover: LeadershipTransfer, now: Monotonic) -> None:
        """Send ``TimeoutNow`` once the target's log is complete. Each heartbeat repeats it, as messages get lost."""
        if handover.target is None:
            handover.target = self._heir(now)
        if handover.target is None or self._followers[handover.target].match < self._log.last_index:
            return
        target = self._followers[handover.target]
        if handover.others_know and target.proven < self._log.commit:
            return  # the others would reject its vote request
        for name in self._followers:
            if handover.others_know or name != handover.target:
                self._send(name, TimeoutNow(self._term, handover.target))
        if not handover.others_know:
            handover.others_know = True
            self._append(handover.target, target)  # its reply triggers the next step

    def _heir(self, now: Monotonic) -> NodeName | None:
        """Return the live voter with all committed entries that has led least often. Ties are broken by name."""
        live = self._live(now) & self._log.membership.voters.keys()
        fit = [name for name in live if self._followers[name].match >= self._log.commit]
        return min(fit, key=lambda name: (self._log.turns.of(name), name), default=None)
