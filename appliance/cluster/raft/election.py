"""Elections: counting and granting votes (Raft paper, 5.2 and 5.4.1) and pre-votes (Raft thesis, 9.6)."""

import enum
from collections import Counter

from appliance.cluster.raft.certified_state import CertifiedState
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import (
    COMMIT,
    ELECTION,
    PRE_VOTE,
    PREPARE,
    QuorumCertificate,
    RequestVote,
    RequestVoteReply,
    Vote,
)
from appliance.cluster.raft.quorum_certificates import SigningKeys, encode_vote
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.protocol.settings import Consensus


class ElectionOutcome(enum.Enum):
    """The result of an election so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


class Tally:
    """The votes of one election, keyed by voter so that a duplicate message counts once."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.granted: dict[NodeName, bytes] = {}
        """The signature of each voter that has granted its vote."""
        self._rejected: set[NodeName] = set()
        self._amnesiac: set[NodeName] = set()

    def record(self, voter: NodeName, granted: bool, signature: bytes = b"", *, amnesiac: bool = False) -> None:
        """Record one reply. A granted vote is final, and replies from non-voters are ignored.

        Args:
            amnesiac: the voter has lost log entries, so it may grant a vote that it should reject.
        """
        if voter not in self._membership.voters or voter in self.granted:
            return

        self._rejected.discard(voter)
        if not granted:
            self._rejected.add(voter)
            return

        self.granted[voter] = signature
        if amnesiac:
            self._amnesiac.add(voter)

    @property
    def missing(self) -> frozenset[NodeName]:
        """The voters that have not granted their vote. A voter that rejected a pre-vote may still grant it later."""
        return frozenset(self._membership.voters) - self.granted.keys()

    @property
    def outcome(self) -> ElectionOutcome:
        """WON with a quorum; LOST once too few voters remain to reach one.

        An amnesiac voter counts as Byzantine, so at most f such votes count. The exception is a unanimous vote: as long
        as the amnesiac voters are not a quorum, each committed entry is on one of the others. This lets a cluster of
        two survive the loss of one disk.
        """
        quorum = self._membership.quorum
        num_amnesiac = len(self._amnesiac)
        num_intact = len(self.granted) - num_amnesiac
        counted_votes = num_intact + min(num_amnesiac, self._membership.max_faulty)
        if counted_votes >= quorum:
            return ElectionOutcome.WON

        num_voters = len(self._membership.voters)
        is_unanimous = len(self.granted) == num_voters
        if is_unanimous and num_amnesiac < quorum:
            return ElectionOutcome.WON

        possible_votes = num_voters - len(self._rejected)
        if possible_votes < quorum:
            return ElectionOutcome.LOST
        return ElectionOutcome.PENDING


PRE_VOTE_GRANT_TIMEOUTS = 0.5
"""The time, in election timeouts, for which a node reserves its pre-vote for one candidate; see ``PreVoteGrant``."""


class Campaign:
    """This node's candidacy in one pre-vote or election.

    Args:
        request: the request to send to the voters.
        voters: the membership whose votes count.

    Attributes:
        retry_at: the time of the next retransmission. Messages get lost, and a rejected pre-vote may be granted later.
    """

    def __init__(
        self,
        node: NodeName,
        request: RequestVote,
        voters: Membership,
        *,
        settings: Consensus,
        keys: SigningKeys,
        now: Monotonic,
    ) -> None:
        self.request = request
        self.retry_at = now
        self._keys = keys
        self._voters = voters
        self._vote = request.to_vote(node)
        self._retry_interval_s = settings.heartbeat_interval_s
        self._tally = Tally(voters)

        own_signature = keys.sign(encode_vote(self._vote), voters.consensus_key(node))
        self._tally.record(node, granted=True, signature=own_signature)

    @property
    def is_pre_vote(self) -> bool:
        """Whether this is a pre-vote, which changes no node's term."""
        return self.request.is_pre_vote

    def next_recipients(self, now: Monotonic) -> list[NodeName]:
        """Return the voters that have not granted their vote, and schedule the next retry with exponential backoff."""
        self.retry_at = Monotonic(now + self._retry_interval_s)
        self._retry_interval_s *= 2
        return sorted(self._tally.missing)

    def on_reply(self, voter: NodeName, reply: RequestVoteReply, *, amnesiac: bool) -> None:
        """Count a reply if it belongs to this campaign. ``amnesiac`` means that the voter has lost log entries."""
        if reply.is_pre_vote != self.is_pre_vote:
            return

        if reply.granted:
            if reply.term != self.request.term:
                return
            key = self._voters.consensus_key(voter)
            if not self._keys.verify(voter, encode_vote(self._vote), reply.signature, key):
                return
        else:
            # A rejection carries the voter's own term, and a pre-vote asks for the term after the candidate's.
            candidate_term = self.request.term - 1 if self.is_pre_vote else self.request.term
            if reply.term < candidate_term:
                return

        self._tally.record(voter, reply.granted, reply.signature, amnesiac=amnesiac)

    @property
    def qc(self) -> QuorumCertificate:
        """The granted votes. Once the campaign is won, they are its pre-vote QC or election QC."""
        return QuorumCertificate(vote=self._vote, signatures=dict(self._tally.granted))

    @property
    def outcome(self) -> ElectionOutcome:
        return self._tally.outcome


class PreVoteGrant:
    """Restricts a node's pre-votes to one preferred candidate, because two winners would split the real vote.

    It does not bind real votes, so it can't affect safety. It expires, so it can't block elections.
    """

    def __init__(self, *, node: NodeName, log: Log, settings: Consensus, now: Monotonic) -> None:
        self._node = node
        self._log = log
        self._timeout_s = settings.election_timeout_s
        self._candidate: NodeName | None = None
        self._granted_at = now
        self._expired_grants: Counter[NodeName] = Counter()

    def prefer(self, candidate: NodeName, now: Monotonic) -> None:
        """Make a node the preferred candidate until the grant expires."""
        is_expired = self._is_expired(now)
        if is_expired and self._candidate is not None:
            self._expired_grants[self._candidate] += 1
        if is_expired or candidate != self._candidate:
            self._granted_at = now
        self._candidate = candidate

    def _is_expired(self, now: Monotonic) -> bool:
        return now >= self._granted_at + PRE_VOTE_GRANT_TIMEOUTS * self._timeout_s

    def reset(self) -> None:
        """Reset the state, because a leader was elected."""
        self._candidate = None
        self._expired_grants.clear()

    def withdraw(self) -> None:
        """Drop this node's preference for itself after a lost campaign: perhaps only another node can win."""
        if self._candidate == self._node:
            self._candidate = None

    def allows(self, candidate: NodeName, now: Monotonic) -> bool:
        """Return whether a candidate may get this node's pre-vote. The first to ask gets it, also when it retries.

        A candidate with a lower ``_rank`` preempts the preferred candidate. So the voters converge on one candidate,
        and a node that keeps requesting pre-votes without ever campaigning can't block the others.
        """
        if self._candidate is None or self._candidate == candidate:
            return True
        if self._is_expired(now):
            return True
        return self._rank(candidate) < self._rank(self._candidate)

    def _rank(self, candidate: NodeName) -> tuple[int, int, NodeName]:
        """Return a sort key that prefers fewer expired grants, then fewer terms as the leader, then the first name."""
        return self._expired_grants[candidate], self._log.turns.terms_led(candidate), candidate


COOLDOWN_TIMEOUTS = 2
"""The time, in election timeouts, for which a node is denied pre-votes after it got a vote or acted as the leader.

This keeps a member that collects votes without leading, or leads without progress, from winning the next election too.
"""

MAX_LEGACY_TERM_JUMP = 1000
"""The largest step by which a node raises a term inherited from release 0.1. Such terms have no QC to justify them."""


class Ballot:
    """A node's current term and vote, and the rules for granting votes.

    Attributes:
        term: the latest term that this node has entered.
        voted_for: the candidate that it voted for in this term.
        term_qc: the pre-vote QC or election QC that justifies this term; None on a new node, and for a term of
            release 0.1.
    """

    def __init__(
        self,
        *,
        node: NodeName,
        state: HardState,
        log: Log,
        certified: CertifiedState,
        pre_vote_grant: PreVoteGrant,
        settings: Consensus,
    ) -> None:
        self.term = state.term
        self.voted_for = state.voted_for
        self.term_qc = state.term_qc
        self._node = node
        self._log = log
        self._certified = certified
        self._voters = certified.voters
        self._pre_vote_grant = pre_vote_grant
        self._timeout_s = settings.election_timeout_s
        self._cooldown_until: dict[NodeName, Monotonic] = {}

    # --- term changes -------------------------------------------------------------------------------------------------

    def enter_term(self, term: Term, term_qc: QuorumCertificate | None) -> None:
        """Enter a later term, or an earlier one if it has a QC and may replace this node's term from release 0.1."""
        if term > self.term:
            self.term = term
            self.voted_for = None
            self.term_qc = term_qc
        elif term_qc is not None and self._may_return_to(term):
            # This node may have voted in that term before, so its vote there counts as cast.
            self.term = term
            self.voted_for = self._node
            self.term_qc = term_qc

    def enter_certified_term(self, qc: QuorumCertificate) -> bool:
        """Enter the term of a valid pre-vote QC or election QC, and return whether the term changed."""
        vote = qc.vote
        may_enter = vote.term > self.term or self._may_return_to(vote.term)
        if not may_enter or vote.kind not in {PRE_VOTE, ELECTION}:
            return False

        verified = self._voters.verify(qc)
        if verified is None:
            return False
        self.enter_term(vote.term, verified)
        return True

    def _may_return_to(self, term: Term) -> bool:
        """Return whether an earlier certified term may replace this node's term of release 0.1.

        The other nodes can't jump to that term, because certified terms increase one at a time. Leaving it is safe if
        this node has signed no vote in it, and holds no entry of a term in between.
        """
        has_signed_nothing = self._is_legacy_term and self.voted_for in {None, self._node}
        return has_signed_nothing and self._log.last_term <= term < self.term

    def catch_up_legacy_term(self, term: Term) -> bool:
        """Move towards a voter's later term if this node's own is from release 0.1. Return whether the term changed."""
        if not self._is_legacy_term or term <= self.term:
            return False
        next_term = min(term, self.term + MAX_LEGACY_TERM_JUMP)
        self.enter_term(next_term, term_qc=None)
        return True

    @property
    def _is_legacy_term(self) -> bool:
        """Whether this node entered its term under release 0.1, which had no signatures."""
        return self.term_qc is None and self.term > 0

    # --- vote requests ------------------------------------------------------------------------------------------------

    @property
    def is_voter(self) -> bool:
        """Whether this node may vote and campaign."""
        voters = self._voters.latest
        if not self._certified.can_sign(self._node, voters):
            return False
        if self._node not in voters.voters:
            return False
        if self._is_joining:
            # A joining node may vote only if a quorum needs every voter: another voter then has every committed entry.
            return voters.quorum == len(voters.voters)
        return True

    @property
    def _is_joining(self) -> bool:
        """Whether this node was started to join a cluster, and no leader has replicated an entry with a QC to it yet.

        A QC that names it as a voter may predate the erasure of its state, so a QC alone does not admit it.
        """
        log = self._log
        if log.commit > 0 or self._certified.prepared_qc is not None:
            return False

        is_initial_voter = self._node in log.membership_at(0).voters
        changes = self._voters.history.changes
        if not changes:
            return not is_initial_voter
        if is_initial_voter and not self._voters.latest.is_anchored:
            return False

        has_latest_change = log.matches(changes[-1].commit_qc.vote.point)
        return not has_latest_change

    def try_grant(self, candidate: NodeName, request: RequestVote, now: Monotonic) -> bool:
        """Decide on a vote or pre-vote request, and record a grant. Call it only while no leader's lease holds."""
        both_are_voters = self.is_voter and candidate in self._voters.latest.voters
        if not both_are_voters or not self._is_up_to_date(request):
            return False
        if request.is_pre_vote:
            return self._try_grant_pre_vote(candidate, request, now)
        return self._try_grant_vote(candidate, request, now)

    def _try_grant_pre_vote(self, candidate: NodeName, request: RequestVote, now: Monotonic) -> bool:
        if not self._allows_pre_vote_term(request):
            return False
        is_in_cooldown = now < self._cooldown_until.get(candidate, now)
        if is_in_cooldown or not self._pre_vote_grant.allows(candidate, now):
            return False

        self._pre_vote_grant.prefer(candidate, now)
        return True

    def _try_grant_vote(self, candidate: NodeName, request: RequestVote, now: Monotonic) -> bool:
        has_voted_for_another = self.voted_for not in {None, candidate}
        if request.term != self.term or has_voted_for_another:
            return False
        if not self._has_won_pre_vote(candidate, request):
            return False

        self.voted_for = candidate
        if self.term_qc is None:
            # With a QC, the term stops counting as a term of release 0.1, so ``_may_return_to`` can't undo this vote.
            self.term_qc = request.term_qc
        self.start_cooldown(candidate, now)
        return True

    def start_cooldown(self, node: NodeName, now: Monotonic) -> None:
        """Deny pre-votes to a node for a while, because it received a vote or sent a message as the leader."""
        self._cooldown_until[node] = Monotonic(now + COOLDOWN_TIMEOUTS * self._timeout_s)

    def _allows_pre_vote_term(self, request: RequestVote) -> bool:
        """Return whether this node grants pre-votes for the request's term.

        A candidate with a certified term can't jump to a term of release 0.1, so it may approach it one term at a time.
        """
        may_catch_up = self._is_legacy_term and request.term_qc is not None
        if may_catch_up and self._log.last_term < request.term <= self.term:
            return True

        # After two voter changes, the QC of the candidate's term can't be verified. Its prepared point, which
        # ``_is_up_to_date`` has verified, also proves that a quorum has entered that term.
        follows_prepared_term = request.term == request.prepared_point.term + 1
        if follows_prepared_term and request.term > self.term:
            return True
        return self._is_next_term(request.term)

    def _is_next_term(self, term: Term) -> bool:
        """Return whether a term may directly follow this node's. Certified terms increase one at a time."""
        if term == self.term + 1:
            return True
        return self._is_legacy_term and self.term < term <= self.term + MAX_LEGACY_TERM_JUMP

    def _is_up_to_date(self, request: RequestVote) -> bool:
        """Return whether the candidate's prepared point equals this node's, or is later and has a valid QC.

        This replaces Raft's comparison of logs (Raft paper, 5.4.1), because a Byzantine node can claim any log.
        """
        own_point = self._certified.prepared_point
        voters = self._voters.latest
        # Just after an upgrade from release 0.1, nodes may disagree on the voters (see ``Voters.find``).
        needs_same_voters = voters.guarded or own_point != GENESIS
        if needs_same_voters and request.voters_key != voters.key:
            return False

        if request.prepared_qc is None:  # nothing is prepared yet, as after an upgrade from 0.1: compare the logs
            is_up_to_date = self._log.is_up_to_date((request.last_term, request.last_index))
            return own_point == request.prepared_point == GENESIS and is_up_to_date

        if request.prepared_point == own_point:
            return True
        if request.prepared_point.entry_id <= own_point.entry_id:
            return False

        vote = request.prepared_qc.vote
        qc_matches = vote.point == request.prepared_point and vote.kind in {PREPARE, COMMIT}
        return qc_matches and self._voters.verify(request.prepared_qc) is not None

    def _has_won_pre_vote(self, candidate: NodeName, request: RequestVote) -> bool:
        pre_vote = Vote(
            kind=PRE_VOTE,
            voters_key=request.voters_key,
            point=request.prepared_point,
            term=request.term,
            node=candidate,
        )
        term_qc = request.term_qc
        if term_qc is None or term_qc.vote != pre_vote:
            return False
        return self._voters.verify(term_qc) is not None
