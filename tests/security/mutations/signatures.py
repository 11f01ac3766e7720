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
        '        if vote.kind == "held":\n'
        '            self._cast_own_vote(Vote("sure", vote.members, vote.mark))\n'
        "            return\n",
        "",
        "an entry is committed for which the next leader has no QC",
    ),
    Mutation(
        "follower commits in one phase",
        CORE,
        '            if vote.kind == "sure":\n                self._certified.commit(verified)\n',
        '            if vote.kind in {"held", "sure"}:\n                self._certified.commit(verified)\n',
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
        "elif self.role is Role.FOLLOWER:",
        "elif self._leader_state is None:",
        "its log diverges from the prepared point in its election QC, and nobody signs for it",
    ),
    Mutation(
        "prepare vote ignores the election point",
        CORE,
        "point.index <= commit or not self._log.matches(base):",
        "point.index <= commit:",
        "a leader overwrites the committed entries with which it was elected",
    ),
    Mutation(
        "vote for an earlier leader after a later election",
        CORE,
        "if vote.mark.term == self._ballot.term and",
        "if vote.mark.term and",
        "an earlier leader commits entries that the later one lacks",
    ),
    Mutation(
        "leader may overwrite its own entries",
        LOG,
        "is_same_term = entry.index <= self.last_index and self.last_term == term",
        "is_same_term = False",
        "a node signs two histories for one index and term",
    ),
    Mutation(
        "leader may append to an earlier term",
        LOG,
        "if entry.index <= self.commit or is_same_term or entry.term < (self.term_at(entry.index - 1) or 0):",
        "if entry.index <= self.commit or is_same_term:",
        "terms decrease along the log",
    ),
    Mutation(
        "malformed payload accepted",
        FOLLOWER,
        "if is_malformed or (bft_mode if is_legacy else not is_well_formed(entry)):",
        "if is_malformed:",
        "an entry is committed that no correct leader proposes, and that nobody can decode",
    ),
    Mutation(
        "first entry may name another leader",
        FOLLOWER,
        "if is_malformed or (bft_mode if is_legacy else not is_well_formed(entry)):",
        "if bft_mode if is_legacy else not is_well_formed(entry):",
        "a leader attributes its term to another node, which distorts the rotation",
    ),
    Mutation(
        "unchained entries accepted in BFT mode",
        FOLLOWER,
        "if is_malformed or (bft_mode if is_legacy else not is_well_formed(entry)):",
        "if is_malformed or (not is_legacy and not is_well_formed(entry)):",
        "a Byzantine leader equivocates with entries disguised as those of release 0.1",
    ),
    Mutation(
        "prepare vote without validation",
        CORE,
        "not unvalidated\n            or self._validate(",
        "True\n            or self._validate(",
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
        "if name != self._node and not self._keys.verify(name, encode_vote(vote), signature, "
        "voters.consensus_key(name)):",
        "if not signature:",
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
        "tuple(self._log.entries(self._log.commit + 1, point.index)),",
        "(),",
        "after a leader that prepared nothing, no node can restore them",
    ),
    Mutation(
        "vote beyond a second voter change",
        CERTIFIED_STATE,
        "return voters_key == self.voters.latest.key and (blocked is None or point.index < blocked)",
        "return voters_key == self.voters.latest.key",
        "quorums of the first and the last voter set share no correct node",
    ),
    Mutation(
        "voter change signed for a stale voter set",
        CERTIFIED_STATE,
        "return voters_key == self.voters.latest.key and (blocked is None or point.index < blocked)",
        "return self.voters.find(voters_key) is not None and (blocked is None or point.index < blocked)",
        "former voters change the membership again",
    ),
    Mutation(
        "several voters change at once",
        MEMBERSHIP,
        "return changes <= 1 and other.guarded >= self.guarded",
        "return other.guarded >= self.guarded",
        "one entry of a Byzantine leader replaces all other voters (4.1)",
    ),
    Mutation(
        "BFT mode can be disabled",
        MEMBERSHIP,
        "return changes <= 1 and other.guarded >= self.guarded",
        "return changes <= 1",
        "one entry of a Byzantine leader reduces the quorum to a simple majority",
    ),
    Mutation(
        "BFT mode enabled by a simple majority",
        MEMBERSHIP,
        "return quorum(len(self.voters), max_byzantine(len(self.voters)) if latest.guarded else 0)",
        "return self.quorum",
        "a quorum that shares only a Byzantine node with that majority can overwrite its entries",
    ),
    Mutation(
        "voter change not bound to its QC",
        QUORUM_CERTIFICATES,
        'if vote.kind != "sure" or not chain_matches:',
        'if vote.kind != "sure":',
        "any QC certifies any voter set",
    ),
    Mutation(
        "voter change accepted with a prepare QC",
        QUORUM_CERTIFICATES,
        'if vote.kind != "sure" or not chain_matches:',
        "if not chain_matches:",
        "a node counts the votes of a membership that was never committed",
    ),
    Mutation(
        "voter change accepted without signatures",
        QUORUM_CERTIFICATES,
        "if change.entry.index <= self.latest_index or self.verify(change.proof, new) is None:",
        "if change.entry.index <= self.latest_index:",
        "a Byzantine node declares itself the only voter",
    ),
)
