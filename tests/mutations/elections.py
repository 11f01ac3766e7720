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
        "must_write = promised or (written and state != self._saved)",
        "must_write = written and state != self._saved",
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
        "            self.term, self.voted_for, self.risen = term, None, risen\n",
        "            self.term, self.risen = term, risen\n",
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
        "return (members + liars) // 2 + 1",
        "return (members + liars + 1) // 2",
        "of an even number of voters two halves decide apart from each other",
    ),
    Mutation(
        "vote for any mark",
        BALLOT,
        "return request.mark.end > mine.end and is_shown and self._voters.check(request.proof) is not None",
        "return is_shown and self._voters.check(request.proof) is not None",
        "a leader may lack what was proven, and so what is committed",
    ),
    Mutation(
        "a later mark needs no proof",
        BALLOT,
        "return request.mark.end > mine.end and is_shown and self._voters.check(request.proof) is not None",
        "return request.mark.end > mine.end",
        "who names a mark that never was is elected without what is committed",
    ),
    Mutation(
        "the proof of one mark serves for another",
        BALLOT,
        'is_shown = claim.mark == request.mark and claim.kind in {"held", "sure"}',
        'is_shown = claim.kind in {"held", "sure"}',
        "who shows an early proof, and names a late mark, is elected without what is committed",
    ),
    Mutation(
        "vote for any log while nothing is proven",
        BALLOT,
        "return mine == request.mark == BEGINNING and is_later",
        "return mine == request.mark == BEGINNING",
        "what version 0.1 has committed is replaced (5.4.1)",
    ),
    Mutation(
        "a candidate without a proof passes for one with the latest",
        BALLOT,
        "return mine == request.mark == BEGINNING and is_later",
        "return is_later",
        "a long log that nobody signed beats what is committed",
    ),
    Mutation(
        "only the length of a log counts",
        LOG,
        "return end >= self.last_mark.end",
        "return end[1] >= self.last_index",
        "after version 0.1 a long tail that nobody committed beats a later term (5.4.1)",
    ),
    Mutation(
        "only the last term of a log counts",
        LOG,
        "return end >= self.last_mark.end",
        "return end[0] >= self.last_term",
        "after version 0.1 the shorter one of two logs of one term wins as well (5.4.1)",
    ),
    Mutation(
        "votes that don't name the latest voters",
        BALLOT,
        "if request.members != voters.key and (voters.guarded or mine != BEGINNING):",
        "if not request.members:",
        "while members change, two candidates win one term, each by other voters",
    ),
    Mutation(
        "a vote without a signature counts",
        CANDIDACY,
        "        if reply.granted and not self._keys.has_signed(voter, content_of(self._claim), reply.signature):\n"
        "            return\n",
        "",
        "one bad signature is in the proof of the votes, and nobody follows",
    ),
    Mutation(
        "no votes are needed to lead",
        ROLES,
        "valid, voters = self._voters.check(proof), self",
        "valid, voters = proof, self",
        "whoever says that it leads is followed",
    ),
    Mutation(
        "another's votes are enough to lead",
        ROLES,
        "        if proof.claim.node != sender or (self.leadership",
        "        if (self.leadership",
        "whoever has seen the votes for a leader is followed in its place",
    ),
    Mutation(
        "votes that nobody checks",
        "appliance/raft/quorum_certificates.py",
        "if keys.has_signed(name, content, signature)}",
        "if signature}",
        "one member signs in the names of all",
    ),
    Mutation(
        "signatures of anybody count",
        "appliance/raft/quorum_certificates.py",
        "for name, signature in proof.signatures.items() if name in voters}",
        "for name, signature in proof.signatures.items()}",
        "removed nodes and learners elect and commit",
    ),
    Mutation(
        "stand without a trial",
        ROLES,
        """        elif now >= self._timeout.due and self.has_vote:
            self._stand(now, trial=True)""",
        """        elif now >= self._timeout.due and self.has_vote:
            self._stand(now, trial=False)""",
        "nobody votes for a node that no quorum let stand, so nobody ever leads",
    ),
    Mutation(
        "vote without a trial",
        BALLOT,
        "        granted = granted and self._has_won_trial(candidate, request)\n",
        "",
        "a member takes votes though a quorum hears the leader",
    ),
    Mutation(
        "a term rises by anybody's word",
        BALLOT,
        'self._voters.check(proof) if is_news and claim.kind in {"trial", "vote"} else None',
        'proof if is_news and claim.kind in {"trial", "vote"} else None',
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
        "if not both_vote or not self._is_fit(request):",
        "if not both_vote or not (request.trial or self._is_fit(request)):",
        "a candidate that can't win is let into a new term again and again",
    ),
    Mutation(
        "who has no vote is elected",
        BALLOT,
        "if not both_vote or not self._is_fit(request):",
        "if not self._is_fit(request):",
        "a node that was removed, or has yet to join, leads",
    ),
    Mutation(
        "no lease",
        ROLES,
        "is_free = sender == heir or not self._hears_leader(now)",
        "is_free = True",
        "a node that was cut off deposes a leader whom the others hear (4.2.3)",
    ),
    Mutation(
        "a leader that hands over keeps its vote",
        ROLES,
        "is_free = sender == heir or not self._hears_leader(now)",
        "is_free = not self._hears_leader(now)",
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
        "        if self._is_used_up(now):\n",
        "        if not now:\n",
        "a liar that only says that it lives stops the cluster",
    ),
    Mutation(
        "nobody forsakes a leader",
        LEASE,
        "        self._is_forsaken = True\n",
        "",
        "the others wait for two periods though a quorum sees that nothing is done",
    ),
    Mutation(
        "the same node takes all elections",
        BALLOT,
        "granted = self._may_stand_in(request) and now >= self._spent.get(candidate, now)",
        "granted = self._may_stand_in(request)",
        "a liar takes the votes of each term, and never leads",
    ),
    Mutation(
        "trials for all at once",
        BALLOT,
        "granted = granted and self._favourite.allows(candidate, now)",
        "granted = bool(granted)",
        "two win their trials at once, and split the votes",
    ),
    Mutation(
        "a favourite gives way to nobody",
        CANDIDACY,
        'or self._is_over(now) or self._rank(name) < self._rank(self._name or "")',
        "or self._is_over(now)",
        "of many who try at once each is favoured by a few, and for ever none is elected",
    ),
    Mutation(
        "who is favoured in vain is favoured again",
        CANDIDACY,
        "return self._in_vain[name], self._log.turns.of(name), name",
        "return 0, self._log.turns.of(name), name",
        "a liar asks for trials without end, never stands, and nobody else is elected",
    ),
    Mutation(
        "who has given way stands all the same",
        ROLES,
        "            if self._favourite.allows(self._node, now):\n",
        "            if now:\n",
        "two win their trials, and split the votes",
    ),
    Mutation(
        "a lost trial stands in the way",
        ROLES,
        "            self._favourite.give_up()\n",
        "",
        "a node that can't win refuses the only one that can, time and again",
    ),
    Mutation(
        "ask for a vote only once",
        ROLES,
        "            self._ask_for_votes(self.candidacy, now)\n",
        "            self.candidacy.ask(now)\n",
        "one lost datagram costs an election",
    ),
    Mutation(
        "no CheckQuorum",
        LEADERSHIP,
        "if now >= self.quorum_lost_at or (over and self.resigning):",
        "if over and self.resigning:",
        "a leader that reaches nobody goes on for ever (6.2)",
    ),
    Mutation(
        "a quorum of anybody",
        LEADERSHIP,
        "return self.since if follower.heard is None or follower.is_ahead else follower.heard",
        "return max(f.heard or self.since for f in self._followers.values())",
        "one follower that answers is taken for a quorum (6.2)",
    ),
    Mutation(
        "who can't sign any more counts as a follower",
        LEADERSHIP,
        "return self.since if follower.heard is None or follower.is_ahead else follower.heard",
        "return self.since if follower.heard is None else follower.heard",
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
        "spread = 1 + self._random.random()",
        "spread = 1.5",
        "all stand at once, and split the votes for ever (5.2)",
    ),
    Mutation(
        "anybody may demand an election",
        ROLES,
        "if self.leadership is None and self.lease.is_of(news.term, sender):",
        "if self.leadership is None and news.term == self.lease.term:",
        "a member that does not lead deposes the leader at will",
    ),
    Mutation(
        "who resigned stands again at once",
        TIMEOUT,
        "        self._abstain_until = Monotonic(now + ABSTENTION * self._timeout_s)\n",
        "        self._abstain_until = now\n",
        "a resignation that nobody takes up is none",
    ),
    Mutation(
        "hand over to whoever lags",
        LEADERSHIP,
        "if handover.target is None or self._followers[handover.target].match < self._log.last_index:",
        "if handover.target is None:",
        "the target is asked to stand when it can't win (3.10)",
    ),
    Mutation(
        "take proposals while handing over",
        LEADERSHIP,
        "return self.handover is None and now < self.quorum_lost_at",
        "return now < self.quorum_lost_at",
        "the target never has the whole log (3.10)",
    ),
    Mutation(
        "a transfer never ends",
        LEADERSHIP,
        "        if over:\n            self.handover = None\n",
        "        if over:\n            self.heartbeat(now)\n",
        "a dead target keeps the leader from taking proposals for ever",
    ),
)
