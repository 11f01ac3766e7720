"""Mutations of log replication: a term's first entry, truncation, back-off and leader turns."""

from tests.security.mutations.elections import LEADER, LOG
from tests.security.mutations.mutation import Mutation

FOLLOWER = "appliance/cluster/raft/follower.py"
SNAPSHOT = "appliance/cluster/raft/snapshot.py"

REPLICATION = (
    Mutation(
        "no first entry in a term",
        LEADER,
        "self.append(TERM_START, self._node.encode())",
        "pass",
        "entries of earlier terms are never committed, and the new leader cannot act (6.4)",
    ),
    Mutation(
        "rejection counted as an acknowledgement",
        LEADER,
        "        if reply.accepted:\n",
        "        if reply.accepted or reply.index:\n",
        "rejected entries count as replicated",
    ),
    Mutation(
        "sent entries counted as acknowledged",
        LEADER,
        "if not follower.probing or reply.index >= probe_index:",
        "follower.match = max(follower.match, follower.next - 1)\n"
        "            if not follower.probing or reply.index >= probe_index:",
        "in-flight or lost entries count as replicated",
    ),
    Mutation(
        "lost entries not retransmitted",
        LEADER,
        "if is_stalled and not follower.probing:",
        "if False:",
        "each loss costs an extra round trip for the follower's rejection",
    ),
    Mutation(
        "probing restarts at entry 1",
        LEADER,
        "if is_stalled and not follower.probing:",
        "if is_stalled:",
        "a new leader sends its whole log to every follower",
    ),
    Mutation(
        "keep-alive reply resets the probe",
        LEADER,
        "if not follower.probing or reply.index >= probe_index:",
        "if follower.probing:\n                follower.next = follower.match + 1\n            if True:",
        "a slow disk at an election causes the whole log to be resent",
    ),
    Mutation(
        "no back-off",
        LEADER,
        "min(rejection.index - 1, hinted_match)",
        "rejection.index",
        "a follower with a conflicting log gets the same probe forever (5.3)",
    ),
    Mutation(
        "back-off by one entry",
        LEADER,
        "min(rejection.index - 1, hinted_match)",
        "rejection.index - 1",
        "one message per conflicting entry instead of per term (end of 5.3)",
    ),
    Mutation(
        "back-off too far",
        LOG,
        " + entries_up_to_term",
        "",
        "entries that the follower already has are resent",
    ),
    Mutation(
        "consistency check ignores term and hash",
        FOLLOWER,
        "if not log.matches(previous):",
        "if previous.index > log.last_index:",
        "logs with the same last entry differ before it (log matching)",
    ),
    Mutation(
        "follower acknowledges its whole log",
        FOLLOWER,
        "index=match_index",
        "index=log.last_index",
        "a tail that the leader lacks counts as replicated",
    ),
    Mutation(
        "conflicting entries kept",
        LOG,
        "return None\n\n            self.truncate(entry.index)",
        "return None\n            if entry.index <= self.last_index:\n                break",
        "a follower acknowledges entries although it has others at those indexes",
    ),
    Mutation(
        "delayed message truncates the log",
        LOG,
        "        return previous + len(entries)\n",
        "        self.truncate(max(self.commit, previous + len(entries)) + 1)\n"
        "        return previous + len(entries)\n",
        "a shorter, delayed message removes acknowledged entries (figure 2, rule 3)",
    ),
    Mutation(
        "conflict with committed entries acknowledged",
        LOG,
        "or replaces_same_term:\n"
        "                return None\n"
        "            previous_term = self.term_at(entry.index - 1) or 0\n"
        "            if entry.term < previous_term:\n"
        "                return None",
        "or replaces_same_term:\n"
        "                return previous + len(entries)\n"
        "            previous_term = self.term_at(entry.index - 1) or 0\n"
        "            if entry.term < previous_term:\n"
        "                return previous + len(entries)",
        "a leader that contradicts committed entries is not reported",
    ),
    Mutation(
        "truncation not persisted",
        LOG,
        "self._truncate_from = index",
        "self._truncate_from = None",
        "the old tail reappears after a restart",
    ),
    Mutation(
        "replacement entries not persisted",
        LOG,
        "            self._stable_index = index - 1\n",
        "",
        "the new entries are acknowledged, but exist only in memory",
    ),
    Mutation(
        "committed batches reordered",
        LOG,
        "self._unapplied += committed",
        "self._unapplied[:0] = committed",
        "entries committed in two steps are applied in the wrong order",
    ),
    Mutation(
        "leader turns not counted",
        SNAPSHOT,
        "            self.counts[self.last_leader] = self.counts.get(self.last_leader, 0) + 1\n",
        "",
        "leadership alternates between the same two nodes",
    ),
)
