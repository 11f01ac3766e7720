"""The leader's side of consensus: replication, commitment, membership changes, CheckQuorum and leadership transfer."""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from appliance.cluster.raft.certified_state import CertifiedState
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership, decode_membership, encode_membership
from appliance.cluster.raft.messages import (
    COMMIT,
    MAX_BATCH_ENTRIES,
    PREPARE,
    TERM_START,
    UNKNOWN_LEADER_TERM,
    AppendEntries,
    AppendEntriesReply,
    CertifiedConfigChange,
    Entry,
    EntryKind,
    Index,
    QuorumCertificate,
    RaftMessage,
    Signature,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    limit_batch,
)
from appliance.cluster.raft.quorum_certificates import SigningKeys, VoteCollector
from appliance.cluster.raft.validator_interface import Proposal, Validate
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.quorum import quorum_value
from appliance.protocol.settings import Consensus

MAX_INFLIGHT_ENTRIES = 64
"""Flow control: entries are sent to a follower only while at most this many are unacknowledged.

So at most 65 messages are in flight, which fit a socket's default buffer. The last batch may exceed the window. If it
were cut at the window, each reply would trigger a batch with only as many entries as that reply acknowledged.
"""


@dataclass(slots=True)
class FollowerProgress:
    """The leader's view of one follower (Raft paper, figure 2, "volatile state on leaders").

    Attributes:
        match: the highest index that the follower reports as replicated. Commitment depends on signatures instead.
        next: the index of the next entry to send.
        probing: the point where the logs diverge is unknown, or a message was lost; send one message at a time.
        last_reply_at: the time of the follower's last reply; None if it has not replied in this term.
        window: the flow control window, in entries; at most ``MAX_INFLIGHT_ENTRIES``. A rejection halves it and each
            acknowledgement adds one, as in TCP. Without this, most messages arrive out of order on a network that
            reorders them.
        match_at_heartbeat: ``match`` at the last heartbeat. No progress since then indicates a lost message.
        next_at_heartbeat: ``next`` at the last heartbeat. The reply to a later entry is not overdue yet.
        certified_index: the index up to which the follower reports its log as both prepared and committed.
        voters_index: the index of the latest voter change that the follower reports to know, with trust anchors.
        election_qc_sent: the quorum certificate (QC) of this leader's election was sent since the last heartbeat.
        election_qc_rejections: how often the follower did not accept this leader although that QC had been sent.
        is_ahead: the follower has entered a later term, so it can't sign votes in this one.
    """

    next: Index
    match: Index = 0
    probing: bool = True
    window: int = MAX_INFLIGHT_ENTRIES
    last_reply_at: Monotonic | None = None
    match_at_heartbeat: Index = 0
    next_at_heartbeat: Index = 0
    certified_index: Index = 0
    voters_index: Index = 0
    election_qc_sent: bool = False
    election_qc_rejections: int = 0
    is_ahead: bool = False


Send = Callable[[NodeName, RaftMessage], None]

MAX_ANCHORED_CHANGES = 2
"""The number of voter changes that are sent at once if they hold trust anchors."""
MAX_ELECTION_QC_REJECTIONS = 3
"""After this many rejections, the leader assumes that a follower can't verify the election QC."""
QC_OVERDUE_HEARTBEATS = 2
"""A follower's confirmation of a QC is overdue once this many heartbeats have followed the QC.

The first heartbeat asks for the confirmation, and the second allows for the round trip.
"""


@dataclass(slots=True)
class LeadershipTransfer:
    """A leadership transfer in progress (Raft thesis, 3.10).

    Attributes:
        target: the node that is to take over; None while no live follower is up to date. Only a resignation waits for
            a target.
        resign: if True, the leader steps down at the deadline. Otherwise it aborts the transfer, and continues to lead.
        announced: the other followers were sent ``TimeoutNow``, so that they release the lease and can vote for the
            target. That happens one round trip before the target campaigns.
    """

    target: NodeName | None
    deadline: Monotonic
    resign: bool
    announced: bool = False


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
        certified: CertifiedState,
        keys: SigningKeys,
        validate: Validate,
        election_qc: QuorumCertificate,
        now: Monotonic,
    ) -> None:
        self.elected_at = now
        self.heartbeat_due = now
        self.grace_s = 0.0
        self.pending_transfer: LeadershipTransfer | None = None

        self._node = node
        self._term = term
        self._log = log
        self._settings = settings
        self._send = send
        self._certified = certified
        self._voters = certified.voters
        self._keys = keys
        self._key_generation = keys.generation
        self._validate = validate
        self._election_qc = election_qc

        self._collector = VoteCollector(node=node, term=term, log=log, voters=self._voters, keys=keys)
        self._qcs_at_heartbeats: deque[dict[str, QuorumCertificate]] = deque(maxlen=QC_OVERDUE_HEARTBEATS)
        """The latest QC of each kind at each recent heartbeat, oldest first."""
        self._followers: dict[NodeName, FollowerProgress] = {}
        self._sync_followers()

    def start_term(self, now: Monotonic) -> None:
        """Send the election QC to all followers, and append the first entries of this term."""
        for name, follower in self._followers.items():
            self._send_election_qc(name, follower)

        # Entries of earlier terms are committed only through one of this term (Raft paper, figure 8; Raft thesis, 6.4).
        self.append(TERM_START, self._node.encode())
        if self._log.membership_index == 0:  # the log contains no membership yet
            # From here on the log defines the membership, instead of each node's configuration.
            self.append("members", encode_membership(self._log.membership))

        self.broadcast_heartbeat(now)
        self._cast_own_prepare()

    @property
    def next_deadline(self) -> Monotonic:
        """The time at which ``tick`` must be called next."""
        due = min(self.heartbeat_due, self.quorum_lost_at)
        if self.pending_transfer is None:
            return due
        return min(due, self.pending_transfer.deadline)

    def tick(self, now: Monotonic) -> bool:
        """Run the expired timers. Return False if this node must step down."""
        if now >= self.quorum_lost_at:
            return False
        transfer_expired = self.pending_transfer is not None and now >= self.pending_transfer.deadline
        if transfer_expired and self.is_resigning:
            return False

        if transfer_expired:
            self.pending_transfer = None
        elif now >= self.heartbeat_due:
            self.broadcast_heartbeat(now)
        return True

    @property
    def has_stale_election_qc(self) -> bool:
        """Whether a follower can't verify the election QC, because the voters or their keys have changed since."""
        voters_changed = self._election_qc.vote.voters_key != self._voters.latest.key
        if voters_changed or self._keys.generation != self._key_generation:
            followers = self._followers.values()
            return any(follower.election_qc_rejections >= MAX_ELECTION_QC_REJECTIONS for follower in followers)
        return False

    # --- quorum and followers -----------------------------------------------------------------------------------------

    @property
    def quorum_lost_at(self) -> Monotonic:
        """The time at which the leader steps down unless more followers reply (CheckQuorum; Raft thesis, 6.2)."""
        voters = self._voters.latest
        contacts = [self._last_contact(name) for name in voters.voters]
        last_quorum_contact = quorum_value(contacts, voters.quorum)
        timeout_s = self._settings.election_timeout_s + self.grace_s
        return Monotonic(last_quorum_contact + timeout_s)

    def _last_contact(self, voter: NodeName) -> float:
        """Return the last time at which a voter counted towards this leader's quorum. The leader always counts."""
        if voter == self._node:
            return math.inf
        follower = self._followers[voter]
        if follower.last_reply_at is None or follower.is_ahead:
            return self.elected_at
        return follower.last_reply_at

    def _live_followers(self, now: Monotonic) -> frozenset[NodeName]:
        """Return the followers that replied within the last two election timeouts."""
        cutoff = now - 2 * self._settings.election_timeout_s
        return frozenset(
            name
            for name, follower in self._followers.items()
            if follower.last_reply_at is not None and follower.last_reply_at >= cutoff
        )

    def _sync_followers(self) -> None:
        """Track the log's latest members, and a removed member until its removal is committed."""
        peers = self._log.membership.names | self._log.committed_membership.names | self._voters.latest.names
        peers -= {self._node}
        for name in peers - self._followers.keys():
            self._followers[name] = FollowerProgress(next=self._log.last_index + 1)
        self._followers = {name: self._followers[name] for name in sorted(peers)}

    def _promotable_learner(self, now: Monotonic) -> NodeName | None:
        """Return a live learner that has all committed entries and may be promoted, if any (Raft thesis, 4.2.1)."""
        live = self._live_followers(now)
        members = self._log.membership
        for name in members.learners:
            if name not in live or self._followers[name].match < self._log.commit:
                continue
            promotion = encode_membership(members.with_promoted(name))
            if not self._rejection_reason("members", promotion):
                return name
        return None

    # --- proposals and membership changes (Raft thesis, 4) ------------------------------------------------------------

    def propose(self, data: bytes, now: Monotonic) -> tuple[Index, Term] | None:
        """Append a data entry and return its index and term; None during a leadership transfer or without a quorum.

        Raises OperatorError if the validator rejects the entry.
        """
        position = None
        if self._accepts_proposals(now):
            if reason := self._rejection_reason("data", data):
                raise OperatorError(reason)
            self.append("data", data)
            position = self._log.last_index, self._term

        self._cast_own_prepare()
        return position

    def _rejection_reason(self, kind: EntryKind, data: bytes) -> str:
        """Return why followers would reject this as the next entry; empty if it may be valid."""
        last = self._log.last_index
        entry = Entry(index=last + 1, term=self._term, kind=kind, data=data)
        proposal = Proposal.after(self._log, index=last, entries=[entry], term=self._term, leader=self._node)
        objection = self._validate(proposal)
        if objection is not None and objection.is_invalid:
            return objection.reason
        return ""

    def _accepts_proposals(self, now: Monotonic) -> bool:
        """Return whether proposals are accepted: no transfer is in progress, and a quorum is active."""
        return self.pending_transfer is None and now < self.quorum_lost_at

    def append(self, kind: EntryKind, data: bytes) -> None:
        """Append an entry of this term, and send it to all followers that are not being probed."""
        entry = Entry(index=self._log.last_index + 1, term=self._term, kind=kind, data=data)
        self._log.append([entry])
        if kind == "members":
            self._sync_followers()

        self._collector.advance_target()
        for name, follower in self._followers.items():
            self._fill_window(name, follower)

    def propose_membership(self, membership: Membership, now: Monotonic) -> None:
        """Append a membership change, one at a time. Call it only after this term's first entry is committed.

        That condition fixes a bug in the Raft thesis (Ongaro, raft-dev, 10 July 2015): without it, changes by two
        leaders could be pending with disjoint majorities. Raises OperatorError if the change is rejected.
        """
        if not self._accepts_proposals(now):
            raise OperatorError(
                "this node is transferring leadership, or has no quorum", remedy="retry, or ask the next leader"
            )
        if self._log.membership_index > self._log.commit:
            raise OperatorError("another membership change is in progress", remedy="retry when it is done")

        down = membership.voters.keys() - self._live_followers(now) - {self._node}
        num_voters = len(membership.voters)
        if num_voters - len(down) < membership.quorum:
            down_names = ", ".join(sorted(down))
            raise OperatorError(
                f"the cluster would lose its quorum: {membership.quorum} of its {num_voters} voters "
                f"would have to be up. The leader can't reach {down_names}. If it was only just elected, "
                "retry; otherwise start or remove these nodes first"
            )

        data = encode_membership(membership)
        if reason := self._rejection_reason("members", data):
            raise OperatorError(reason)
        self.append("members", data)
        self._cast_own_prepare()

    def _maybe_promote(self, now: Monotonic) -> bool:
        """Promote one learner that has caught up, unless a change is pending. Return whether a learner was promoted."""
        log = self._log
        if not log.membership.learners:
            return False
        learner = self._promotable_learner(now)
        if learner is None:
            return False

        has_committed_in_term = log.term_at(log.commit) == self._term
        is_change_pending = log.membership_index > log.commit
        if is_change_pending or not has_committed_in_term:
            return False

        promotion = encode_membership(log.membership.with_promoted(learner))
        self.append("members", promotion)
        return True

    # --- commitment (Raft paper, 5.4.2) -------------------------------------------------------------------------------

    def on_signed_vote(self, name: NodeName, vote: Vote, signature: Signature) -> None:
        """Handle a prepare or commit vote. A quorum of them prepares or commits the log up to its point.

        Raises RemoteError if the signature is invalid.
        """
        qc = self._collector.add_vote(name, vote, signature)
        if qc is None or not self._is_replicated_to_new_voters(vote):
            return

        self._broadcast_qc(qc)
        self._certified.record(qc)
        if vote.kind == PREPARE:
            self._cast_own_vote(Vote(kind=COMMIT, voters_key=vote.voters_key, point=vote.point))
            return

        self._certified.commit(qc)
        self._sync_followers()
        if self._node in self._voters.latest.voters and self._collector.target_index > self._log.commit:
            self._cast_own_prepare()

    def _is_replicated_to_new_voters(self, vote: Vote) -> bool:
        """Return whether a quorum of the new voters has the log up to the vote's point; True if no voter changes.

        The old voters alone commit the change, but the log must not depend on a voter that is leaving.
        """
        index = vote.point.index
        latest = self._log.membership_at(index)
        if vote.voters_key == latest.key:
            return True
        replicas = [name for name in latest.voters if name == self._node or self._followers[name].match >= index]
        return len(replicas) >= latest.quorum

    def _cast_own_prepare(self) -> None:
        """Cast the leader's own prepare vote, under the same membership rules as a follower."""
        key = self._voters.latest.key
        point = self._collector.target_point
        if self._certified.may_sign(key, point):
            self._cast_own_vote(Vote(kind=PREPARE, voters_key=key, point=point))

    def _cast_own_vote(self, vote: Vote) -> None:
        signature = self._certified.sign(self._node, vote)
        if signature is not None:
            self.on_signed_vote(self._node, vote, signature)

    def _broadcast_qc(self, qc: QuorumCertificate) -> None:
        """Send a QC to all followers. Heartbeats retransmit it to those whose confirmation is overdue."""
        self._collector.record_qc(qc)
        for name in self._followers:
            self._send(name, qc)
        if qc.vote.kind != PREPARE:
            return

        has_new_target = self._collector.advance_target()
        if has_new_target:
            for name, follower in self._followers.items():
                self._send_append(name, follower)

    # --- replication (Raft paper, 5.3) --------------------------------------------------------------------------------

    def broadcast_heartbeat(self, now: Monotonic) -> None:
        """Send a heartbeat to every follower, and retransmit whatever appears to be lost."""
        self.heartbeat_due = Monotonic(now + self._settings.heartbeat_interval_s)
        for name, follower in self._followers.items():
            has_overdue_entries = min(follower.next, follower.next_at_heartbeat) > follower.match + 1
            is_stalled = has_overdue_entries and follower.match == follower.match_at_heartbeat
            if is_stalled and not follower.probing:
                follower.probing = True
                follower.next = follower.match + 1
            follower.match_at_heartbeat = follower.match

            follower.election_qc_sent = False
            if follower.last_reply_at is None:
                self._send_election_qc(name, follower)
            elif follower.certified_index < self._log.last_index:
                if missing_changes := self._missing_changes(follower):
                    self._send(name, missing_changes[0])
                for qc in self._overdue_qcs(follower):
                    self._send(name, qc)
            self._send_append(name, follower)
            follower.next_at_heartbeat = follower.next
        self._qcs_at_heartbeats.append(dict(self._collector.qcs))

        if self.pending_transfer is not None:
            self._advance_transfer(self.pending_transfer, now)
        elif self.has_stale_election_qc:
            self._start_transfer(now, target=None, resign=False)
        elif self._is_blocked_by_snapshot(now):
            self.resign(now)

    def _is_blocked_by_snapshot(self, now: Monotonic) -> bool:
        """Return whether a quorum needs followers that can't install this leader's snapshot, because too few have it.

        The other voters take that snapshot only after the next commit, which needs those followers. A voter with an
        earlier commit index still has the entries that this leader has compacted, so it should lead instead.
        """
        snapshot = self._log.snapshot
        if snapshot is None or self._log.term_at(self._log.commit) == self._term:
            return False
        if now < self.elected_at + self._settings.election_timeout_s:
            return False  # not all followers have replied yet

        voters = self._voters.latest
        live = [self._followers[name] for name in self._live_followers(now) if name in voters.voters]
        able_to_sign = [follower for follower in live if follower.next > self._log.compacted_index]
        sources = [follower for follower in live if follower.certified_index >= snapshot.index]
        lacks_quorum = len(able_to_sign) + 1 < voters.quorum
        return lacks_quorum and len(sources) < voters.max_faulty

    def _overdue_qcs(self, follower: FollowerProgress) -> list[QuorumCertificate]:
        """Return the latest QC of each kind of which the follower should have confirmed an earlier or the same one.

        A QC has a signature of most voters, so repeating it at every heartbeat would dominate the leader's traffic.
        """
        latest = self._collector.qcs
        if self.pending_transfer is not None:
            return list(latest.values())  # the transfer may have only three heartbeats until its deadline
        if len(self._qcs_at_heartbeats) < QC_OVERDUE_HEARTBEATS:
            return []

        due = self._qcs_at_heartbeats[0]
        return [latest[kind] for kind, qc in due.items() if qc.vote.point.index > follower.certified_index]

    def _send_election_qc(self, name: NodeName, follower: FollowerProgress) -> None:
        """Send the election QC, preceded by the voter changes that the follower may lack."""
        anchored_changes = 0
        for change in self._missing_changes(follower):
            # Anchors are large, and a full send buffer would drop the QC. The follower's reply asks for the rest.
            if decode_membership(change.entry).is_anchored:
                anchored_changes += 1
            if anchored_changes > MAX_ANCHORED_CHANGES:
                break
            self._send(name, change)

        self._send(name, self._election_qc)
        follower.election_qc_sent = True

    def _missing_changes(self, follower: FollowerProgress) -> list[CertifiedConfigChange]:
        """Return the voter changes that a follower may lack. Its ``voters_index`` is 0 without trust anchors."""
        known_index = follower.voters_index or follower.certified_index
        return self._voters.changes_after(known_index)

    def keep_alive(self) -> list[tuple[NodeName, RaftMessage]]:
        """Return heartbeats that refer only to entries that each follower has acknowledged."""
        heartbeats: list[tuple[NodeName, RaftMessage]] = []
        for name, follower in self._followers.items():
            previous = max(follower.match, self._log.compacted_index)
            heartbeat = self._build_append(previous, entries=())
            heartbeats.append((name, heartbeat))
        return heartbeats

    def on_reply(self, name: NodeName, reply: AppendEntriesReply, now: Monotonic) -> None:
        """Handle a follower's reply, unless it is for another term. Raises RemoteError if it is impossible."""
        lacks_election_qc = reply.term == UNKNOWN_LEADER_TERM
        if reply.term != self._term and not lacks_election_qc:
            return

        if reply.accepted or lacks_election_qc:
            highest_index = reply.index  # the hint is about voter changes, not about this log
        else:
            _, hint_index = reply.hint
            highest_index = max(reply.index, hint_index)
        if highest_index > self._log.last_index:
            raise RemoteError("a reply about entries that were never sent")

        follower = self._followers.get(name)
        if follower is not None:
            follower.certified_index = reply.certified_index
            if lacks_election_qc:
                self._on_election_qc_request(name, follower, reply)
            else:
                self._update_progress(name, follower, reply, now)

        certified_point = self._log.point_at(reply.certified_index)
        if certified_point is not None:
            self._certified.amnesia_detector.record_prepared(name, certified_point.entry_id)

        has_promoted = self._maybe_promote(now)
        if has_promoted or self._log.membership.key != self._voters.latest.key:
            self._cast_own_prepare()  # a voter change waits until the new voters have replicated it

    def _on_election_qc_request(self, name: NodeName, follower: FollowerProgress, reply: AppendEntriesReply) -> None:
        """Send the election QC to a follower that has not accepted it yet, at most once per heartbeat."""
        _, voters_index = reply.hint
        is_catching_up = voters_index > follower.voters_index
        follower.voters_index = voters_index

        if not follower.election_qc_sent:
            self._send_election_qc(name, follower)
            self._send_append(name, follower)
        elif not is_catching_up:
            follower.election_qc_rejections += 1

    def _update_progress(
        self, name: NodeName, follower: FollowerProgress, reply: AppendEntriesReply, now: Monotonic
    ) -> None:
        """Record the reply of a follower that has accepted this leader, and send the entries that it needs next."""
        follower.last_reply_at = now
        follower.is_ahead = reply.is_ahead
        follower.election_qc_rejections = 0

        probe_index = follower.next - 1
        if reply.accepted:
            _, follower.voters_index = reply.hint
            if reply.index > follower.match:
                follower.match = reply.index
                follower.window = min(follower.window + 1, MAX_INFLIGHT_ENTRIES)

            # An index below the probe's is a reply to a keep-alive, or a stale one; the probe is still outstanding.
            if not follower.probing or reply.index >= probe_index:
                follower.next = max(follower.next, follower.match + 1)
                # A follower that needs a snapshot gets one offer per heartbeat, and no more.
                follower.probing = follower.next <= self._log.compacted_index
                self._fill_window(name, follower)
        elif not follower.probing or reply.index == probe_index:
            self._back_off(follower, reply)
            self._send_append(name, follower)

        if self.pending_transfer is not None and self.pending_transfer.target in {None, name}:
            self._advance_transfer(self.pending_transfer, now)

    def _back_off(self, follower: FollowerProgress, rejection: AppendEntriesReply) -> None:
        """Move a follower's next index back to where the logs may match, and start probing there."""
        if rejection.index == 0:
            possible_match = 0
        else:
            # Fast back-off (Raft paper, end of 5.3): skip our entries whose term is later than the hint's.
            hinted_match = self._log.find_conflict_by_term(rejection.hint)
            possible_match = min(rejection.index - 1, hinted_match)
        follower.next = possible_match + 1
        follower.match = min(follower.match, possible_match)  # it may have lost entries

        if not follower.probing:
            follower.probing = True
            follower.window = max(follower.window // 2, 1)

    def _fill_window(self, name: NodeName, follower: FollowerProgress) -> None:
        """Send entries up to the end of the log or of the flow control window, unless the follower is being probed."""
        window_end = follower.match + follower.window
        while not follower.probing and follower.next <= min(self._log.last_index, window_end):
            self._send_append(name, follower)

    def _send_append(self, name: NodeName, follower: FollowerProgress) -> None:
        """Send the next batch of entries; a heartbeat if the window is full; a snapshot offer if they are compacted."""
        previous = follower.next - 1
        if previous < self._log.compacted_index:
            follower.probing = True
            self._send(name, SnapshotOffer(term=self._term, index=self._log.compacted_index))
            return

        entries: tuple[Entry, ...] = ()
        is_in_window = follower.next <= follower.match + follower.window
        if follower.probing or is_in_window:
            entries = limit_batch(self._log.entries(follower.next, previous + MAX_BATCH_ENTRIES))
        if not follower.probing:
            follower.next += len(entries)
        self._send(name, self._build_append(previous, entries))

    def _build_append(self, previous: Index, entries: tuple[Entry, ...]) -> AppendEntries:
        point = self._log.point_at(previous)
        assert point is not None  # noqa: S101 - the caller checked the index
        return AppendEntries(
            term=self._term,
            previous=point,
            voters_key=self._voters.latest.key,
            entries=entries,
            target_index=self._collector.target_index,
        )

    # --- leadership transfer (Raft thesis, 3.10) ----------------------------------------------------------------------

    @property
    def is_resigning(self) -> bool:
        """Whether this leader steps down even if the transfer fails."""
        return self.pending_transfer is not None and self.pending_transfer.resign

    @property
    def transferee(self) -> NodeName | None:
        """The target of the transfer in progress, if any."""
        return None if self.pending_transfer is None else self.pending_transfer.target

    def transfer_leadership(self, now: Monotonic, target: NodeName | None) -> bool:
        """Start a transfer, by default to the node from ``_choose_transferee``. Return whether it started."""
        if self.pending_transfer is not None:
            return False
        return self._start_transfer(now, target, resign=False)

    def resign(self, now: Monotonic) -> bool:
        """Start to resign, unless already resigning. Return whether a resignation is in progress."""
        if self.is_resigning:
            return True
        return self._start_transfer(now, target=None, resign=True)

    def _start_transfer(self, now: Monotonic, target: NodeName | None, *, resign: bool) -> bool:
        """Start a leadership transfer, and return whether it started. Only a resignation starts without a target."""
        other_voters = self._log.membership.voters.keys() - {self._node}
        if not other_voters:
            return False
        if target is not None and target not in other_voters:
            return False

        transferee = target or self._choose_transferee(now)
        if transferee is None and not resign:
            return False

        deadline = Monotonic(now + self._settings.election_timeout_s)
        self.pending_transfer = LeadershipTransfer(target=transferee, deadline=deadline, resign=resign)
        self._advance_transfer(self.pending_transfer, now)
        return True

    def _advance_transfer(self, transfer: LeadershipTransfer, now: Monotonic) -> None:
        """Send ``TimeoutNow`` once the target's log is complete. Each heartbeat repeats it, as messages get lost."""
        if transfer.target is None:
            transfer.target = self._choose_transferee(now)
        if transfer.target is None or self._followers[transfer.target].match < self._log.last_index:
            return

        target = self._followers[transfer.target]
        if transfer.announced and target.certified_index < self._log.commit:
            return  # the voters would reject the target, whose prepared point may be older than theirs

        # The first ``TimeoutNow`` skips the target, so that the other followers release the lease before it campaigns.
        for name in self._followers:
            if transfer.announced or name != transfer.target:
                self._send(name, TimeoutNow(term=self._term, transferee=transfer.target))
        if not transfer.announced:
            transfer.announced = True
            self._send_append(transfer.target, target)  # the target's reply calls this method again

    def _choose_transferee(self, now: Monotonic) -> NodeName | None:
        """Return the live voter with all committed entries that has led least often. Ties are broken by name."""
        live = self._live_followers(now) & self._log.membership.voters.keys()
        caught_up = [name for name in live if self._followers[name].match >= self._log.commit]
        return min(caught_up, key=self._log.turns.rotation_key, default=None)
