"""The leader's part: what it knows of each follower, replication, the quorum it must keep, and handing over."""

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

# What a leader knows of one follower.


WINDOW = 64
"""A message goes out only while no more entries than this wait for a follower's answer.

So at most 65 messages are on their way, which a socket's default buffer holds. The last one may pass the window. If it
were cut there, each answer would bring a message with as few entries as that answer acknowledged.
"""


@dataclass(slots=True)
class FollowerProgress:
    """What the leader knows of one follower (paper, figure 2, "volatile state on leaders").

    Attributes:
        match: the follower's log equals the leader's up to here, by its own word. What is committed, signatures say.
        next: the next entry to send.
        probing: it is not known yet where the logs part, or something was lost; so one message goes out at a time.
        heard: when it last answered; None if not in this term.
        window: ``WINDOW`` at most. A refusal halves it, and each acknowledgement adds one, as in TCP. Without this,
            most messages come too early in a network that changes their order.
        match_at_heartbeat: ``match`` when the last heartbeat went out; no progress since then means a loss.
        proven: what it knows to be proven and committed, by its own word.
        was_shown: it was shown the votes since the last heartbeat.
        doubts: how often it has seen them, and not followed.
        is_ahead: it has voted in a later term, and can't sign.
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
"""If a follower was shown the votes so often, and still does not follow, it can't judge them."""


@dataclass(slots=True)
class LeadershipTransfer:
    """A leadership transfer under way (thesis, 3.10).

    Attributes:
        target: None while no live follower is fit (only a resignation waits for one).
        resign: at the deadline the leader steps down; else it gives the transfer up and leads on.
        others_know: the others were told not to mind. They are told a round trip before the target stands.
    """

    target: NodeName | None
    deadline: Monotonic
    resign: bool
    others_know: bool = False


class LeaderState:
    """One term as a leader."""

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
        """Append the first entries of this term, and tell everybody who leads."""
        for name, follower in self._followers.items():
            self._introduce(name, follower)
        # Entries of former terms are committed only through one of this term (figure 8; thesis, 6.4).
        self.append("leads", self._node.encode())
        if not self._log.membership_index:
            # From now on the log says who the members are, and not what each node was told when it began.
            self.append("members", encode_membership(self._log.membership))
        self.heartbeat(now)
        self._sign_own()

    @property
    def next_deadline(self) -> Monotonic:
        """When ``tick`` must be called."""
        due = min(self.heartbeat_due, self.quorum_lost_at)
        return due if self.handover is None else min(due, self.handover.deadline)

    def tick(self, now: Monotonic) -> bool:
        """Do what is due; False if this node must step down."""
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
        """Whether a follower can't judge the votes, because the voters have changed since."""
        others_vote = self._votes.claim.members != self._voters.latest.key
        return others_vote and any(follower.doubts >= DOUBTS for follower in self._followers.values())

    # --- who must agree -----------------------------------------------------------------------------------------------

    @property
    def quorum_lost_at(self) -> Monotonic:
        """When the leader must step down unless it hears from more followers (CheckQuorum; thesis, 6.2)."""

        def heard(follower: FollowerProgress) -> float:
            return self.since if follower.heard is None or follower.is_ahead else follower.heard

        return Monotonic(self._reached(float("inf"), heard) + self._settings.election_timeout_s)

    def _reached(self, own: Number, of: Callable[[FollowerProgress], Number]) -> Number:
        """Return the largest number that a quorum of the voters has reached."""
        voters = self._voters.latest
        return reached([own if n == self._node else of(self._followers[n]) for n in voters.voters], voters.quorum)

    def _live(self, now: Monotonic) -> frozenset[NodeName]:
        """Return the followers that answered within the last two election timeouts."""
        oldest = now - 2 * self._settings.election_timeout_s
        return frozenset(n for n, f in self._followers.items() if f.heard is not None and f.heard >= oldest)

    def take_members(self) -> None:
        """Send to the log's latest members from now on, and to a removed one until its removal is committed."""
        wanted = self._log.membership.names | self._log.settled_membership.names | self._voters.latest.names
        wanted -= {self._node}
        for name in wanted - self._followers.keys():
            self._followers[name] = FollowerProgress(next=self._log.last_index + 1)
        self._followers = {name: self._followers[name] for name in sorted(wanted)}

    def _caught_up(self, now: Monotonic) -> NodeName | None:
        """Return a live learner that has all that is committed, if there is one: it may vote (thesis, 4.2.1)."""
        live = self._live(now)
        members = self._log.membership
        fit = (name for name in members.learners if name in live and self._followers[name].match >= self._log.commit)
        return next((n for n in fit if not self._rejection("members", encode_membership(members.promoted(n)))), None)

    # --- its own log (thesis, 4) --------------------------------------------------------------------------------------

    def propose(self, data: bytes, now: Monotonic) -> tuple[Index, Term] | None:
        """Append an entry from outside; say where it stands. Raises OperatorError if it is invalid."""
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
        """Say whether an entry from outside may be appended now."""
        return self.handover is None and now < self.quorum_lost_at

    def append(self, kind: EntryKind, data: bytes) -> None:
        """Append an entry of this term, and send it to all whose logs are known to fit."""
        self._log.append([Entry(self._log.last_index + 1, self._term, kind, data)])
        if kind == "members":
            self.take_members()
        self._collector.want_more()
        for name, follower in self._followers.items():
            self._fill(name, follower)

    def change(self, membership: Membership, now: Monotonic) -> None:
        """Append another membership, one at a time. Only after this term's first entry is committed.

        That condition mends a hole in the thesis (Ongaro, raft-dev, 10 July 2015): without it two changes of different
        leaders could be under way with majorities that share no node. Raises OperatorError if it can't be now.
        """
        if not self._may_append(now):
            raise OperatorError(
                "this node is handing over, or does not hear enough others; ask again, or the next leader"
            )
        if self._log.membership_index > self._log.commit:
            raise OperatorError("another change of the members is under way; ask again when it is done")
        down = membership.voters.keys() - self._live(now) - {self._node}
        if len(membership.voters) - len(down) < membership.quorum:
            raise OperatorError(
                f"the cluster would stop, because {membership.quorum} of its {len(membership.voters)} voting members "
                f"must be up then. This leader does not hear {', '.join(sorted(down))}. If it only just began to lead, "
                "ask again; else start or remove these first"
            )
        if reason := self._rejection("members", encode_membership(membership)):
            raise OperatorError(reason)
        self.append("members", encode_membership(membership))
        self._sign_own()

    def _promote(self, now: Monotonic) -> bool:
        """Let a learner vote that has caught up, one at a time; say whether there is one."""
        log = self._log
        learner = self._caught_up(now) if log.membership.learners else None
        if learner is None or log.term_at(log.commit) != self._term or log.membership_index > log.commit:
            return False
        self.append("members", encode_membership(log.membership.promoted(learner)))
        return True

    # --- commitment (paper, 5.4.2) ------------------------------------------------------------------------------------

    def on_signature(self, name: NodeName, claim: Vote, signature: Signature) -> None:
        """Take in what a member signs about this log. What a quorum holds is proven; what it is sure of is committed.

        Raises RemoteError if the signature is not the member's.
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
        """Say whether, if the voters change, a quorum of the next ones holds the log too, by their own word.

        The present ones alone commit their change. But nothing may be left to those who go.
        """
        latest = self._log.membership_at(claim.mark.index)
        if claim.members == latest.key:
            return True
        held = [name == self._node or self._followers[name].match >= claim.mark.index for name in latest.voters]
        return sum(held) >= latest.quorum

    def _sign_own(self) -> None:
        """Sign for this leader's own log, as the others do."""
        key, mark = self._voters.latest.key, self._collector.mark
        if self._evidence.may_sign(key, mark):
            self._sign(Vote("held", key, mark))

    def _sign(self, claim: Vote) -> None:
        self.on_signature(self._node, claim, self._keys.sign(content_of(claim)))

    def _show(self, proof: QuorumCertificate) -> None:
        """Tell everybody what a quorum has signed; again with each heartbeat, until they have it."""
        self._collector.keep(proof)
        for name in self._followers:
            self._send(name, proof)
        if proof.claim.kind == "held" and self._collector.want_more():
            for name, follower in self._followers.items():
                self._append(name, follower)

    # --- replication (paper, 5.3) -------------------------------------------------------------------------------------

    def heartbeat(self, now: Monotonic) -> None:
        """Send to every follower, and again what seems lost."""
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
        """Show the votes; but first the changes of the voters that this follower may not know."""
        for change in self._voters.changes_after(follower.proven):
            self._send(name, change)
        self._send(name, self._votes)
        follower.was_shown = True

    def keep_alive(self) -> list[tuple[NodeName, RaftMessage]]:
        """Return heartbeats about nothing but what each follower has acknowledged."""
        return [
            (name, self._entries_after(max(follower.match, self._log.start), ()))
            for name, follower in self._followers.items()
        ]

    def on_reply(self, name: NodeName, reply: AppendEntriesReply, now: Monotonic) -> None:
        """Take in a follower's answer, if it is one to this leader. Raises RemoteError if it can't be true."""
        if reply.term not in {0, self._term}:
            return
        if max(reply.index, reply.hint[1]) > self._log.last_index:
            raise RemoteError("an answer about what was never sent")
        if (follower := self._followers.get(name)) is not None:
            self._take_reply(name, follower, reply, now)
        if (mark := self._log.mark_at(reply.proven)) is not None:
            self._evidence.memory.note(name, mark.end)
        if self._promote(now) or self._log.membership.key != self._voters.latest.key:
            self._sign_own()  # a change of the voters waits until the next ones hold it

    def _take_reply(
        self, name: NodeName, follower: FollowerProgress, reply: AppendEntriesReply, now: Monotonic
    ) -> None:
        follower.proven = reply.proven
        if reply.term == 0:  # it has yet to see who voted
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
            # Less than the probe asks about: the answer to a keep-alive, or to something late; the probe stands.
            if not follower.probing or reply.index >= follower.next - 1:
                follower.next = max(follower.next, follower.match + 1)
                # Who needs a snapshot is offered it with each heartbeat, and no faster.
                follower.probing = follower.next <= self._log.start
                self._fill(name, follower)
        elif not follower.probing or reply.index == follower.next - 1:
            # Skip all of the follower's entries that can't be equal (end of 5.3): ours whose term is past its hint's.
            equal = self._log.last_up_to(reply.hint)
            follower.next = min(reply.index - 1, equal) + 1 if reply.index else 1
            follower.match = min(follower.match, follower.next - 1)  # its log may have gone back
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
        assert mark is not None  # noqa: S101 - the caller looked
        return AppendEntries(self._term, mark, self._voters.latest.key, entries, self._collector.wanted)

    # --- handing over (thesis, 3.10) ----------------------------------------------------------------------------------

    @property
    def resigning(self) -> bool:
        """Whether this leader steps down in any case."""
        return self.handover is not None and self.handover.resign

    @property
    def heir(self) -> NodeName | None:
        """To whom this leader hands over."""
        return None if self.handover is None else self.handover.target

    def transfer(self, now: Monotonic, target: NodeName | None) -> bool:
        """Begin a transfer; without a target to the fit follower that has led least. Say whether one began."""
        return self.handover is None and self._hand_over(now, target, resign=False)

    def resign(self, now: Monotonic) -> bool:
        """Begin to resign, unless that has begun; say whether it has."""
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
        """Ask the target to stand, once its log is complete; again with each heartbeat, as messages get lost."""
        if handover.target is None:
            handover.target = self._heir(now)
        if handover.target is None or self._followers[handover.target].match < self._log.last_index:
            return
        target = self._followers[handover.target]
        if handover.others_know and target.proven < self._log.commit:
            return  # the others would not vote for it
        for name in self._followers:
            if handover.others_know or name != handover.target:
                self._send(name, TimeoutNow(self._term, handover.target))
        if not handover.others_know:
            handover.others_know = True
            self._append(handover.target, target)  # its answer comes back here

    def _heir(self, now: Monotonic) -> NodeName | None:
        """Return the live voter with all committed entries that has led least; the first by name of equals."""
        live = self._live(now) & self._log.membership.voters.keys()
        fit = [name for name in live if self._followers[name].match >= self._log.commit]
        return min(fit, key=lambda name: (self._log.turns.of(name), name), default=None)
