"""Votes, terms, trials, the lease, CheckQuorum, handing over."""

from tests.mutations.mutation import Mutation

CORE = "appliance/raft/core.py"
ROLES = "appliance/raft/roles.py"
BALLOT = "appliance/raft/election.py"
LEASE = "appliance/raft/timers.py"
CANDIDACY = "appliance/raft/election.py"
TALLY = "appliance/raft/election.py"
QUORUM = "appliance/common/quorum.py"
LOG = "appliance/raft/log.py"
READY = "appliance/raft/ready.py"
LEADERSHIP = "appliance/raft/leader.py"
TIMEOUT = "appliance/raft/timers.py"

ELECTIONS = (
    Mutation(
        "forget the vote on restart",
        BALLOT,
        "self.term, self.voted_for = state.term, state.voted_for",
        "self.term, self.voted_for = state.term, None",
        "a node votes twice in a term, once before and once after a restart",
    ),
    Mutation(
        "forget the term on restart",
        BALLOT,
        "self.term, self.voted_for = state.term, state.voted_for",
        "self.term, self.voted_for = log.last_term, None",
        "a node goes back to a term in which it has spoken already",
    ),
    Mutation(
        "a vote is not saved",
        READY,
        "must_write = must_sync or (log_changed and state != self._saved)",
        "must_write = log_changed and state != self._saved",
        "a vote is sent that only memory remembers",
    ),
    Mutation(
        "a vote is saved only with a new term",
        READY,
        "return state.term, state.voted_for, state.proof, state.roll",
        "return state.term, state.proof, state.roll",
        "a vote given later in a term is sent, and not made durable",
    ),
    Mutation(
        "two votes in a term",
        BALLOT,
        "granted = request.term == self.term and self.voted_for in {None, candidate}",
        "granted = request.term == self.term",
        "two candidates can win the same term",
    ),
    Mutation(
        "a vote in a past term",
        BALLOT,
        "granted = request.term == self.term and self.voted_for in {None, candidate}",
        "granted = request.term <= self.term and self.voted_for in {None, candidate}",
        "a node votes in a term in which it may have voted for another",
    ),
    Mutation(
        "the vote stays for the next term",
        BALLOT,
        "            self.term, self.voted_for, self.term_qc = term, None, term_qc\n",
        "            self.term, self.term_qc = term, term_qc\n",
        "whoever has voted once refuses all others for ever",
    ),
    Mutation(
        "count a duplicated vote",
        TALLY,
        """        if voter not in self._membership.voters or voter in self.granted:
            return
""",
        """        if voter not in self._membership.voters:
            return
        voter += "'" * len(self.granted)
""",
        "one voter whose datagram comes twice makes a quorum",
    ),
    Mutation(
        "half is a quorum",
        QUORUM,
        "return (members + byzantine) // 2 + 1",
        "return (members + byzantine + 1) // 2",
        "of an even number of voters two halves decide apart from each other",
    ),
    Mutation(
        "vote for any mark",
        BALLOT,
        "return request.prepared_point.entry_id > own_point.entry_id and qc_matches and self._voters.verify(request.proof) is not None",
        "return qc_matches and self._voters.verify(request.proof) is not None",
        "a leader may lack what was proven, and so what is committed",
    ),
    Mutation(
        "a later mark needs no proof",
        BALLOT,
        "return request.prepared_point.entry_id > own_point.entry_id and qc_matches and self._voters.verify(request.proof) is not None",
        "return request.prepared_point.entry_id > own_point.entry_id",
        "who names a mark that never was is elected without what is committed",
    ),
    Mutation(
        "the proof of one mark serves for another",
        BALLOT,
        'qc_matches = vote.prepared_point == request.prepared_point and vote.kind in {"held", "sure"}',
        'qc_matches = vote.kind in {"held", "sure"}',
        "who shows an early proof, and names a late mark, is elected without what is committed",
    ),
    Mutation(
        "vote for any log while nothing is proven",
        BALLOT,
        "return own_point == request.prepared_point == GENESIS and is_up_to_date",
        "return own_point == request.prepared_point == GENESIS",
        "what version 0.1 has committed is replaced (5.4.1)",
    ),
    Mutation(
        "a candidate without a proof passes for one with the latest",
        BALLOT,
        "return own_point == request.prepared_point == GENESIS and is_up_to_date",
        "return is_up_to_date",
        "a long log that nobody signed beats what is committed",
    ),
    Mutation(
        "only the length of a log counts",
        LOG,
        "return entry_id >= self.last_point.entry_id",
        "return entry_id[1] >= self.last_index",
        "after version 0.1 a long tail that nobody committed beats a later term (5.4.1)",
    ),
    Mutation(
        "only the last term of a log counts",
        LOG,
        "return entry_id >= self.last_point.entry_id",
        "return entry_id[0] >= self.last_term",
        "after version 0.1 the shorter one of two logs of one term wins as well (5.4.1)",
    ),
    Mutation(
        "votes that don't name the latest voters",
        BALLOT,
        "if request.members != voters.key and (voters.guarded or own_point != GENESIS):",
        "if not request.members:",
        "while members change, two candidates win one term, each by other voters",
    ),
    Mutation(
        "a vote without a signature counts",
        CANDIDACY,
        "        if reply.granted and not self._keys.verify(voter, encode_vote(self._vote), reply.signature):\n"
        "            return\n",
        "",
        "one bad signature is in the proof of the votes, and nobody follows",
    ),
    Mutation(
        "no votes are needed to lead",
        ROLES,
        "verified, voters = self._voters.verify(qc), self",
        "verified, voters = qc, self",
        "whoever says that it leads is followed",
    ),
    Mutation(
        "another's votes are enough to lead",
        ROLES,
        "        if qc.claim.node != sender or (self.leader_state",
        "        if (self.leader_state",
        "whoever has seen the votes for a leader is followed in its place",
    ),
    Mutation(
        "votes that nobody checks",
        "appliance/raft/quorum_certificates.py",
        "if keys.verify(name, content, signature)}",
        "if signature}",
        "one member signs in the names of all",
    ),
    Mutation(
        "signatures of anybody count",
        "appliance/raft/quorum_certificates.py",
        "for name, signature in qc.signatures.items() if name in voters}",
        "for name, signature in qc.signatures.items()}",
        "removed nodes and learners elect and commit",
    ),
    Mutation(
        "stand without a trial",
        ROLES,
        """        elif now >= self._election_timer.due and self.is_voter:
            self._stand(now, trial=True)""",
        """        elif now >= self._election_timer.due and self.is_voter:
            self._stand(now, trial=False)""",
        "nobody votes for a node that no quorum let stand, so nobody ever leads",
    ),
    Mutation(
        "vote without a trial",
        BALLOT,
        "        granted = granted and self._has_won_pre_vote(candidate, request)\n",
        "",
        "a member takes votes though a quorum hears the leader",
    ),
    Mutation(
        "a term rises by anybody's word",
        BALLOT,
        'self._voters.verify(qc) if may_enter and vote.kind in {"trial", "vote"} else None',
        'qc if may_enter and vote.kind in {"trial", "vote"} else None',
        "one member moves all others to the last term that there is",
    ),
    Mutation(
        "a trial for any later term",
        BALLOT,
        "        return term == self.term + 1 or (",
        "        return term > self.term or (",
        "terms don't rise one by one, and are used up",
    ),
    Mutation(
        "let any node stand",
        BALLOT,
        "if not both_are_voters or not self._is_up_to_date(request):",
        "if not both_are_voters or not (request.trial or self._is_up_to_date(request)):",
        "a candidate that can't win is let into a new term again and again",
    ),
    Mutation(
        "who has no vote is elected",
        BALLOT,
        "if not both_are_voters or not self._is_up_to_date(request):",
        "if not self._is_up_to_date(request):",
        "a node that was removed, or has yet to join, leads",
    ),
    Mutation(
        "no lease",
        ROLES,
        "may_grant = sender == transferee or not self._in_lease(now)",
        "may_grant = True",
        "a node that was cut off deposes a leader whom the others hear (4.2.3)",
    ),
    Mutation(
        "a leader that hands over keeps its vote",
        ROLES,
        "may_grant = sender == transferee or not self._in_lease(now)",
        "may_grant = not self._in_lease(now)",
        "with one member down the heir has no quorum (3.10)",
    ),
    Mutation(
        "a transfer is held up by the lease",
        LEASE,
        "        self._released_until = Monotonic(now + self._settings.election_timeout_s)\n",
        "",
        "a leader can't hand over, for all hear it (3.10)",
    ),
    Mutation(
        "a leader that does nothing is followed for ever",
        LEASE,
        "        if self._is_exhausted(now):\n",
        "        if not now:\n",
        "a liar that only says that it lives stops the cluster",
    ),
    Mutation(
        "nobody forsakes a leader",
        LEASE,
        "        self._is_revoked = True\n",
        "",
        "the others wait for two periods though a quorum sees that nothing is done",
    ),
    Mutation(
        "the same node takes all elections",
        BALLOT,
        "granted = self._allows_pre_vote_term(request) and now >= self._cooldown_until.get(candidate, now)",
        "granted = self._allows_pre_vote_term(request)",
        "a liar takes the votes of each term, and never leads",
    ),
    Mutation(
        "trials for all at once",
        BALLOT,
        "granted = granted and self._pre_vote_grant.allows(candidate, now)",
        "granted = bool(granted)",
        "two win their trials at once, and split the votes",
    ),
    Mutation(
        "a favourite gives way to nobody",
        CANDIDACY,
        'or self._is_expired(now) or self._rank(candidate) < self._rank(self._candidate or "")',
        "or self._is_expired(now)",
        "of many who try at once each is favoured by a few, and for ever none is elected",
    ),
    Mutation(
        "who is favoured in vain is favoured again",
        CANDIDACY,
        "return self._expired_grants[candidate], self._log.turns.terms_led(candidate), candidate",
        "return 0, self._log.turns.terms_led(candidate), candidate",
        "a liar asks for trials without end, never stands, and nobody else is elected",
    ),
    Mutation(
        "who has given way stands all the same",
        ROLES,
        "            if self._pre_vote_grant.allows(self._node, now):\n",
        "            if now:\n",
        "two win their trials, and split the votes",
    ),
    Mutation(
        "a lost trial stands in the way",
        ROLES,
        "            self._pre_vote_grant.withdraw()\n",
        "",
        "a node that can't win refuses the only one that can, time and again",
    ),
    Mutation(
        "ask for a vote only once",
        ROLES,
        "            self._request_votes(self.campaign, now)\n",
        "            self.campaign.ask(now)\n",
        "one lost datagram costs an election",
    ),
    Mutation(
        "no CheckQuorum",
        LEADERSHIP,
        "if now >= self.quorum_lost_at or (transfer_expired and self.is_resigning):",
        "if transfer_expired and self.is_resigning:",
        "a leader that reaches nobody goes on for ever (6.2)",
    ),
    Mutation(
        "a quorum of anybody",
        LEADERSHIP,
        "return self.elected_at if follower.last_reply_at is None or follower.is_ahead else follower.last_reply_at",
        "return max(f.last_reply_at or self.elected_at for f in self._followers.values())",
        "one follower that answers is taken for a quorum (6.2)",
    ),
    Mutation(
        "who can't sign any more counts as a follower",
        LEADERSHIP,
        "return self.elected_at if follower.last_reply_at is None or follower.is_ahead else follower.last_reply_at",
        "return self.elected_at if follower.last_reply_at is None else follower.last_reply_at",
        "a leader goes on for ever that can commit nothing",
    ),
    Mutation(
        "the slowest of the fastest half",
        QUORUM,
        "return sorted(values, reverse=True)[needed - 1]",
        "return sorted(values, reverse=True)[max(0, needed - 2)]",
        "a leader goes on for ever that hears too few (6.2)",
    ),
    Mutation(
        "obey a leader of an earlier term",
        LEASE,
        "return term > self.term or (term == self.term and not self.holds(now))",
        "return True",
        "who was deposed is followed again (5.1)",
    ),
    Mutation(
        "follow a term that is earlier than the log's last one",
        ROLES,
        "if term < self._log.last_term or not self.lease",
        "if not self.lease",
        "who restarts gives up what it has signed for a later leader",
    ),
    Mutation(
        "answers of any term count",
        LEADERSHIP,
        "        if reply.term not in {0, self._term}:\n            return\n",
        "",
        "a leader believes what a follower held in an earlier term, and lost since",
    ),
    Mutation(
        "no random timeout",
        TIMEOUT,
        "factor = 1 + self._random.random()",
        "factor = 1.5",
        "all stand at once, and split the votes for ever (5.2)",
    ),
    Mutation(
        "anybody may demand an election",
        ROLES,
        "if self.leader_state is None and self.lease.is_held_by(message.term, sender):",
        "if self.leader_state is None and message.term == self.lease.term:",
        "a member that does not lead deposes the leader at will",
    ),
    Mutation(
        "who resigned stands again at once",
        TIMEOUT,
        "        self._abstain_until = Monotonic(now + ABSTAIN_TIMEOUTS * self._timeout_s)\n",
        "        self._abstain_until = now\n",
        "a resignation that nobody takes up is none",
    ),
    Mutation(
        "hand over to whoever lags",
        LEADERSHIP,
        "if transfer.target is None or self._followers[transfer.target].match < self._log.last_index:",
        "if transfer.target is None:",
        "the target is asked to stand when it can't win (3.10)",
    ),
    Mutation(
        "take proposals while handing over",
        LEADERSHIP,
        "return self.pending_transfer is None and now < self.quorum_lost_at",
        "return now < self.quorum_lost_at",
        "the target never has the whole log (3.10)",
    ),
    Mutation(
        "a transfer never ends",
        LEADERSHIP,
        "        if transfer_expired:\n            self.pending_transfer = None\n",
        "        if transfer_expired:\n            self.broadcast_heartbeat(now)\n",
        "a dead target keeps the leader from taking proposals for ever",
    ),
)
