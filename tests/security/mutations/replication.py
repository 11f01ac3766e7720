"""Mutations of log replication: a term's first entry, truncation, back-off and leader turns."""

from tests.security.mutations.elections import LEADER, LOG
from tests.security.mutations.mutation import Mutation

FOLLOWER = "appliance/cluster/raft/follower.py"
SNAPSHOT = "appliance/cluster/raft/snapshot.py"

REPLICATION = (
    Mutation(
        "no first entry in a term",
        LEADER,
        '        self.append("leads", self._node.encode())\n',
        "",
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
        "            follower.match = max(follower.match, reply.index)\n",
        "            follower.match = max(follower.match, reply.index, follower.next - 1)\n",
        "in-flight or lost entries count as replicated",
    ),
    Mutation(
        "lost entries not retransmitted",
        LEADER,
        "            if behind and not follower.probing and follower.match == follower.match_at_heartbeat:\n",
        "            if behind and not follower.probing and follower.match < 0:\n",
        "each loss costs an extra round trip for the follower's rejection",
    ),
    Mutation(
        "probing restarts at entry 1",
        LEADER,
        "            if behind and not follower.probing and follower.match == follower.match_at_heartbeat:\n",
        "            if behind and follower.match == follower.match_at_heartbeat:\n",
        "a new leader sends its whole log to every follower",
    ),
    Mutation(
        "keep-alive reply resets the probe",
        LEADER,
        "            if not follower.probing or reply.index >= follower.next - 1:\n",
        "            if follower.probing:\n                follower.next = follower.match + 1\n            if True:\n",
        "a slow disk at an election causes the whole log to be resent",
    ),
    Mutation(
        "no back-off",
        LEADER,
        "follower.next = min(reply.index - 1, possible_match) + 1 if reply.index else 1",
        "follower.next = reply.index + 1",
        "a follower with a conflicting log gets the same probe forever (5.3)",
    ),
    Mutation(
        "back-off by one entry",
        LEADER,
        "follower.next = min(reply.index - 1, possible_match) + 1 if reply.index else 1",
        "follower.next = max(reply.index, 1)",
        "one message per conflicting entry instead of per term (end of 5.3)",
    ),
    Mutation(
        "back-off too far",
        LOG,
        "return min(index, self.compacted_index + bisect_right(self._entries, term, key=lambda entry: entry.term))",
        "return min(index, self.compacted_index)",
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
        "return AppendEntriesReply(term, True, match_index, certified_index, NULL_ENTRY_ID, is_ahead)",
        "return AppendEntriesReply(term, True, log.last_index, certified_index, NULL_ENTRY_ID, is_ahead)",
        "a tail that the leader lacks counts as replicated",
    ),
    Mutation(
        "conflicting entries kept",
        LOG,
        "                self.truncate(entry.index)\n"
        "                self.append(entries[position:])\n"
        "                break\n",
        "                if entry.index > self.last_index:\n"
        "                    self.append(entries[position:])\n"
        "                break\n",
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
        "                    return None\n",
        "                    return previous + len(entries)\n",
        "a leader that contradicts committed entries is not reported",
    ),
    Mutation(
        "truncation not persisted",
        LOG,
        "            self._truncate_from = min(index, self._truncate_from or index)\n",
        "            self._truncate_from = None\n",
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
