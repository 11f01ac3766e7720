"""What quorums have signed, as far as one node knows."""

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
    """The latest proven mark, and who may sign.

    Args:
        others: see ``Voters``.

    Attributes:
        proof: of the latest proven mark; None before the first.
        entries: those that led to it from what was committed then. A later leader's entries may take their place in the
            log, before that leader has proven anything. So they are kept apart, and the next leader brings them back.
    """

    def __init__(self, log: Log, keys: SigningKeys, state: HardState, others: Iterable[Membership]) -> None:
        self._log = log
        is_new = log.membership_index == 0 and state.proof is None
        # Of version 0.1 the latest members counted, committed or not.
        self.voters = Voters(state.roll or VoterHistory(log.membership), keys, others if is_new else ())
        self.contradictions = EquivocationDetector(self.voters)
        self.memory = AmnesiaDetector(state.signed)
        self.proof, self.entries = state.proof, state.entries
        self._sure: QuorumCertificate | None = None
        self._shown: Index = 0

    @property
    def mark(self) -> LogPoint:
        """The latest proven mark."""
        return BEGINNING if self.proof is None else self.proof.claim.mark

    @property
    def _settled(self) -> Index:
        """Changes of the voters up to here are committed."""
        return max(self._log.commit, self.voters.latest_index)

    @property
    def _unsigned_change(self) -> Index | None:
        """The first change of the voters for which nobody signs yet. Nobody signs for what follows it either."""
        first, *later = [*self._log.changes_of_voters(self._settled, self._log.last_index), None]
        if first is None or self.voters.latest.may_become(self._log.membership_at(first)):
            return later[0] if later else None
        return first

    def cut_log(self) -> None:
        """Have the log of a new leader end with what is proven.

        What follows is not committed. A liar may have proposed it, and too few may ever be able to sign for it.
        """
        self._log.bring_back(self.mark, self.entries)
        self._log.truncate(self._first_unproven)
        if (refused := self._unsigned_change) is not None:
            self._log.truncate(refused)

    @property
    def _first_unproven(self) -> Index:
        """Where the entries begin that no quorum has shown to hold. Those of version 0.1 count as held."""
        index = max(self._log.commit, self.mark.index) + 1
        while (mark := self._log.mark_at(index)) is not None and is_unchained(mark):
            index += 1
        return index

    def may_sign(self, voters: Hash, mark: LogPoint) -> bool:
        """Say whether a correct member signs for a mark of its log, if the leader counts these voters."""
        if self._log.changes_of_voters(self._settled, mark.index):
            refused = self._unsigned_change
            return voters == self.voters.latest.key and (refused is None or mark.index < refused)
        return self.voters.find(voters) is not None

    def take(self, proof: QuorumCertificate) -> QuorumCertificate | None:
        """Check and keep a proof about a mark to which the log leads; return what is valid of it, if that is enough."""
        mark = proof.claim.mark
        valid = self.voters.check(proof, self._log.membership_at(mark.index))
        if valid is not None:
            self.keep(valid)
        return valid

    def keep(self, valid: QuorumCertificate) -> None:
        """Remember a proof whose signatures are all checked."""
        mark = valid.claim.mark
        self.memory.learn(valid)
        self.contradictions.remember(valid)
        if mark.end > self.mark.end:
            self.proof, self.entries = valid, tuple(self._log.entries(self._log.commit + 1, mark.index))

    def commit(self, proof: QuorumCertificate) -> None:
        """Commit what a quorum is sure of."""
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
        """Return what was committed since the last time, with its proof; the first time also what was before."""
        proof, self._sure = self._sure, None
        if proof is None or proof.claim.mark.index <= self._log.start:
            return None
        before = self._log.mark_at(max(self._shown, self._log.start))
        assert before is not None  # noqa: S101 - it is committed, and not left out
        self._shown = proof.claim.mark.index
        return CertifiedEntries(before, tuple(self._log.entries(before.index + 1, self._shown)), proof)
