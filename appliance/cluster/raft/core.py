"""The sans-I/O consensus core. It consumes messages and time, and returns a ``Ready``: what to persist, send and apply.

Safety requires that the caller executes each ``Ready`` in order. The package docstring lists the cited papers.
"""

import random
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from appliance.cluster.raft.certified_state import CertifiedState
from appliance.cluster.raft.fault_detection import Equivocation, LostEntries
from appliance.cluster.raft.follower import handle_append_entries
from appliance.cluster.raft.hard_state import HardState, VoterHistory
from appliance.cluster.raft.leader import MAX_ANCHORED_CHANGES, LeaderState
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import (
    COMMIT,
    ELECTION,
    NULL_ENTRY_ID,
    PRE_VOTE,
    PREPARE,
    UNKNOWN_LEADER_TERM,
    AppendEntries,
    AppendEntriesReply,
    CertifiedConfigChange,
    Entry,
    EntryId,
    Index,
    Ping,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    SignedVote,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    check_proposal,
)
from appliance.cluster.raft.quorum_certificates import SigningKeys
from appliance.cluster.raft.ready import Outbox, Ready, Role
from appliance.cluster.raft.roles import Roles
from appliance.cluster.raft.snapshot import PersistedLog, Snapshot
from appliance.cluster.raft.snapshot_fetch import FetchedSnapshots
from appliance.cluster.raft.validator_interface import Proposal, Validate
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.protocol.members import Address
from appliance.protocol.settings import Consensus


class Raft:
    """The consensus state machine of one node.

    Args:
        node: this node's name.
        bootstrap: the membership that applies until a snapshot or the log contains one. For a joining node, the
            running cluster's membership without this node.
        alternatives: other memberships that the running cluster may have. The first valid quorum certificate decides.
        hard_state, persisted: the state loaded from disk; empty for a new node.
        random: randomizes the election timeouts.
        keys: signs this node's votes, and verifies those of others.
        is_well_formed: a stateless check of an entry. An entry that fails it is not appended.
        validate: checks entries against the application's state. This node signs only entries to which it returns no
            objection, and never proposes one that it reports as invalid.

    Raises ValueError if the persisted state is inconsistent.
    """

    def __init__(
        self,
        *,
        node: NodeName,
        bootstrap: Membership,
        settings: Consensus,
        hard_state: HardState,
        persisted: PersistedLog,
        random: random.Random,
        now: Monotonic,
        keys: SigningKeys,
        alternatives: Iterable[Membership] = (),
        is_well_formed: Callable[[Entry], bool] = lambda _: True,
        validate: Validate = lambda _: None,
    ) -> None:
        self._log = Log(persisted.reconciled(), hard_state.commit, bootstrap)
        self._node = node
        self._random = random
        self._incarnation = self._random.randbytes(8)
        self._is_well_formed = is_well_formed
        self._validate = validate

        self._certified = CertifiedState(node, self._log, keys, hard_state, alternatives)
        self._voters = self._certified.voters
        self._fetched_snapshots = FetchedSnapshots(node, self._voters, random)
        self.mismatched_leader: NodeName | None = None
        """A node that claims to lead, but whose voters differ from this new node's configuration; otherwise None."""
        self._unsigned: tuple[NodeName, AppendEntries] | None = None
        """The leader and its latest message, if the validator has objected to the entries that it asks to sign."""

        self._outbox = Outbox(hard_state)
        self._send = self._outbox.send
        self._roles = Roles(
            node=node,
            log=self._log,
            certified=self._certified,
            settings=settings,
            hard_state=hard_state,
            random=random,
            keys=keys,
            outbox=self._outbox,
            validate=lambda proposal: self._validate(proposal),  # noqa: PLW0108 - simulators replace it
            now=now,
        )
        self._ballot = self._roles.ballot
        self._lease = self._roles.lease

    @property
    def _leader_state(self) -> LeaderState | None:
        return self._roles.leader_state

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def role(self) -> Role:
        return self._roles.role

    @property
    def term(self) -> Term:
        """The leader's term, even if this node has entered a later term. Without a leader, this node's own term."""
        return self._roles.term

    @property
    def leader(self) -> NodeName | None:
        """The leader of this term, if known."""
        return self._lease.leader

    @property
    def is_ahead(self) -> bool:
        """Whether this node has entered a later term than its leader's, and therefore can't sign votes for it."""
        return self._roles.is_ahead

    @property
    def log(self) -> Log:
        """The log. Callers must not modify it."""
        return self._log

    @property
    def voters(self) -> Membership:
        """The current voters, as far as this node knows."""
        return self._voters.latest

    @property
    def voter_history(self) -> VoterHistory:
        """All voter changes that this node knows."""
        return self._voters.history

    @property
    def members(self) -> Membership:
        """The latest membership, committed or not.

        It is the log's, unless a peer has sent a ``CertifiedConfigChange`` that lies beyond the end of the log.
        """
        is_newer = self._voters.latest_index > self._log.last_index
        return self._voters.latest if is_newer else self._log.membership

    @property
    def committed_members(self) -> Membership:
        """The latest committed membership."""
        is_newer = self._voters.latest_index > self._log.commit
        return self._voters.latest if is_newer else self._log.committed_membership

    @property
    def is_established_leader(self) -> bool:
        """Whether this node leads and has committed an entry of its term, and so all earlier ones (Raft paper, 8)."""
        return self._leader_state is not None and self._log.term_at(self._log.commit) == self._ballot.term

    @property
    def next_deadline(self) -> Monotonic:
        """The time at which ``tick`` must be called next. Any other input may change it."""
        return self._roles.next_deadline

    @property
    def amnesia_faults(self) -> list[LostEntries]:
        """The nodes that have lost log entries and have not caught up again."""
        return self._certified.amnesia_detector.faults

    @property
    def equivocations(self) -> Sequence[Equivocation]:
        """The equivocations detected since this node started."""
        return self._certified.equivocation_detector.detected

    # --- inputs -------------------------------------------------------------------------------------------------------

    def step(self, sender: NodeName, message: RaftMessage, now: Monotonic) -> None:
        """Handle a message. The sender is authenticated, but may not be a known member (Raft thesis, 4.1).

        Raises RemoteError, and ignores the message, if no correct member would send it.
        """
        match message:
            case RequestVote():
                self._roles.on_request_vote(sender, message, now)
            case RequestVoteReply():
                self._roles.on_vote_reply(sender, message, now)
            case TimeoutNow():
                self._roles.on_timeout_now(sender, message, now)
            case QuorumCertificate():
                self._on_qc(sender, message, now)
            case AppendEntries() | SnapshotOffer():
                self._on_leader_message(sender, message, now)
            case Ping():
                self._certified.amnesia_detector.on_ping(sender, message)
                self._roles.ask_for_voter_changes(sender, now)
            case CertifiedConfigChange():
                self._on_config_change(sender, message, now)
            case AppendEntriesReply() if self._leader_state is not None:
                self._leader_state.on_reply(sender, message, now)
                self._roles.step_down_if_removed(now)
            case SignedVote() if self._leader_state is not None:
                self._leader_state.on_signed_vote(sender, message.vote, message.signature)
                self._roles.step_down_if_removed(now)

    def on_peer_disconnected(self, peer: NodeName, now: Monotonic) -> None:
        """Handle the loss of all connections to a peer. If it is the leader, it has crashed or will reconnect soon."""
        self._roles.on_peer_disconnected(peer, now)

    def on_peer_connected(self, peer: NodeName, now: Monotonic) -> None:
        """Handle a new connection to a peer. If it is the leader, it is still alive."""
        self._roles.on_peer_connected(peer, now)
        if peer in self._log.membership.learners and self._voters.latest.is_anchored:
            # A learner's cluster file may not list the leader yet.
            for change in self._voters.history.changes[-MAX_ANCHORED_CHANGES:]:
                self._send(peer, change)

    def set_abstaining(self, *, abstains: bool) -> None:
        """Sign no votes while this node may have forgotten earlier ones. It still follows and replicates."""
        self._certified.abstains = abstains

    def set_grace(self, grace_s: float) -> None:
        """Tolerate this much more silence between a leader and its followers. It affects liveness, never safety."""
        self._roles.set_grace(grace_s)

    def tick(self, now: Monotonic) -> None:
        """Run the expired timers. Call it at ``next_deadline``, after stepping the messages that have arrived."""
        self._roles.tick(now)

    def propose(self, data: bytes, now: Monotonic) -> tuple[Index, Term] | None:
        """Append an entry and return its index and term; None unless this node leads with no transfer in progress.

        The entry is committed when it appears in ``Ready.committed``, and lost if its index appears with another term.
        Raises ValueError if the data is too large, and OperatorError if the validator rejects it.
        """
        check_proposal(data)
        if self._leader_state is None:
            return None

        position = self._leader_state.propose(data, now)
        self._roles.step_down_if_removed(now)
        return position

    def add_learner(self, node: NodeName, address: Address, now: Monotonic) -> None:
        """Add a learner, promoted once it has caught up (Raft thesis, 4.2.1). Raises OperatorError if rejected."""
        self.propose_membership(self._log.membership.with_learner(node, address), now)

    def remove_member(self, node: NodeName, now: Monotonic) -> None:
        """Remove a member, which may be this node (Raft thesis, 4.2.2). Raises OperatorError if rejected."""
        self.propose_membership(self._log.membership.without(node), now)

    def enable_bft(self, now: Monotonic) -> None:
        """Enable BFT mode, irreversibly. Raises OperatorError if rejected."""
        self.propose_membership(self._log.membership.with_bft(), now)

    def propose_membership(self, membership: Membership, now: Monotonic) -> None:
        """Propose a membership that is one change away. Raises OperatorError if rejected."""
        if self._leader_state is None or not self.is_established_leader:
            raise OperatorError(
                "this node is not the leader, or was only just elected", remedy="ask the leader, or retry"
            )
        self._leader_state.propose_membership(membership, now)
        self._roles.step_down_if_removed(now)

    def compact(self, index: Index, state: bytes, keep: int) -> None:
        """Snapshot the application's ``state`` at an index, and discard the entries up to it except the last ``keep``.

        Raises ValueError if the index is not applied yet, or if an earlier snapshot covers it.
        """
        self._log.compact(index, state, keep)

    def install_snapshot(self, sender: NodeName, snapshot: Snapshot, now: Monotonic) -> None:
        """Handle a snapshot requested by ``Ready.fetch_from``. Install it if it is newer and f + 1 voters sent it."""
        leader = self._lease.leader
        if leader is None or self._leader_state is not None:
            return

        prepared = self._certified.prepared_point
        conflicts_with_prepared = snapshot.index < prepared.index and snapshot.term > prepared.term
        if snapshot.term > self._ballot.term or conflicts_with_prepared:
            return
        is_confirmed = self._fetched_snapshots.confirm(sender, snapshot)
        if not is_confirmed:
            return

        self._log.install_snapshot(snapshot)
        self._lease.renew(now)
        self._roles.reset_election_timer(now)
        reply = AppendEntriesReply(
            term=self._lease.term, accepted=True, index=self._log.commit, certified_index=self._certified_index
        )
        self._send(leader, reply)

    def revalidate(self) -> None:
        """Validate again the entries that this node could not sign, instead of waiting for the next heartbeat."""
        if self._unsigned is None or self._leader_state is not None:
            return
        leader, message = self._unsigned
        if self._lease.is_held_by(message.term, leader):
            self._maybe_send_prepare(leader, message)

    def step_down(self, now: Monotonic) -> None:
        """Stop leading at once, without a transfer. Does nothing on a node that does not lead."""
        if self._leader_state is not None:
            self._roles.become_follower(now)

    def revoke_lease(self) -> None:
        """Stop honouring the lease of a leader that makes no progress: grant votes to others despite its heartbeats.

        Once a quorum does so, it can elect another leader.
        """
        self._lease.revoke()

    def restore_lease(self) -> None:
        """Honour the leader's lease again, because the leader makes progress."""
        self._lease.restore()

    def transfer_leadership(self, now: Monotonic, target: NodeName | None = None) -> bool:
        """Start a leadership transfer (Raft thesis, 3.10), and return whether it started.

        The default target is the up-to-date follower that has led least often. After an election timeout the leader
        aborts the transfer, and continues to lead.
        """
        if self._leader_state is None:
            return False
        return self._leader_state.transfer_leadership(now, target)

    def resign(self, now: Monotonic) -> bool:
        """Transfer leadership, or step down after an election timeout. Then abstain from campaigning for a while.

        Returns False if this node is not the leader, or is the only voter.
        """
        if self._leader_state is None:
            return False
        return self._leader_state.resign(now)

    def keep_alive(self) -> list[tuple[NodeName, RaftMessage]]:
        """Return heartbeats that a leader may send while a ``Ready`` is being persisted.

        They keep a slow disk from causing an election. They refer only to durable state: the followers have
        acknowledged the entries, and the term was persisted before any other node voted. A sole voter needed no such
        vote, so it sends none.
        """
        is_sole_voter = len(self._voters.latest.voters) == 1
        if self._leader_state is None or is_sole_voter:
            return []
        return self._leader_state.keep_alive()

    def build_ping(self) -> Ping:
        """Return a ping for an idle connection. Call it only when every ``Ready`` has been executed."""
        return Ping(incarnation=self._incarnation, prepared_id=self._certified.prepared_point.entry_id)

    def ready(self) -> Ready:
        """Return the pending output. Each item is returned once."""
        certified = self._certified
        state = HardState(
            term=self._ballot.term,
            voted_for=self._ballot.voted_for,
            term_qc=self._ballot.term_qc,
            commit=self._log.commit,
            prepared_qc=certified.prepared_qc,
            entries=certified.prepared_entries,
            voter_history=self._voters.history,
            high_water_marks=certified.amnesia_detector.high_water_marks,
        )

        members = (self.members, self.committed_members)
        certified_entries = certified.drain()
        ready = self._outbox.drain(self._log, members, state, certified_entries)
        if ready.members_changed:
            certified.amnesia_detector.retain(self.members.names | self.committed_members.names)
        return ready

    @property
    def _certified_index(self) -> Index:
        """The index up to which the log is both prepared and committed. A snapshot alone does not advance it."""
        return min(self._log.commit, self._certified.prepared_point.index)

    @property
    def _voters_hint(self) -> EntryId:
        """The ``AppendEntriesReply.hint`` that tells the leader which voter changes this node knows.

        Its term is unused. Its index is that of the latest known voter change, or 0 without trust anchors.
        """
        if not self._voters.latest.is_anchored:
            return NULL_ENTRY_ID
        # The leader reads index 0 as "no hint". No voter change is at index 1, so 1 means "no change known".
        return 0, max(1, self._voters.latest_index)

    # --- follower -----------------------------------------------------------------------------------------------------

    def _on_config_change(self, sender: NodeName, change: CertifiedConfigChange, now: Monotonic) -> None:
        was_voter = self._roles.is_voter
        known_index = self._voters.latest_index
        self._voters.verify_and_add(change)

        if self._leader_state is not None:
            if self._voters.latest_index == known_index:
                return
            self._roles.become_follower(now)  # this node was elected without knowing that this change is committed

        if self._roles.is_voter and not was_voter:
            self._roles.reset_election_timer(now)
        elif self._roles.campaign is not None and not self._roles.is_voter:
            self._roles.become_follower(now)

        self._on_qc(sender, change.commit_qc, now)

    def _on_qc(self, sender: NodeName, qc: QuorumCertificate, now: Monotonic) -> None:
        """Handle a QC. A QC that this node can't verify yet is dropped, and will be retransmitted."""
        self._certified.equivocation_detector.check(qc)
        if qc.vote.kind == ELECTION:
            follows_sender = self._roles.on_election_qc(sender, qc, now)
            if follows_sender:
                self.mismatched_leader = None
        elif qc.vote.kind == PRE_VOTE:
            self._roles.on_pre_vote_qc(qc, now)
        elif self._roles.role is Role.FOLLOWER:
            # Only followers accept a later prepared point: a candidate must lead from the one that its voters signed.
            self._on_prepare_or_commit_qc(sender, qc, now)

    def _on_prepare_or_commit_qc(self, sender: NodeName, qc: QuorumCertificate, now: Monotonic) -> None:
        """Commit the log up to the point of a commit QC, or answer the leader's prepare QC with a commit vote."""
        vote = qc.vote
        point = vote.point
        if point.index > self._log.last_index or not self._log.matches(point):
            return

        advances_prepared = point.entry_id > self._certified.prepared_point.entry_id
        advances_commit = vote.kind == COMMIT and point.index > self._log.commit
        if advances_prepared or advances_commit:
            verified = self._certified.verify_and_record(qc)
            if verified is None:
                return
            qc = verified

        if vote.kind == COMMIT:
            self._certified.commit(qc)
            if self._voters.latest.voters.keys() == {self._node}:
                # No other node can lead, so this node must not wait out the pause that follows a resignation.
                self._roles.reset_election_timer(now)
        elif self._lease.is_held_by(point.term, sender):
            self._send_vote(sender, Vote(kind=COMMIT, voters_key=vote.voters_key, point=point))

    def _on_leader_message(self, sender: NodeName, message: AppendEntries | SnapshotOffer, now: Monotonic) -> None:
        if not self._lease.is_held_by(message.term, sender) or self._leader_state is not None:
            self._on_unknown_leader(sender, message)
            return

        is_renewed = self._lease.renew(now)
        if is_renewed:
            self._roles.reset_election_timer(now)
        self._ballot.start_cooldown(sender, now)

        is_ahead = self.is_ahead
        term_qc = self._ballot.term_qc
        if is_ahead and term_qc is not None and term_qc.vote.kind == PRE_VOTE:
            self._send(sender, term_qc)  # requests an election: see ``Roles.on_pre_vote_qc``

        if isinstance(message, SnapshotOffer):
            self._on_snapshot_offer(sender, message, is_ahead=is_ahead)
            return

        try:
            reply = handle_append_entries(
                self._log,
                sender,
                message,
                self._is_well_formed,
                certified_index=self._certified_index,
                bft_mode=self._voters.latest.guarded,
                is_ahead=is_ahead,
            )
        except RemoteError:
            self._lease.ban(message.term, sender)
            self._roles.become_follower(now)
            raise

        if not reply.accepted:
            self._send(sender, reply)
            return
        self._send(sender, replace(reply, hint=self._voters_hint))
        if message.target_index <= reply.index:
            self._maybe_send_prepare(sender, message)

    def _on_unknown_leader(self, sender: NodeName, message: AppendEntries | SnapshotOffer) -> None:
        """Ask a node that acts as the leader, but that this node does not follow, for its election QC."""
        if isinstance(message, AppendEntries) and self._voters.contradicts_configuration(message.voters_key):
            self.mismatched_leader = sender
        if self._lease.is_banned(message.term, sender):
            return

        # The sender's election QC has yet to arrive, or arrived before this node restarted.
        reply = AppendEntriesReply(
            term=UNKNOWN_LEADER_TERM,
            accepted=False,
            index=0,
            certified_index=self._certified_index,
            hint=self._voters_hint,
        )
        self._send(sender, reply)

    def _on_snapshot_offer(self, leader: NodeName, offer: SnapshotOffer, *, is_ahead: bool) -> None:
        """Acknowledge the committed entries, and fetch the offered snapshot if it covers more."""
        # Everything committed here is durable here, and is in the leader's log too (leader completeness).
        commit = self._log.commit
        reply = AppendEntriesReply(
            term=offer.term, accepted=True, index=commit, certified_index=self._certified_index, is_ahead=is_ahead
        )
        self._send(leader, reply)

        if offer.index > commit:
            self._outbox.fetch_from = self._fetched_snapshots.choose_sources(leader)

    def _maybe_send_prepare(self, leader: NodeName, message: AppendEntries) -> None:
        """Send a prepare vote for the index that the leader names, if the signing rules and the validator allow it."""
        self._unsigned = None
        commit = self._log.commit
        point = self._log.point_at(message.target_index)
        if point is None or point.term != message.term:
            return
        election_point = self._lease.election_point
        if point.index <= commit or not self._log.matches(election_point):
            return

        if self._log.has_pending_snapshot or not self._certified.may_sign(message.voters_key, point):
            if self._voters.history.changes and message.voters_key != self._voters.latest.key:
                # The leader may not know that the latest voter change is committed.
                self._send(leader, self._voters.history.changes[-1])
            return

        # A quorum has validated the entries up to a prepared point. Those of release 0.1 can't be validated.
        validated_index = max(commit, election_point.index)
        prepared = self._certified.prepared_point
        if self._log.matches(prepared):
            validated_index = max(validated_index, prepared.index)

        unvalidated = self._log.chained_entries(validated_index + 1, point.index)
        if unvalidated:
            proposal = Proposal.after(
                self._log, index=unvalidated[0].index - 1, entries=unvalidated, term=point.term, leader=leader
            )
            objection = self._validate(proposal)
            if objection is not None:
                self._unsigned = leader, message
                return

        self._send_vote(leader, Vote(kind=PREPARE, voters_key=message.voters_key, point=point))

    def _send_vote(self, leader: NodeName, vote: Vote) -> None:
        """Send a signed vote to the leader, unless this node has entered a later term than the vote's.

        Entering a term is a promise to sign nothing for earlier ones.
        """
        if vote.point.term != self._ballot.term:
            return
        signature = self._certified.sign(self._node, vote)
        if signature is not None:
            self._send(leader, SignedVote(vote=vote, signature=signature))
