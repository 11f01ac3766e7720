"""Transitions between follower, candidate and leader (paper, 5.2 and figure 4)."""

import random

from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.settings import Consensus
from appliance.raft.certified_state import CertifiedState
from appliance.raft.election import Ballot, Campaign, ElectionOutcome, PreVoteGrant
from appliance.raft.hard_state import HardState
from appliance.raft.leader import LeaderState
from appliance.raft.log import Log
from appliance.raft.messages import QuorumCertificate, RequestVote, RequestVoteReply, TimeoutNow
from appliance.raft.proposal import Validate
from appliance.raft.quorum_certificates import SigningKeys, content_of
from appliance.raft.ready import Outbox, Role, RoleChange
from appliance.raft.timers import ElectionTimeout, Lease


class Roles:
    """Manages a node's role: campaigns, answers vote requests, follows leaders and steps down.

    Attributes:
        leader_state: None unless this node is the leader.
        campaign: None unless this node is a candidate.
    """

    def __init__(
        self,
        *,
        node: NodeName,
        log: Log,
        evidence: CertifiedState,
        settings: Consensus,
        hard_state: HardState,
        random: random.Random,
        keys: SigningKeys,
        out: Outbox,
        validate: Validate,
        now: Monotonic,
    ) -> None:
        self._node = node
        self._log = log
        self._evidence = evidence
        self._voters = evidence.voters
        self._settings = settings
        self._keys = keys
        self._validate = validate
        self._out = out
        self._send = out.send
        self._favourite = PreVoteGrant(node=node, log=log, settings=settings, now=now)
        self.ballot = Ballot(
            node=node, state=hard_state, log=log, evidence=evidence, favourite=self._favourite, settings=settings
        )
        self.lease = Lease(settings, now)
        self.leadership: LeaderState | None = None
        self.candidacy: Campaign | None = None
        self._transferred_in: Term = 0
        self._timeout = ElectionTimeout(node=node, log=log, settings=settings, random=random, now=now)
        self.restart_timeout = self._timeout.restart
        if set(self._voters.latest.voters) != {node}:
            self.restart_timeout(now)

    @property
    def role(self) -> Role:
        if self.leadership is not None:
            return Role.LEADER
        return Role.FOLLOWER if self.candidacy is None else Role.CANDIDATE

    @property
    def term(self) -> Term:
        """The leader's term, even if this node has entered a later one. Without a leader, this node's own term."""
        return self.ballot.term if self.lease.leader is None else self.lease.term

    @property
    def is_ahead(self) -> bool:
        """Whether this node follows a leader for which it can't sign, because it has entered a later term."""
        return self.lease.leader is not None and self.ballot.term > self.lease.term

    @property
    def next_deadline(self) -> Monotonic:
        """The time at which ``tick`` must be called next."""
        if self.leadership is None:
            due = self._timeout.due if self.candidacy is None else min(self._timeout.due, self.candidacy.ask_again)
            return due if self.has_vote else Monotonic(float("inf"))
        return self.leadership.next_deadline

    def tick(self, now: Monotonic) -> None:
        """Run the expired timers."""
        if self.leadership is not None:
            is_alone = len(self._voters.latest.voters) == 1
            if not self.leadership.tick(now):
                self._step_down(now)
            elif self.leadership.is_outdated and is_alone:  # there is no transferee, so get a new election QC
                self._step_down(now)
                self._stand(now, trial=True)
        elif now >= self._timeout.due and self.has_vote:
            self._stand(now, trial=True)
        elif self.candidacy is not None and now >= self.candidacy.ask_again:
            self._ask_for_votes(self.candidacy, now)
            self._judge(self.candidacy, now)

    def on_parted(self, peer: NodeName, now: Monotonic) -> None:
        """Campaign early if the connections to the leader were lost."""
        if peer == self.lease.leader and self.candidacy is None:
            self.lease.doubt(now)
            self._timeout.hurry(now)

    def on_met(self, peer: NodeName, now: Monotonic) -> None:
        """Renew the lease and reset the election timer if the leader has reconnected."""
        if peer == self.lease.leader and self.candidacy is None:
            self.lease.hear(now)
            self.restart_timeout(now)

    # --- granting votes (paper, 5.2 and 5.4.1; thesis, 9.6) -----------------------------------------------------------

    @property
    def has_vote(self) -> bool:
        """Whether this node may vote. One that is being removed may until the removal is committed (thesis, 4.2.2)."""
        return self.ballot.has_vote

    def _hears_leader(self, now: Monotonic) -> bool:
        return self.lease.holds(now) if self.leadership is None else now < self.leadership.quorum_lost_at

    def on_request(self, sender: NodeName, request: RequestVote, now: Monotonic) -> None:
        if request.proof is not None:
            self._evidence.contradictions.look(request.proof)
        heir = None if self.leadership is None else self.leadership.heir
        is_free = sender == heir or not self._hears_leader(now)
        if is_free and request.risen is not None and self.ballot.rise(request.risen):
            self.become_follower(now)
        granted = is_free and self.ballot.grants(sender, request, now)
        if granted and not request.trial:
            self.restart_timeout(now)
        risen = self.ballot.risen
        if is_free and not granted and request.trial and request.term <= self.ballot.term and risen is not None:
            self._send(sender, risen)  # so that it retries with a later term
        self._answer(sender, request, granted=granted)

    def _answer(self, candidate: NodeName, request: RequestVote, *, granted: bool) -> None:
        proven, members = self._evidence.mark.end, self._voters.latest_index
        signature = self._keys.sign(content_of(request.claim(candidate))) if granted else b""
        term = request.term if granted else self.ballot.term
        self._send(candidate, RequestVoteReply(term, request.trial, granted, signature, proven, members))
        if not granted and request.members != self._voters.latest.key:
            for change in self._voters.changes_since(request.members):
                self._send(candidate, change)  # possibly its own removal

    # --- campaigning --------------------------------------------------------------------------------------------------

    def _stand(self, now: Monotonic, *, trial: bool) -> None:
        """Start a pre-vote or an election."""
        if trial:
            self._favourite.choose(self._node, now)
        else:
            self.ballot.voted_for = self._node
        self.lease.leader = None
        end, evidence, voters = self._log.last_mark, self._evidence, self._voters.latest
        term, risen = self.ballot.term + trial, self.ballot.risen
        request = RequestVote(term, trial, end.index, end.term, voters.key, evidence.mark, evidence.proof, risen)
        candidacy = self.candidacy = Campaign(
            self._node, request, voters, settings=self._settings, keys=self._keys, now=now
        )
        self.restart_timeout(now)
        self._note()
        self._ask_for_votes(candidacy, now)
        self._judge(candidacy, now)

    def _ask_for_votes(self, candidacy: Campaign, now: Monotonic) -> None:
        for voter in candidacy.ask(now):
            self._send(voter, candidacy.request)

    def on_vote(self, sender: NodeName, reply: RequestVoteReply, now: Monotonic) -> None:
        if self.candidacy is None:
            return
        if not reply.granted:
            for change in self._voters.changes_after(reply.members):
                self._send(sender, change)  # otherwise it can't verify this node's QCs
            if self.ballot.catch_up(reply.term):
                self.become_follower(now)
                return
        forgetful = not self._evidence.memory.is_sound(sender, reply.proven)
        self.candidacy.take(sender, reply, forgetful=forgetful)
        self._judge(self.candidacy, now)

    def _judge(self, candidacy: Campaign, now: Monotonic) -> None:
        if candidacy.outcome is ElectionOutcome.LOST:
            self._favourite.give_up()
            self.become_follower(now)
        elif candidacy.outcome is ElectionOutcome.WON and candidacy.is_trial:
            # If this node has since granted its pre-vote to another candidate, it yields, to avoid a split vote.
            if self._favourite.allows(self._node, now):
                self.ballot.enter(candidacy.request.term, candidacy.votes)
                self._stand(now, trial=False)
        elif candidacy.outcome is ElectionOutcome.WON:
            self._become_leader(candidacy.votes, now)

    def _become_leader(self, votes: QuorumCertificate, now: Monotonic) -> None:
        self.candidacy = None
        self._evidence.cut_log()
        self.lease.leader, self.lease.term = self._node, self.ballot.term
        self._favourite.elected()
        self.leadership = LeaderState(
            node=self._node,
            term=self.ballot.term,
            log=self._log,
            settings=self._settings,
            send=self._send,
            evidence=self._evidence,
            keys=self._keys,
            validate=self._validate,
            votes=votes,
            now=now,
        )
        self.leadership.begin(now)
        self._note()
        self.end_if_removed(now)

    def become_follower(self, now: Monotonic) -> None:
        """Step down or end the campaign, and become a follower without a known leader."""
        if self.leadership is not None:
            self._step_down(now)
        self.candidacy = None
        self.lease.leader = None
        self._note()

    def end_if_removed(self, now: Monotonic) -> None:
        """Step down if this leader's removal is committed (thesis, 4.2.2)."""
        if self.leadership is not None and not self.has_vote:
            self._step_down(now)

    def _step_down(self, now: Monotonic) -> None:
        assert self.leadership is not None  # noqa: S101 - only a leader steps down
        if self.leadership.resigning:
            self._timeout.abstain(now)
        self.leadership = None
        self.lease.leader = None
        self.restart_timeout(now)
        self._note()

    def _note(self) -> None:
        """Report the role, term and leader if they have changed."""
        self._out.note(RoleChange(self.role, self.term, self.lease.leader))

    # --- following ----------------------------------------------------------------------------------------------------

    def on_trial(self, proof: QuorumCertificate, now: Monotonic) -> None:
        """Enter the term of a pre-vote QC. A leader that still has its quorum transfers leadership instead.

        A node that entered that term can sign again only after an election. A leader starts at most one such transfer
        per term, and only for a valid QC, so that a Byzantine node can't keep it from proposing.
        """
        if not self._hears_leader(now) and self.ballot.rise(proof):
            self.become_follower(now)
        elif self.leadership is not None and self._transferred_in < self.term < proof.claim.term:
            is_certified = self._voters.check(proof) is not None
            if is_certified and self.leadership.transfer(now, None):
                self._transferred_in = self.term

    def on_votes(self, sender: NodeName, proof: QuorumCertificate, now: Monotonic) -> bool:
        """Follow the sender if the QC elects it in a term that is not stale, and return whether this node does.

        This is the only way in which a node starts to follow a leader.
        """
        term = proof.claim.term
        if proof.claim.node != sender or (self.leadership is not None and term <= self.ballot.term):
            return False
        # The leader of an earlier term could overwrite entries that this node signed for a later one.
        if term < self._log.last_term or not self.lease.may_pass_to(term, sender, now):
            return False
        valid, voters = self._voters.check(proof), self._voters.find(proof.claim.members)
        if valid is None or voters is None or sender not in voters.voters:
            return False
        self._evidence.contradictions.remember(valid)
        self.ballot.enter(term, valid)
        if self.leadership is not None:
            self._step_down(now)
        self.candidacy = None
        self.lease.follow(sender, valid.claim, now)
        self._favourite.elected()
        self._note()
        self.restart_timeout(now)
        return True

    def on_handover(self, sender: NodeName, news: TimeoutNow, now: Monotonic) -> None:
        """Release the lease and prefer the transferee. Campaign at once if this node is the transferee."""
        if self.leadership is None and self.lease.is_of(news.term, sender):
            self.lease.release(now)
            self._favourite.choose(news.heir, now)
            if news.heir == self._node and self.candidacy is None and self.has_vote:
                self._stand(now, trial=True)
