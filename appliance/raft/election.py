"""To whom a node gives its vote (paper, 5.2 and 5.4.1), and whom it lets stand (thesis, 9.6)."""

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

# The votes of one election.


class ElectionOutcome(enum.Enum):
    """How an election stands."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


class Tally:
    """The votes of one election, by voter, so that a message that comes twice counts once."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.granted: dict[NodeName, bytes] = {}
        """The voters' signatures."""
        self._refused: set[NodeName] = set()
        self._forgetful: set[NodeName] = set()

    def record(self, voter: NodeName, granted: bool, signature: bytes = b"", *, forgetful: bool = False) -> None:
        """Note one answer; a vote once given stands, and a node that has no vote is not counted.

        Args:
            forgetful: the voter's log went back, so the voter may not know what it should refuse.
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
        """The voters that have not voted for this candidate. One that refused a trial may still grant it later."""
        return frozenset(self._membership.voters) - self.granted.keys()

    @property
    def outcome(self) -> ElectionOutcome:
        """Won by a quorum; lost once too few are left to reach it.

        A forgetful voter is as bad as a liar. So no more of them count than the cluster bears liars, unless all members
        gave their vote: each committed entry is on one of the others, as long as the forgetful ones are no quorum. So a
        cluster of two gets over the loss of one disk.
        """
        needed, members = self._membership.quorum, len(self._membership.voters)
        sound = len(self.granted) - len(self._forgetful)
        is_enough = sound + min(len(self._forgetful), self._membership.liars) >= needed
        if is_enough or (len(self.granted) == members and len(self._forgetful) < needed):
            return ElectionOutcome.WON
        return ElectionOutcome.LOST if members - len(self._refused) < needed else ElectionOutcome.PENDING


# Standing for election (paper, 5.2), and the trial before it (PreVote; thesis, 9.6).


FAVOUR = 0.5
"""Election timeouts for which a node grants trials to one candidate only, unless a better one asks."""


class Campaign:
    """One election in which a node stands.

    Args:
        request: what it asks the voters.
        voters: those whose votes count.

    Attributes:
        ask_again: when to ask once more, because messages get lost, and voters change their mind about a trial.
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
        """Whether this asks if the election could be won, and disturbs nobody."""
        return self.request.trial

    def ask(self, now: Monotonic) -> list[NodeName]:
        """Return the voters to ask now: those that have not given their vote. The intervals grow."""
        self.ask_again = Monotonic(now + self._interval)
        self._interval *= 2
        return sorted(self._tally.missing)

    def take(self, voter: NodeName, reply: RequestVoteReply, *, forgetful: bool) -> None:
        """Count an answer, if it is one to this election. ``forgetful``: see ``Tally.record``."""
        if reply.trial != self.is_trial or (reply.granted and reply.term != self.request.term):
            return
        if reply.granted and not self._keys.has_signed(voter, content_of(self._claim), reply.signature):
            return
        if reply.granted or reply.term >= self.request.term - self.is_trial:
            self._tally.record(voter, reply.granted, reply.signature, forgetful=forgetful)

    @property
    def votes(self) -> QuorumCertificate:
        """Once this node has won: what shows the others that it may stand, or that it leads."""
        return QuorumCertificate(self._claim, dict(self._tally.granted))

    @property
    def outcome(self) -> ElectionOutcome:
        """How the election stands."""
        return self._tally.outcome


class PreVoteGrant:
    """The one candidate whose trials a node grants: if two won theirs at once, they would split the votes.

    It doesn't bind real votes, so it can't harm safety. It ends by itself, so it can't stop elections.
    """

    def __init__(self, *, node: NodeName, log: Log, settings: Consensus, now: Monotonic) -> None:
        self._node = node
        self._log = log
        self._timeout_s = settings.election_timeout_s
        self._name: NodeName | None = None
        self._since = now
        self._in_vain: Counter[NodeName] = Counter()

    def choose(self, name: NodeName, now: Monotonic) -> None:
        """Favour a node for a while."""
        is_over = self._is_over(now)
        if is_over and self._name is not None:
            self._in_vain[self._name] += 1
        if is_over or name != self._name:
            self._since = now
        self._name = name

    def _is_over(self, now: Monotonic) -> bool:
        return now >= self._since + FAVOUR * self._timeout_s

    def elected(self) -> None:
        """Somebody leads: begin anew."""
        self._name = None
        self._in_vain.clear()

    def give_up(self) -> None:
        """This node has lost its trial. It must not refuse others for it: perhaps only they can win."""
        if self._name == self._node:
            self._name = None

    def allows(self, name: NodeName, now: Monotonic) -> bool:
        """Say whether to grant a node its trial: the first that asks gets it, also if it asks again.

        A node that was favoured in vain less often takes the favourite's place; of equals, one that has led less, and
        then to the first by name. So one of many wins, though each is favoured by a few. And a node that asks without
        end, but never stands, keeps nobody else from winning.
        """
        return self._name in {None, name} or self._is_over(now) or self._rank(name) < self._rank(self._name or "")

    def _rank(self, name: NodeName) -> tuple[int, int, NodeName]:
        return self._in_vain[name], self._log.turns.of(name), name


SPENT = 2
"""Election timeouts for which nobody lets a node stand again, after it got a vote or spoke as a leader.

So a member that takes votes and does not lead, or leads and does nothing, can't take the next votes as well.
"""

LEAP = 1000
"""Terms by which nodes that come from version 0.1 can be apart: nothing proves the terms of that time."""


class Ballot:
    """A node's term, and its vote in it.

    Attributes:
        term: the latest that this node has reached.
        voted_for: in this term.
        risen: see ``HardState``.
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

    # --- the term -----------------------------------------------------------------------------------------------------

    def enter(self, term: Term, risen: QuorumCertificate | None) -> None:
        """Move to a term, if it is a later one, or if it is certified and replaces a term of version 0.1."""
        if term > self.term:
            self.term, self.voted_for, self.risen = term, None, risen
        elif risen is not None and self._may_return_to(term):
            # It may have voted in that term before, so its vote there counts as spent.
            self.term, self.voted_for, self.risen = term, self._node, risen

    def rise(self, proof: QuorumCertificate) -> bool:
        """Move to another term if a quorum has let somebody stand in it, or has voted in it; say whether it has."""
        claim = proof.claim
        is_news = claim.term > self.term or self._may_return_to(claim.term)
        valid = self._voters.check(proof) if is_news and claim.kind in {"trial", "vote"} else None
        if valid is not None:
            self.enter(claim.term, valid)
        return valid is not None

    def _may_return_to(self, term: Term) -> bool:
        """Say whether a certified term replaces this node's later term of version 0.1.

        The others can't follow it there, because certified terms rise one by one. Giving it up breaks no promise if
        this node has signed no vote in it, and holds no entry of a term in between.
        """
        has_signed_nothing = self._is_unproven and self.voted_for in {None, self._node}
        return has_signed_nothing and self._log.last_term <= term < self.term

    def catch_up(self, term: Term) -> bool:
        """Move to a voter's later term, or towards it, if nothing proves this node's own; say whether it did."""
        if not self._is_unproven or term <= self.term:
            return False
        self.enter(min(term, self.term + LEAP), None)
        return True

    @property
    def _is_unproven(self) -> bool:
        """Whether this node reached its term in version 0.1, which signed nothing."""
        return self.risen is None and self.term > 0

    # --- requests for votes -------------------------------------------------------------------------------------------

    @property
    def has_vote(self) -> bool:
        """Whether this node may vote and campaign."""
        voters = self._voters.latest
        # If a quorum needs every voter, the other one holds all that is committed.
        return self._node in voters.voters and (not self._is_joining or voters.quorum == len(voters.voters))

    @property
    def _is_joining(self) -> bool:
        """Whether this node was started to join, and no leader has brought its log up to a certified entry yet.

        A certificate that names it as a voter may be from before its state was erased, so that alone admits no node.
        """
        log, changes = self._log, self._voters.roll.changes
        if log.commit > 0 or self._evidence.proof is not None or self._node in log.membership_at(0).voters:
            return False
        return not (changes and log.leads_to(changes[-1].proof.claim.mark))

    def grants(self, candidate: NodeName, request: RequestVote, now: Monotonic) -> bool:
        """Say whether a candidate gets what it asks for, and remember that. Ask only while no leader is protected."""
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
        """A node got a vote, or spoke as a leader: do not let it stand again for a while."""
        self._spent[node] = Monotonic(now + SPENT * self._timeout_s)

    def _may_stand_in(self, request: RequestVote) -> bool:
        """Say whether a pre-vote is for a term that this node supports.

        A candidate with a certified term can't leap to a term of version 0.1, so it may climb there one term at a time.
        """
        climbs = self._is_unproven and request.risen is not None and self._log.last_term < request.term <= self.term
        return climbs or self._is_next(request.term)

    def _is_next(self, term: Term) -> bool:
        """Say whether somebody may ask to stand in a term: terms rise one by one."""
        return term == self.term + 1 or (self._is_unproven and self.term < term <= self.term + LEAP)

    def _is_fit(self, request: RequestVote) -> bool:
        """Say whether a candidate has the latest proven mark that this node knows, or a later one, and can show it.

        This takes the place of the comparison of logs (paper, 5.4.1): a liar's log may end anywhere.
        """
        mine, voters = self._evidence.mark, self._voters.latest
        if request.members != voters.key and (voters.guarded or mine != BEGINNING):
            return False
        if request.proof is None:  # nothing was ever proven, as after version 0.1: then the logs decide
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
