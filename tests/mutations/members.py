"""Membership and snapshots."""

from tests.mutations.elections import CORE, LEADERSHIP, LOG, ROLES
from tests.mutations.mutation import Mutation
from tests.mutations.signatures import COLLECTOR

FETCHED = "appliance/raft/snapshot_fetch.py"
MEMBERSHIP = "appliance/raft/membership.py"
SNAPSHOT = "appliance/raft/snapshot.py"
TURNS = "appliance/raft/snapshot.py"

MEMBERS = (
    Mutation(
        "two changes at a time",
        LEADERSHIP,
        """        if self._log.membership_index > self._log.commit:
            raise OperatorError("another change of the members is under way; ask again when it is done")
""",
        "",
        "majorities of the first and the last membership share no node (4.1)",
    ),
    Mutation(
        "a change before the first entry of a term",
        CORE,
        "        if self._leadership is None or not self.settled:\n            raise OperatorError",
        "        if self._leadership is None:\n            raise OperatorError",
        "two changes of different leaders are under way (raft-dev, 10 July 2015)",
    ),
    Mutation(
        "a change that is under way is forgotten",
        LOG,
        "        return self._memberships[-1][1]\n",
        "        return self.settled_membership\n",
        "the leader does not send to who joins, and the next change takes this one back",
    ),
    Mutation(
        "a membership outlives its entry",
        LOG,
        """        while self._memberships[-1][0] >= index:
            self._memberships.pop()
""",
        "",
        "a node counts by a membership that never was (4.1)",
    ),
    Mutation(
        "a learner counts",
        COLLECTOR,
        "if voters is None or name not in voters.voters or claim",
        "if voters is None or name not in voters.names or claim",
        "signatures of nodes without a vote make a quorum (4.2.1)",
    ),
    Mutation(
        "a removed leader leads on",
        ROLES,
        "if self.leadership is not None and not self.has_vote:",
        "if False:",
        "a cluster is led by a node that is none of it (4.2.2)",
    ),
    Mutation(
        "who is being removed does not stand",
        ROLES,
        "return self.ballot.has_vote",
        "return self._node in self._log.membership.voters",
        "if only it has the entry, nobody can ever lead (4.2.2)",
    ),
    Mutation(
        "who was removed stands",
        ROLES,
        "return self.ballot.has_vote",
        "return True",
        "removed nodes and learners stand for election for ever",
    ),
    Mutation(
        "promotion before it has caught up",
        LEADERSHIP,
        "if name in live and self._followers[name].match >= self._log.commit)",
        "if name in live)",
        "a voter with an empty log holds the cluster up (4.2.1)",
    ),
    Mutation(
        "promotion of the dead",
        LEADERSHIP,
        "in members.learners if name in live and ",
        "in members.learners if ",
        "a voter that is down for long costs a majority",
    ),
    Mutation(
        "promotion beside another change",
        LEADERSHIP,
        "if learner is None or log.term_at(log.commit) != self._term or log.membership_index > log.commit:",
        "if learner is None or log.term_at(log.commit) != self._term:",
        "two changes are under way at a time (4.1)",
    ),
    Mutation(
        "promotion before the first entry of a term",
        LEADERSHIP,
        "if learner is None or log.term_at(log.commit) != self._term or log.membership_index > log.commit:",
        "if learner is None or log.membership_index > log.commit:",
        "two changes of different leaders are under way (raft-dev, 10 July 2015)",
    ),
    Mutation(
        "a removed node is not told",
        LEADERSHIP,
        "wanted = self._log.membership.names | self._log.settled_membership.names | self._voters.latest.names",
        "wanted = self._log.membership.names",
        "it stands for election, for it does not know",
    ),
    Mutation(
        "the last voter may leave",
        MEMBERSHIP,
        "        if set(self.voters) == {node}:\n",
        "        if not self.voters:\n",
        "a cluster that nobody can lead any more",
    ),
    Mutation(
        "a snapshot of what is not committed",
        LOG,
        "membership=self.membership_at(upto),",
        "membership=self.membership,",
        "a membership that is overwritten later lives on in a snapshot",
    ),
    Mutation(
        "turns are not in the snapshot",
        LOG,
        "turns=turns.taken,",
        "turns={},",
        "nodes disagree whose turn it is",
    ),
    Mutation(
        "a snapshot shares its turns",
        TURNS,
        "self.counts = dict(counts or {})",
        "self.counts = {} if counts is None else counts",
        "the snapshot changes with what is committed after it",
    ),
    Mutation(
        "an older snapshot replaces the state",
        LOG,
        "        if snapshot.index <= self.commit:\n            return\n",
        "",
        "what was committed is taken back",
    ),
    Mutation(
        "a snapshot drops what follows it",
        LOG,
        "later = list(self.entries(snapshot.index + 1, self.last_index)) if follows else []",
        "later = list[Entry]()",
        "entries that were acknowledged are lost (figure 13, rule 6)",
    ),
    Mutation(
        "a snapshot keeps what contradicts it",
        LOG,
        "follows = self.mark_at(snapshot.index) == snapshot.mark",
        "follows = True",
        "a tail of another history behind a snapshot (figure 13, rule 7)",
    ),
    Mutation(
        "a snapshot of a node without a vote",
        FETCHED,
        "if sender not in voters.voters:",
        "if False:",
        "what a learner gave counts once it votes",
    ),
    Mutation(
        "a snapshot that one member has",
        FETCHED,
        "for voter in voters.voters) <= voters.max_faulty:",
        "for voter in voters.voters) <= 0:",
        "one liar gives others a false state",
    ),
    Mutation(
        "each node makes its snapshots elsewhere",
        LOG,
        "return index % every == 0 or becomes_guarded",
        "return index - (0 if self.snapshot is None else self.snapshot.index) >= every + self.turns.of('a') % 2",
        "they can't be compared",
    ),
    Mutation(
        "a snapshot is not applied",
        LOG,
        "        self._restored = snapshot\n        self._fresh = []\n",
        "        self._restored = None\n        self._fresh = []\n",
        "the application misses all that the snapshot stands for",
    ),
    Mutation(
        "a snapshot that was not waited for",
        LOG,
        "if self._restored is not None or mark is None or not covered < upto <= self.applied:",
        "if mark is None or not covered < upto:",
        "the state of what is applied is taken for that of all that is committed",
    ),
    Mutation(
        "after a crash the log replaces the snapshot",
        SNAPSHOT,
        "        return KeptLog((), snapshot.mark, snapshot)\n",
        "        return self\n",
        "a log that a snapshot was about to replace goes on beside it (figure 13)",
    ),
    Mutation(
        "after a crash a log of another history stays",
        SNAPSHOT,
        "if 0 <= offset < len(self.entries) and self.entries[offset].term == snapshot.term:",
        "if 0 <= offset < len(self.entries):",
        "entries that contradict the snapshot are behind it (figure 13, rule 7)",
    ),
    Mutation(
        "after a crash the log is dropped",
        SNAPSHOT,
        "if 0 <= offset < len(self.entries) and self.entries[offset].term == snapshot.term:",
        "if offset < 0:",
        "entries that were acknowledged, behind the snapshot, are lost",
    ),
    Mutation(
        "an offer is answered with the whole log",
        CORE,
        "AppendEntriesReply(message.term, True, commit, self._proven, is_ahead=is_ahead)",
        "AppendEntriesReply(message.term, True, self._log.last_index, self._proven, is_ahead=is_ahead)",
        "a tail that the leader does not have counts for a majority",
    ),
    Mutation(
        "an installation is answered with the whole log",
        CORE,
        "AppendEntriesReply(self._lease.term, True, self._log.commit, self._proven)",
        "AppendEntriesReply(self._lease.term, True, self._log.last_index, self._proven)",
        "a tail behind the snapshot that the leader does not have counts for a majority",
    ),
    Mutation(
        "a log that begins anew is not saved as one",
        LOG,
        "del self._entries[:dropped], self._marks[:dropped]\n        self._compacted = True\n",
        "del self._entries[:dropped], self._marks[:dropped]\n        self._compacted |= not self._entries\n",
        "the disk keeps entries that the log no longer begins with",
    ),
)
