"""What members sign for, and what the signatures of a quorum do: the rules that liars meet."""

from tests.mutations.elections import CORE, LEADERSHIP, LOG, QUORUM
from tests.mutations.mutation import Mutation

CHAIN = "appliance/raft/hash_chain.py"
COLLECTOR = "appliance/raft/quorum_certificates.py"
EVIDENCE = "appliance/raft/certified_state.py"
FOLLOWING = "appliance/raft/follower.py"
MEMBERSHIP = "appliance/raft/membership.py"
ROSTER = "appliance/raft/quorum_certificates.py"

SIGNATURES = (
    Mutation(
        "a plain majority against liars",
        QUORUM,
        "return (members - 1) // 3",
        "return 0",
        "two quorums share only the liar, who tells each another story",
    ),
    Mutation(
        "a leader commits in one phase",
        LEADERSHIP,
        """        if claim.kind == "held":
            self._sign(Claim("sure", claim.members, claim.mark))
            return
""",
        "",
        "an entry is committed that the next leader has no proof of",
    ),
    Mutation(
        "a follower commits in one phase",
        CORE,
        """            if claim.kind == "sure":
                self._evidence.commit(valid)
""",
        """            if claim.kind in {"held", "sure"}:
                self._evidence.commit(valid)
""",
        "an entry is committed that the next leader has no proof of",
    ),
    Mutation(
        "who is sure has not seen the proof",
        EVIDENCE,
        "        if verified is not None:\n            self.record(verified)\n        return verified\n",
        "        if verified is not None:\n            self.record(verified)\n        return qc\n",
        "a liar's word that a mark is proven commits it",
    ),
    Mutation(
        "a proof commits what it does not cover",
        CORE,
        "            if mark.index > self._log.last_index or not self._log.leads_to(mark):\n                return\n",
        "            if mark.index > self._log.last_index:\n                return\n",
        "a node commits its own entry when another one is proven",
    ),
    Mutation(
        "a candidate takes in later proofs",
        CORE,
        "elif self.role is Role.FOLLOWER:\n            # A",
        "elif self._leadership is None:\n            # A",
        "its log leads elsewhere than to the mark that its voters have named, and nobody signs for it",
    ),
    Mutation(
        "sign for a leader that lacks the mark of its votes",
        CORE,
        "mark.index <= commit or not self._log.leads_to(base):",
        "mark.index <= commit:",
        "a leader that was elected with what is committed replaces it",
    ),
    Mutation(
        "sign for an earlier leader after a later vote",
        CORE,
        "        if claim.mark.term == self._ballot.term:\n",
        "        if claim.mark.term:\n",
        "an earlier leader commits what the later one does not have",
    ),
    Mutation(
        "a leader may replace its own entries",
        LOG,
        "stands = entry.index <= self.last_index and self.last_term == term",
        "stands = False",
        "a node signs two histories for one place and term",
    ),
    Mutation(
        "a leader may write into an earlier term",
        LOG,
        "if entry.index <= self.commit or stands or entry.term < (self.term_at(entry.index - 1) or 0):",
        "if entry.index <= self.commit or stands:",
        "terms fall along a log",
    ),
    Mutation(
        "any entry is accepted",
        FOLLOWING,
        "if is_malformed or (bft_mode if is_legacy else not is_well_formed(entry)):",
        "if is_malformed:",
        "an entry is committed that no correct leader proposes, and that nobody can read",
    ),
    Mutation(
        "a term may begin in another's name",
        FOLLOWING,
        "if is_malformed or (bft_mode if is_legacy else not is_well_formed(entry)):",
        "if bft_mode if is_legacy else not is_well_formed(entry):",
        "a leader writes that another one leads, so turns are not shared",
    ),
    Mutation(
        "entries that no signature covers",
        FOLLOWING,
        "if is_malformed or (bft_mode if is_legacy else not is_well_formed(entry)):",
        "if is_malformed or (not is_legacy and not is_well_formed(entry)):",
        "a liar calls its entries those of version 0.1, and tells each node others",
    ),
    Mutation(
        "sign before all is there",
        CORE,
        "if not news or self._validate(",
        "if True or self._validate(",
        "a model is committed that nobody has",
    ),
    Mutation(
        "a caught liar is followed again",
        CORE,
        "            self._lease.disown(message.term, sender)\n",
        "",
        "who has shown a wrong entry leads on with its old votes",
    ),
    Mutation(
        "a hash covers one entry",
        CHAIN,
        "        chain = hashlib.sha256(chain + digest).digest()\n",
        "        chain = hashlib.sha256(digest).digest()\n",
        "signatures for one history serve another with the same last entry",
    ),
    Mutation(
        "a signature is taken unseen",
        COLLECTOR,
        "if name != self._node and not self._keys.verify(name, encode_vote(vote), signature):",
        "if not signature:",
        "a leader shows a proof that nobody believes, and goes on without a quorum",
    ),
    Mutation(
        "who is elected does not bring back what is proven",
        EVIDENCE,
        "        self._log.restore_prepared(self.prepared_point, self.prepared_entries)\n",
        "",
        "its log lacks the mark that its voters have named, and nobody signs for it",
    ),
    Mutation(
        "who is elected keeps what nobody has proven",
        EVIDENCE,
        "        self._log.truncate(self._first_unprepared_index)\n",
        "",
        "one entry that too few can sign for stops the cluster for ever",
    ),
    Mutation(
        "the entries that a proof covers are not kept",
        EVIDENCE,
        "self.prepared_qc, self.prepared_entries = verified, tuple(self._log.prepared_entries(self._log.commit + 1, point.index))",
        "self.prepared_qc, self.prepared_entries = verified, ()",
        "after a leader that proved nothing, nobody can bring back what is proven",
    ),
    Mutation(
        "sign past a second change of the voters",
        EVIDENCE,
        "return voters_key == self.voters_key.latest.key and (blocked is None or point.index < blocked)",
        "return voters_key == self.voters_key.latest.key",
        "quorums of the first and the last voters share no honest node",
    ),
    Mutation(
        "sign a change for any voters",
        EVIDENCE,
        "return voters_key == self.voters_key.latest.key and (blocked is None or point.index < blocked)",
        "return self.voters_key.find(voters_key) is not None and (blocked is None or point.index < blocked)",
        "voters who are past change the members once more",
    ),
    Mutation(
        "the voters may change by more than one",
        MEMBERSHIP,
        "return changes <= 1 and other.bft_mode >= self.bft_mode",
        "return other.bft_mode >= self.bft_mode",
        "one entry of a liar puts it in the place of all others (4.1)",
    ),
    Mutation(
        "the guard may be taken away",
        MEMBERSHIP,
        "return changes <= 1 and other.bft_mode >= self.bft_mode",
        "return changes <= 1",
        "one entry of a liar makes a plain majority enough",
    ),
    Mutation(
        "who becomes guarded needs no quorum against liars",
        MEMBERSHIP,
        "return quorum(len(self.voters), max_byzantine(len(self.voters)) if latest.guarded else 0)",
        "return self.quorum",
        "what a plain majority has signed can be replaced by a quorum that shares only a liar with it",
    ),
    Mutation(
        "a change of the voters that is not what was signed",
        ROSTER,
        'if vote.kind != "sure" or not chain_matches:',
        'if vote.kind != "sure":',
        "any proof shows any voters",
    ),
    Mutation(
        "a change of the voters that is only held",
        ROSTER,
        'if vote.kind != "sure" or not chain_matches:',
        "if not chain_matches:",
        "a node counts the votes of members that never were",
    ),
    Mutation(
        "a change of the voters without signatures",
        ROSTER,
        "if change.entry.index <= self.latest_index or self.verify(change.proof, new) is None:",
        "if change.entry.index <= self.latest_index:",
        "a liar tells others that it is the only voter",
    ),
)
