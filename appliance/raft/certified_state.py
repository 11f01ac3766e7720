"""The state that quorum certificates (QCs) have established on one node."""

from collections.abc import Iterable

from appliance.raft.fault_detection import AmnesiaDetector, EquivocationDetector
from appliance.raft.hard_state import HardState, VoterHistory
from appliance.raft.hash_chain import BEGINNING, is_unchained
from appliance.raft.log import Log
from appliance.raft.membership import Membership
from appliance.raft.messages import Hash, Index, LogPoint, QuorumCertificate
from appliance.raft.quorum_certificates import SigningKeys, Voters
from appliance.raft.ready import CertifiedEntries


class CertifiedState:
    """The latest prepared point, the committed voters, and the rules for signing across membership changes.

    Args:
        alternatives: see ``Voters``.

    Attributes:
        prepared_qc: the QC of the latest prepared point; None before the first.
        prepared_entries: the entries from the commit index at that time up to the prepared point. A later leader may
            overwrite them in the log before it has prepared anything, so they are stored separately, and the next
            leader restores them.
    """

    def __init__(self, log: Log, keys: SigningKeys, state: HardState, others: Iterable[Membership]) -> None:
        self._log = log
        is_new = log.membership_index == 0 and state.proof is None
        # In release 0.1 the latest membership applied, committed or not.
        self.voters = Voters(state.roll or VoterHistory(log.membership), keys, others if is_new else ())
        self.contradictions = EquivocationDetector(self.voters)
        self.memory = AmnesiaDetector(state.signed)
        self.proof, self.entries = state.proof, state.entries
        self._sure: QuorumCertificate | None = None
        self._shown: Index = 0

    @property
    def mark(self) -> LogPoint:
        """The latest prepared point."""
        return BEGINNING if self.proof is None else self.proof.claim.mark

    @property
    def _settled(self) -> Index:
        """The index up to which voter changes are known to be committed."""
        return max(self._log.commit, self.voters.latest_index)

    @property
    def _unsigned_change(self) -> Index | None:
        """The index of the first voter change that must not be signed yet. The same holds for all later entries."""
        first, *later = [*self._log.changes_of_voters(self._settled, self._log.last_index), None]
        if first is None or self.voters.latest.may_become(self._log.membership_at(first)):
            return later[0] if later else None
        return first

    def cut_log(self) -> None:
        """Make a new leader's log end at the prepared point.

        Later entries are uncommitted. A Byzantine leader may have proposed them, and they may never gather a quorum.
        """
        self._log.bring_back(self.mark, self.entries)
        self._log.truncate(self._first_unproven)
        if (refused := self._unsigned_change) is not None:
            self._log.truncate(refused)

    @property
    def _first_unproven(self) -> Index:
        """The index of the first entry that is not prepared. Entries of release 0.1 count as prepared."""
        index = max(self._log.commit, self.mark.index) + 1
        while (mark := self._log.mark_at(index)) is not None and is_unchained(mark):
            index += 1
        return index

    def may_sign(self, voters: Hash, mark: LogPoint) -> bool:
        """Return whether this node may sign a point of its log under the membership with this key."""
        if self._log.changes_of_voters(self._settled, mark.index):
            refused = self._unsigned_change
            return voters == self.voters.latest.key and (refused is None or mark.index < refused)
        return self.voters.find(voters) is not None

    def take(self, proof: QuorumCertificate) -> QuorumCertificate | None:
        """Verify and record a QC for a point in the log. Return it with its valid signatures, or None if too few."""
        mark = proof.claim.mark
        valid = self.voters.check(proof, self._log.membership_at(mark.index))
        if valid is not None:
            self.keep(valid)
        return valid

    def keep(self, valid: QuorumCertificate) -> None:
        """Record a verified QC, and advance the prepared point if the QC's is later."""
        mark = valid.claim.mark
        self.memory.learn(valid)
        self.contradictions.remember(valid)
        if mark.end > self.mark.end:
            self.proof, self.entries = valid, tuple(self._log.entries(self._log.commit + 1, mark.index))

    def commit(self, proof: QuorumCertificate) -> None:
        """Advance the commit index to the point of a commit QC, and apply any voter change up to there."""
        log, upto = self._log, proof.claim.mark.index
        if upto > log.commit:
            self._sure = proof
        changes = log.changes_of_voters(self._settled, upto)
        if changes and log.membership_at(upto).key != self.voters.latest.key:
            at = log.mark_at(changes[-1])
            if at is None or is_unchained(at):
                self.voters.begin_with(log.membership_at(upto))
            else:
                self.voters.add(log.change_at(changes[-1], proof))
        log.advance(upto)

    def drain(self) -> CertifiedEntries | None:
        """Return the entries committed since the last call, with their QC. The first call includes earlier ones."""
        proof, self._sure = self._sure, None
        if proof is None or proof.claim.mark.index <= self._log.start:
            return None
        before = self._log.mark_at(max(self._shown, self._log.start))
        assert before is not None  # noqa: S101 - the index is committed, and not compacted
        self._shown = proof.claim.mark.index
        return CertifiedEntries(before, tuple(self._log.entries(before.index + 1, self._shown)), proof)
