"""Elections: counting votes as a candidate, and granting votes (paper, 5.2 and 5.4.1) and pre-votes (thesis, 9.6)."""

import enum
from collections import Counter

from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.settings import Consensus
from appliance.raft.certified_state import CertifiedState
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import BEGINNING
from appliance.raft.log import Log
from appliance.raft.membership import Membership
from appliance.raft.messages import QuorumCertificate, RequestVote, RequestVoteReply, Vote
from appliance.raft.quorum_certificates import SigningKeys, content_of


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
        """The voters' signatures."""
        self._refused: set[NodeName] = set()
        self._forgetful: set[NodeName] = set()

    def record(self, voter: NodeName, granted: bool, signature: bytes = b"", *, forgetful: bool = False) -> None:
        """Record one reply. A granted vote is final, and replies from non-voters are ignored.

        Args:
            amnesiac: the voter has lost log entries, so it may grant a vote that it should reject.
        """
        if voter not in self._membership.voters or voter in self.granted:
            return
        self._refused.discard(voter)
        if not granted:
            self._refused.add(voter)
            return
        self.granted[voter] = signature
        if forgetful:
            self._forgetful.add(voter)

    @property
    def missing(self) -> frozenset[NodeName]:
        """The voters that have not granted their vote. One that rejected a pre-vote may still grant it later."""
        return frozenset(self._membership.voters) - self.granted.keys()

    @property
    def outcome(self) -> ElectionOutcome:
        """WON with a quorum; LOST once too few voters remain to reach one.

        An amnesiac voter counts as Byzantine, so at most f such votes count. The exception is a unanimous vote: as long
        as the amnesiac voters are not a quorum, each committed entry is on one of the others. This lets a cluster of
        two survive the loss of one disk.
        """
        needed, members = self._membership.quorum, len(self._membership.voters)
        sound = len(self.granted) - len(self._forgetful)
        is_enough = sound + min(len(self._forgetful), self._membership.liars) >= needed
        if is_enough or (len(self.granted) == members and len(self._forgetful) < needed):
            return ElectionOutcome.WON
        return ElectionOutcome.LOST if members - len(self._refused) < needed else ElectionOutcome.PENDING


FAVOUR = 0.5
"""Election timeouts for which a node grants pre-votes to only one candidate, unless a higher-priority one asks."""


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
        self.ask_again = now
        self._keys = keys
        self._claim = request.claim(node)
        self._interval = settings.heartbeat_interval_s
        self._tally = Tally(voters)
        self._tally.record(node, True, keys.sign(content_of(self._claim)))

    @property
    def is_trial(self) -> bool:
        """Whether this is a pre-vote, which changes no node's term."""
        return self.request.trial

    def ask(self, now: Monotonic) -> list[NodeName]:
        """Return the voters that have not granted their vote, and schedule the next retry with exponential backoff."""
        self.ask_again = Monotonic(now + self._interval)
        self._interval *= 2
        return sorted(self._tally.missing)

    def take(self, voter: NodeName, reply: RequestVoteReply, *, forgetful: bool) -> None:
        """Count a reply if it belongs to this campaign. For ``amnesiac``, see ``Tally.record``."""
        if reply.trial != self.is_trial or (reply.granted and reply.term != self.request.term):
            return
        if reply.granted and not self._keys.has_signed(voter, content_of(self._claim), reply.signature):
            return
        if reply.granted or reply.term >= self.request.term - self.is_trial:
            self._tally.record(voter, reply.granted, reply.signature, forgetful=forgetful)

    @property
    def votes(self) -> QuorumCertificate:
        """The granted votes. Once the campaign is won, they are its pre-vote QC or election QC."""
        return QuorumCertificate(self._claim, dict(self._tally.granted))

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
        self._name: NodeName | None = None
        self._since = now
        self._in_vain: Counter[NodeName] = Counter()

    def choose(self, name: NodeName, now: Monotonic) -> None:
        """Make a node the preferred candidate until the grant expires."""
        is_over = self._is_over(now)
        if is_over and self._name is not None:
            self._in_vain[self._name] += 1
        if is_over or name != self._name:
            self._since = now
        self._name = name

    def _is_over(self, now: Monotonic) -> bool:
        return now >= self._since + FAVOUR * self._timeout_s

    def elected(self) -> None:
        """Reset the state, because a leader was elected."""
        self._name = None
        self._in_vain.clear()

    def give_up(self) -> None:
        """Drop this node's preference for itself after a lost campaign: perhaps only another node can win."""
        if self._name == self._node:
            self._name = None

    def allows(self, name: NodeName, now: Monotonic) -> bool:
        """Return whether a candidate may get this node's pre-vote. The first to ask gets it, also when it retries.

        Another candidate preempts it if it has had fewer expired grants; ties go to the one that has led less often,
        then to the first by name. So the voters converge on one candidate, and a node that keeps requesting pre-votes
        without ever campaigning can't block the others.
        """
        return self._name in {None, name} or self._is_over(now) or self._rank(name) < self._rank(self._name or "")

    def _rank(self, name: NodeName) -> tuple[int, int, NodeName]:
        return self._in_vain[name], self._log.turns.of(name), name


SPENT = 2
"""Election timeouts for which a node is denied pre-votes after it received a vote or sent a message as the leader.

This keeps a member that collects votes without leading, or leads without progress, from winning the next election too.
"""

LEAP = 1000
"""The largest jump between terms of release 0.1, which have no QC."""


class Ballot:
    """A node's current term and vote, and the rules for granting votes.

    Attributes:
        term: the latest term that this node has entered.
        voted_for: the candidate that it voted for in this term.
        term_qc: the QC that justifies this term; see ``HardState.risen``.
    """

    def __init__(
        self,
        *,
        node: NodeName,
        state: HardState,
        log: Log,
        evidence: CertifiedState,
        favourite: PreVoteGrant,
        settings: Consensus,
    ) -> None:
        self.term, self.voted_for = state.term, state.voted_for
        self.risen = state.risen
        self._node = node
        self._log = log
        self._evidence = evidence
        self._voters = evidence.voters
        self._favourite = favourite
        self._timeout_s = settings.election_timeout_s
        self._spent: dict[NodeName, Monotonic] = {}

    # --- term changes -------------------------------------------------------------------------------------------------

    def enter(self, term: Term, risen: QuorumCertificate | None) -> None:
        """Enter a term if it is later, or if it is certified and replaces a term of release 0.1."""
        if term > self.term:
            self.term, self.voted_for, self.risen = term, None, risen
        elif risen is not None and self._may_return_to(term):
            # This node may have voted in that term before, so its vote there counts as cast.
            self.term, self.voted_for, self.risen = term, self._node, risen

    def rise(self, proof: QuorumCertificate) -> bool:
        """Enter the term of a valid pre-vote QC or election QC, and return whether the term changed."""
        claim = proof.claim
        is_news = claim.term > self.term or self._may_return_to(claim.term)
        valid = self._voters.check(proof) if is_news and claim.kind in {"trial", "vote"} else None
        if valid is not None:
            self.enter(claim.term, valid)
        return valid is not None

    def _may_return_to(self, term: Term) -> bool:
        """Return whether an earlier certified term may replace this node's term of release 0.1.

        The other nodes can't jump to that term, because certified terms increase one at a time. Leaving it is safe if
        this node has signed no vote in it, and holds no entry of a term in between.
        """
        has_signed_nothing = self._is_unproven and self.voted_for in {None, self._node}
        return has_signed_nothing and self._log.last_term <= term < self.term

    def catch_up(self, term: Term) -> bool:
        """Move towards a voter's later term if this node's own is uncertified, and return whether the term changed."""
        if not self._is_unproven or term <= self.term:
            return False
        self.enter(min(term, self.term + LEAP), None)
        return True

    @property
    def _is_unproven(self) -> bool:
        """Whether this node entered its term under release 0.1, which had no signatures."""
        return self.risen is None and self.term > 0

    # --- vote requests ------------------------------------------------------------------------------------------------

    @property
    def has_vote(self) -> bool:
        """Whether this node may vote and campaign."""
        voters = self._voters.latest
        # If a quorum needs every voter, the other voter holds every committed entry.
        return self._node in voters.voters and (not self._is_joining or voters.quorum == len(voters.voters))

    @property
    def _is_joining(self) -> bool:
        """Whether this node was started to join, and no leader has replicated a certified entry to it yet.

        A QC that names it as a voter may predate the erasure of its state, so a QC alone does not admit it.
        """
        log, changes = self._log, self._voters.roll.changes
        if log.commit > 0 or self._evidence.proof is not None or self._node in log.membership_at(0).voters:
            return False
        return not (changes and log.leads_to(changes[-1].proof.claim.mark))

    def grants(self, candidate: NodeName, request: RequestVote, now: Monotonic) -> bool:
        """Decide on a vote or pre-vote request, and record a grant. Call it only while no leader's lease holds."""
        both_vote = self.has_vote and candidate in self._voters.latest.voters
        if not both_vote or not self._is_fit(request):
            return False
        return self._lets_stand(candidate, request, now) if request.trial else self._votes_for(candidate, request, now)

    def _lets_stand(self, candidate: NodeName, request: RequestVote, now: Monotonic) -> bool:
        granted = self._may_stand_in(request) and now >= self._spent.get(candidate, now)
        granted = granted and self._favourite.allows(candidate, now)
        if granted:
            self._favourite.choose(candidate, now)
        return granted

    def _votes_for(self, candidate: NodeName, request: RequestVote, now: Monotonic) -> bool:
        granted = request.term == self.term and self.voted_for in {None, candidate}
        granted = granted and self._has_won_trial(candidate, request)
        if granted:
            self.voted_for = candidate
            self.risen = self.risen or request.risen  # a term with a signed vote is never given up
            self.spend(candidate, now)
        return granted

    def spend(self, node: NodeName, now: Monotonic) -> None:
        """Deny pre-votes to a node for a while, because it received a vote or sent a message as the leader."""
        self._spent[node] = Monotonic(now + SPENT * self._timeout_s)

    def _may_stand_in(self, request: RequestVote) -> bool:
        """Return whether this node grants pre-votes for the request's term.

        A candidate with a certified term can't jump to a term of release 0.1, so it may approach it one term at a time.
        """
        climbs = self._is_unproven and request.risen is not None and self._log.last_term < request.term <= self.term
        return climbs or self._is_next(request.term)

    def _is_next(self, term: Term) -> bool:
        """Return whether a term may directly follow this node's. Certified terms increase one at a time."""
        return term == self.term + 1 or (self._is_unproven and self.term < term <= self.term + LEAP)

    def _is_fit(self, request: RequestVote) -> bool:
        """Return whether the candidate's prepared point equals this node's, or is later and has a valid QC.

        This replaces Raft's comparison of logs (paper, 5.4.1), because a Byzantine node can claim any log.
        """
        mine, voters = self._evidence.mark, self._voters.latest
        if request.members != voters.key and (voters.guarded or mine != BEGINNING):
            return False
        if request.proof is None:  # nothing is prepared yet, as after an upgrade from 0.1: compare the logs
            is_later = self._log.is_up_to_date((request.last_term, request.last_index))
            return mine == request.mark == BEGINNING and is_later
        if request.mark == mine:
            return True
        claim = request.proof.claim
        is_shown = claim.mark == request.mark and claim.kind in {"held", "sure"}
        return request.mark.end > mine.end and is_shown and self._voters.check(request.proof) is not None

    def _has_won_trial(self, candidate: NodeName, request: RequestVote) -> bool:
        trial, risen = Vote("trial", request.members, request.mark, request.term, candidate), request.risen
        return risen is not None and risen.claim == trial and self._voters.check(risen) is not None
