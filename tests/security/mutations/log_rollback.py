"""Mutations of the handling of amnesia faults."""

from tests.security.mutations.elections import ELECTION, LEADER, ROLES
from tests.security.mutations.mutation import Mutation

CERTIFIED_STATE = "appliance/cluster/raft/certified_state.py"
FAULT_DETECTION = "appliance/cluster/raft/fault_detection.py"

LOG_ROLLBACK = (
    Mutation(
        "restored node leads on a learned voter set",
        CERTIFIED_STATE,
        "if signed_index < self.voters.latest_index:",
        "if self._log.commit < self.voters.latest_index:",
        "it leads a second history from a past set in which it was the only voter",
    ),
    Mutation(
        "restored node counts its forgotten signatures",
        CERTIFIED_STATE,
        "except_for=restored",
        "except_for=None",
        "the commit QC of a past voter set lets it lead alone",
    ),
    Mutation(
        "restored node ignores later voters in its log",
        CERTIFIED_STATE,
        "return logged.voters.keys() == self.voters.latest",
        "return self.voters.latest",
        "a delayed voter change lets it lead alone",
    ),
    Mutation(
        "restored node forgets its new signatures",
        CERTIFIED_STATE,
        "if self.abstains and vote.kind == COMMIT:",
        "if False:",
        "nobody leads after the other voter has removed itself",
    ),
    Mutation(
        "restored voter keeps its prepared point to itself",
        ROLES,
        "        self._send_later_prepared_qc(sender, request)\n",
        "",
        "two voters never elect a leader after a restore",
    ),
    Mutation(
        "prepared point proves no term",
        ELECTION,
        "if follows_prepared_term and request.term > self.term:",
        "if False:",
        "a restored voter that has missed a term and two voter changes never votes",
    ),
    Mutation(
        "leader waits for a snapshot that only it has",
        LEADER,
        "elif self._is_blocked_by_snapshot(now):",
        "elif False:",
        "it keeps its followers, and never commits",
    ),
    Mutation(
        "change by configured voters accepted without signatures",
        "appliance/cluster/raft/quorum_certificates.py",
        "return None if verified is None else voters",
        "return voters",
        "one member makes a new node trust a smaller voter set",
    ),
    Mutation(
        "amnesiac vote counted as intact",
        ROLES,
        "amnesiac = not self._certified.amnesia_detector.is_intact(sender, reply.prepared_id)",
        "amnesiac = False",
        "a leader that lacks committed entries is elected",
    ),
    Mutation(
        "any number of amnesiac votes counted",
        ELECTION,
        "min(num_amnesiac, self._membership.max_faulty)",
        "num_amnesiac",
        "a leader is elected by more than f voters that may have lost entries",
    ),
    Mutation(
        "amnesiac votes never suffice",
        ELECTION,
        "if is_unanimous and num_amnesiac < quorum:",
        "if False:",
        "a two-node cluster never recovers from the loss of one log",
    ),
    Mutation(
        "quorum of amnesiac votes suffices",
        ELECTION,
        " and num_amnesiac < quorum",
        "",
        "of three nodes, one is elected by two that may have lost entries that only they had",
    ),
    Mutation(
        "match index never decreases",
        LEADER,
        "follower.match = min(follower.match, possible_match)",
        "pass",
        "a member that lost its log becomes the transferee, or counts for a membership change",
    ),
    Mutation(
        "high-water marks lost on restart",
        CERTIFIED_STATE,
        "AmnesiaDetector(state.high_water_marks)",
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
        "if has_restarted:",
        "if False:",
        "operators never repair a node that was restored from an old copy",
    ),
)
