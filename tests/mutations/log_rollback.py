"""Logs that went back."""

from tests.mutations.elections import LEADERSHIP, ROLES, TALLY
from tests.mutations.mutation import Mutation

EVIDENCE = "appliance/raft/certified_state.py"
MEMORY = "appliance/raft/fault_detection.py"

LOSSES = (
    Mutation(
        "a vote counts though the voter forgot what it signed",
        ROLES,
        "forgetful = not self._evidence.memory.is_sound(sender, reply.proven)",
        "forgetful = False",
        "a leader is elected that lacks committed entries",
    ),
    Mutation(
        "any number of forgetful voters counts",
        TALLY,
        "is_enough = sound + min(len(self._forgetful), self._membership.liars) >= needed",
        "is_enough = len(self.granted) >= needed",
        "a leader is elected by more voters that may have lost something than the cluster bears liars",
    ),
    Mutation(
        "forgetful voters are never enough",
        TALLY,
        "if is_enough or (len(self.granted) == members and len(self._forgetful) < needed):",
        "if is_enough:",
        "two nodes never get over the loss of one log",
    ),
    Mutation(
        "a quorum of forgetful voters is enough",
        TALLY,
        "if is_enough or (len(self.granted) == members and len(self._forgetful) < needed):",
        "if is_enough or len(self.granted) == members:",
        "of three nodes one leads by the votes of two that may have lost what only they held",
    ),
    Mutation(
        "a log that went back passes for whole",
        LEADERSHIP,
        "            follower.match = min(follower.match, follower.next - 1)  # its log may have gone back\n",
        "",
        "a member is asked to lead that has lost its log, or is counted for a change of the members",
    ),
    Mutation(
        "who has signed is forgotten on restart",
        EVIDENCE,
        "self.memory = Memory(state.signed)",
        "self.memory = Memory({})",
        "whoever comes back takes a forgetful voter for a sound one",
    ),
    Mutation(
        "a node that was removed is remembered",
        MEMORY,
        "        self.high_water_marks = {node: prepared for node, prepared in self.high_water_marks.items() if node in members}\n",
        "",
        "a node that is added again passes for one whose log went back",
    ),
    Mutation(
        "a lost log is not told",
        MEMORY,
        "            self._suspects[node] = self.high_water_marks[node], ping.prepared\n",
        "            pass\n",
        "nobody mends a node that was restored from an old copy",
    ),
)
