"""The first entry of a term, truncation, the back-off, turns."""

from tests.mutations.elections import LEADERSHIP, LOG
from tests.mutations.mutation import Mutation

FOLLOWING = "appliance/raft/follower.py"
TURNS = "appliance/raft/snapshot.py"

REPLICATION = (
    Mutation(
        "no first entry of a term",
        LEADERSHIP,
        '        self.append("leads", self._node.encode())\n',
        "",
        "what former leaders left is never committed, and a new leader may not act (6.4)",
    ),
    Mutation(
        "a refusal counts as a copy",
        LEADERSHIP,
        "        if reply.accepted:\n",
        "        if reply.accepted or reply.index:\n",
        "what does not fit is taken to be there",
    ),
    Mutation(
        "what was sent counts as a copy",
        LEADERSHIP,
        "            follower.match = max(follower.match, reply.index)\n",
        "            follower.match = max(follower.match, reply.index, follower.next - 1)\n",
        "entries that are on their way, or lost, count for a majority",
    ),
    Mutation(
        "lost entries are not sent again",
        LEADERSHIP,
        "            if behind and not follower.probing and follower.match == follower.match_at_heartbeat:\n",
        "            if behind and not follower.probing and follower.match < 0:\n",
        "the follower has to refuse something first: a round trip more for each loss",
    ),
    Mutation(
        "begin at entry 1",
        LEADERSHIP,
        "            if behind and not follower.probing and follower.match == follower.match_at_heartbeat:\n",
        "            if behind and follower.match == follower.match_at_heartbeat:\n",
        "a new leader sends every follower the whole log",
    ),
    Mutation(
        "a keep-alive takes a follower back",
        LEADERSHIP,
        "            if not follower.probing or reply.index >= follower.next - 1:\n",
        "            if follower.probing:\n                follower.next = follower.match + 1\n            if True:\n",
        "a slow disk at an election has the whole log sent again",
    ),
    Mutation(
        "no back-off",
        LEADERSHIP,
        "follower.next = min(reply.index - 1, equal) + 1 if reply.index else 1",
        "follower.next = reply.index + 1",
        "a follower whose log differs is asked the same for ever (5.3)",
    ),
    Mutation(
        "back off by one entry",
        LEADERSHIP,
        "follower.next = min(reply.index - 1, equal) + 1 if reply.index else 1",
        "follower.next = max(reply.index, 1)",
        "a message for each entry that differs, not for each term (end of 5.3)",
    ),
    Mutation(
        "back off too far",
        LOG,
        "return min(index, self.start + bisect_right(self._entries, term, key=lambda entry: entry.term))",
        "return min(index, self.start)",
        "entries that are there already are sent again",
    ),
    Mutation(
        "any entry before will do",
        FOLLOWING,
        "if not log.matches(previous):",
        "if previous.index > log.last_index:",
        "logs with the same last entry differ before it (log matching)",
    ),
    Mutation(
        "a follower claims its whole log",
        FOLLOWING,
        "return AppendEntriesReply(term, True, match_index, certified_index, NULL_ENTRY_ID, is_ahead)",
        "return AppendEntriesReply(term, True, log.last_index, certified_index, NULL_ENTRY_ID, is_ahead)",
        "a tail that the leader does not have counts for a majority",
    ),
    Mutation(
        "a conflict is kept",
        LOG,
        """                self.truncate(entry.index)
                self.append(entries[position:])
                break
""",
        """                if entry.index > self.last_index:
                    self.append(entries[position:])
                break
""",
        "a follower acknowledges entries in whose place it has others",
    ),
    Mutation(
        "a late message truncates",
        LOG,
        "        return previous + len(entries)\n",
        """        self.truncate(max(self.commit, previous + len(entries)) + 1)
        return previous + len(entries)
""",
        "entries that were acknowledged are removed by a shorter message that comes late (figure 2, rule 3)",
    ),
    Mutation(
        "replace what is committed",
        LOG,
        "                    return None\n",
        "                    return previous + len(entries)\n",
        "a leader that contradicts what is committed is obeyed as far as possible, and not reported",
    ),
    Mutation(
        "a truncation is not saved",
        LOG,
        "            self._truncate_from = min(index, self._truncate_from or index)\n",
        "            self._truncate_from = None\n",
        "after a restart the old tail is back",
    ),
    Mutation(
        "replaced entries are not saved",
        LOG,
        "            self._drained = index - 1\n",
        "",
        "the new entries are acknowledged, and are in memory only",
    ),
    Mutation(
        "committed entries come in two orders",
        LOG,
        "        self._fresh += fresh\n",
        "        self._fresh[:0] = fresh\n",
        "what is committed in two steps is applied in the wrong order",
    ),
    Mutation(
        "turns are not counted",
        TURNS,
        "            self.counts[self.last_leader] = self.counts.get(self.last_leader, 0) + 1\n",
        "",
        "leadership goes back and forth between the same two",
    ),
)
