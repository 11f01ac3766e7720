"""Mutations of the signing rules and quorum certificates that defend against Byzantine nodes."""

from tests.security.mutations.elections import CORE, LEADER, LOG, QUORUM
from tests.security.mutations.mutation import Mutation

HASH_CHAIN = "appliance/cluster/raft/hash_chain.py"
QUORUM_CERTIFICATES = "appliance/cluster/raft/quorum_certificates.py"
CERTIFIED_STATE = "appliance/cluster/raft/certified_state.py"
FOLLOWER = "appliance/cluster/raft/follower.py"
MEMBERSHIP = "appliance/cluster/raft/membership.py"

SIGNATURES = (
    Mutation(
        "simple majority in BFT mode",
        QUORUM,
        "return (members - 1) // 3",
        "return 0",
        "two quorums share only a Byzantine node, which equivocates",
    ),
    Mutation(
        "leader commits in one phase",
        LEADER,
        "if vote.kind == PREPARE:\n            self._cast_own_vote(",
        "if False:\n            self._cast_own_vote(",
        "an entry is committed for which the next leader has no QC",
    ),
    Mutation(
        "follower commits in one phase",
        CORE,
        "if vote.kind == COMMIT:",
        "if vote.kind in {PREPARE, COMMIT}:",
        "an entry is committed for which the next leader has no QC",
    ),
    Mutation(
        "invalid prepare or commit QC accepted",
        CERTIFIED_STATE,
        "        if verified is not None:\n            self.record(verified)\n        return verified\n",
        "        if verified is not None:\n            self.record(verified)\n        return qc\n",
        "a Byzantine node commits a log point with a forged QC",
    ),
    Mutation(
        "QC commits another history",
        CORE,
        "if point.index > self._log.last_index or not self._log.matches(point):",
        "if point.index > self._log.last_index:",
        "a node commits its own entry although another one is certified",
    ),
    Mutation(
        "candidate accepts later QCs",
        CORE,
        "elif self._roles.role is Role.FOLLOWER:",
        "elif self._leader_state is None:",
        "its log diverges from the prepared point in its election QC, and nobody signs for it",
    ),
    Mutation(
        "prepare vote ignores the election point",
        CORE,
        " or not self._log.matches(election_point)",
        "",
        "a leader overwrites the committed entries with which it was elected",
    ),
    Mutation(
        "vote for an earlier leader after a later election",
        CORE,
        "if vote.point.term != self._ballot.term:",
        "if not vote.point.term:",
        "an earlier leader commits entries that the later one lacks",
    ),
    Mutation(
        "leader may overwrite its own entries",
        LOG,
        " or replaces_same_term:",
        ":",
        "a node signs two histories for one index and term",
    ),
    Mutation(
        "leader may append to an earlier term",
        LOG,
        "if entry.term < previous_term:",
        "if False:",
        "terms decrease along the log",
    ),
    Mutation(
        "malformed payload accepted",
        FOLLOWER,
        "if not is_acceptable:",
        "if is_wrong_term_start:",
        "an entry is committed that no correct leader proposes, and that nobody can decode",
    ),
    Mutation(
        "first entry may name another leader",
        FOLLOWER,
        "if is_wrong_term_start:",
        "if False:",
        "a leader attributes its term to another node, which distorts the rotation",
    ),
    Mutation(
        "unchained entries accepted in BFT mode",
        FOLLOWER,
        "is_acceptable = not bft_mode",
        "is_acceptable = True",
        "a Byzantine leader equivocates with entries disguised as those of release 0.1",
    ),
    Mutation(
        "prepare vote without validation",
        CORE,
        "if unvalidated:",
        "if False:",
        "a model is committed that no node has",
    ),
    Mutation(
        "faulty leader not banned",
        CORE,
        "            self._lease.ban(message.term, sender)\n",
        "",
        "a leader that sent an invalid entry keeps leading with its election QC",
    ),
    Mutation(
        "hash not chained",
        HASH_CHAIN,
        "        chain = hashlib.sha256(chain + digest).digest()\n",
        "        chain = hashlib.sha256(digest).digest()\n",
        "signatures for one history are valid for another with the same last entry",
    ),
    Mutation(
        "signed vote not verified",
        QUORUM_CERTIFICATES,
        "if name != self._node:\n"
        "            key = voters.consensus_key(name)\n"
        "            if not self._keys.verify(name, encode_vote(vote), signature, key):\n"
        "                raise",
        "if not signature:\n            raise",
        "a leader broadcasts a QC that nobody accepts, and continues without a quorum",
    ),
    Mutation(
        "new leader does not restore prepared entries",
        CERTIFIED_STATE,
        "        self._log.restore_prepared(self.prepared_point, self.prepared_entries)\n",
        "",
        "its log lacks the prepared point in its election QC, and nobody signs for it",
    ),
    Mutation(
        "new leader keeps unprepared entries",
        CERTIFIED_STATE,
        "        self._log.truncate(self._first_unprepared_index)\n",
        "",
        "one entry that too few can sign stalls the cluster forever",
    ),
    Mutation(
        "prepared entries not stored",
        CERTIFIED_STATE,
        "tuple(self._log.entries(self._log.commit + 1, point.index))",
        "()",
        "after a leader that prepared nothing, no node can restore them",
    ),
    Mutation(
        "vote beyond a second voter change",
        CERTIFIED_STATE,
        "if blocked_index is not None and point.index >= blocked_index:",
        "if False:",
        "quorums of the first and the last voter set share no correct node",
    ),
    Mutation(
        "voter change signed for a stale voter set",
        CERTIFIED_STATE,
        "return voters_key == self.voters.latest.key",
        "return self.voters.find(voters_key) is not None",
        "former voters change the membership again",
    ),
    Mutation(
        "several voters change at once",
        MEMBERSHIP,
        "return changes <= 1",
        "return True",
        "one entry of a Byzantine leader replaces all other voters (4.1)",
    ),
    Mutation(
        "BFT mode can be disabled",
        MEMBERSHIP,
        "if self.guarded and not other.guarded:\n"
        "            return False\n"
        "        if self.is_anchored and not other.is_anchored:\n"
        "            return False\n"
        "\n"
        "        added_or_removed = self.voters.keys() ^ other.voters.keys()\n"
        "        changes = len(added_or_removed)\n"
        "        if other.guarded and not self.guarded:",
        "if self.is_anchored and not other.is_anchored:\n"
        "            return False\n"
        "\n"
        "        added_or_removed = self.voters.keys() ^ other.voters.keys()\n"
        "        changes = len(added_or_removed)\n"
        "        if other.guarded != self.guarded:",
        "one entry of a Byzantine leader reduces the quorum to a simple majority",
    ),
    Mutation(
        "BFT mode enabled by a simple majority",
        MEMBERSHIP,
        "return quorum(num_voters, max_faulty)",
        "return self.quorum",
        "a quorum that shares only a Byzantine node with that majority can overwrite its entries",
    ),
    Mutation(
        "voter change not bound to its QC",
        QUORUM_CERTIFICATES,
        " or not _chains_to(change, vote.point)",
        "",
        "any QC certifies any voter set",
    ),
    Mutation(
        "voter change accepted with a prepare QC",
        QUORUM_CERTIFICATES,
        "vote.kind != COMMIT or ",
        "",
        "a node counts the votes of a membership that was never committed",
    ),
    Mutation(
        "voter change accepted without signatures",
        QUORUM_CERTIFICATES,
        "if skipped is None and self.verify(change.commit_qc, new) is None:",
        "if False:",
        "a Byzantine node declares itself the only voter",
    ),
)
