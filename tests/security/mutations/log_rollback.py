"""Mutations of the handling of amnesia faults."""

from tests.security.mutations.elections import ELECTION, LEADER, ROLES
from tests.security.mutations.mutation import Mutation

CERTIFIED_STATE = "appliance/cluster/raft/certified_state.py"
FAULT_DETECTION = "appliance/cluster/raft/fault_detection.py"

LOG_ROLLBACK = (
    Mutation(
        "amnesiac vote counted as intact",
        ROLES,
        "amnesiac = not self._certified.amnesia_detector.is_intact(sender, reply.proven)",
        "amnesiac = False",
        "a leader that lacks committed entries is elected",
    ),
    Mutation(
        "any number of amnesiac votes counted",
        ELECTION,
        "has_quorum = intact + min(len(self._amnesiac), self._membership.max_faulty) >= quorum",
        "has_quorum = len(self.granted) >= quorum",
        "a leader is elected by more than f voters that may have lost entries",
    ),
    Mutation(
        "amnesiac votes never suffice",
        ELECTION,
        "if has_quorum or (len(self.granted) == num_voters and len(self._amnesiac) < quorum):",
        "if has_quorum:",
        "a two-node cluster never recovers from the loss of one log",
    ),
    Mutation(
        "quorum of amnesiac votes suffices",
        ELECTION,
        "if has_quorum or (len(self.granted) == num_voters and len(self._amnesiac) < quorum):",
        "if has_quorum or len(self.granted) == num_voters:",
        "of three nodes, one is elected by two that may have lost entries that only they had",
    ),
    Mutation(
        "match index never decreases",
        LEADER,
        "            follower.match = min(follower.match, follower.next - 1)  # it may have lost entries\n",
        "",
        "a member that lost its log becomes the transferee, or counts for a membership change",
    ),
    Mutation(
        "high-water marks lost on restart",
        CERTIFIED_STATE,
        "AmnesiaDetector(state.signed)",
        "AmnesiaDetector({})",
        "a restarted node treats an amnesiac voter as intact",
    ),
    Mutation(
        "high-water mark of a removed node kept",
        FAULT_DETECTION,
        "self.high_water_marks = {node: prepared for node, prepared in "
        "self.high_water_marks.items() if node in members}",
        "pass",
        "a node that is added again is reported as amnesiac",
    ),
    Mutation(
        "amnesia fault not reported",
        FAULT_DETECTION,
        "self._suspects[node] = self.high_water_marks[node], ping.proven",
        "pass",
        "operators never repair a node that was restored from an old copy",
    ),
)
