"""The state that quorum certificates (QCs) have established on one node."""

from collections.abc import Iterable

from appliance.cluster.raft.fault_detection import AmnesiaDetector, EquivocationDetector
from appliance.cluster.raft.hard_state import HardState, VoterHistory
from appliance.cluster.raft.hash_chain import GENESIS, is_unchained
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.cluster.raft.messages import (
    COMMIT,
    NULL_ENTRY_ID,
    Hash,
    Index,
    LogPoint,
    QuorumCertificate,
    Signature,
    Vote,
)
from appliance.cluster.raft.quorum_certificates import SigningKeys, Voters, encode_vote
from appliance.cluster.raft.ready import CertifiedEntries
from appliance.common.ids import NodeName
from appliance.common.quorum import max_byzantine


def _without_torn_changes(history: VoterHistory, state: HardState) -> VoterHistory:
    """Return the history without the last changes of a sole voter's ``MemberRecord`` whose log entries were lost.

    A sole voter commits such a change within one save, which writes the history before the log. After a crash between
    the two writes, the change can be dropped, because no other node has seen it.
    """
    durable_index = state.commit
    if state.prepared_qc is not None:
        durable_index = max(durable_index, state.prepared_qc.vote.point.index)

    changes = list(history.changes)
    while changes and changes[-1].entry.index > durable_index:
        voters = decode_membership(changes[-1].entry).voters.keys()
        previous = decode_membership(changes[-2].entry) if len(changes) > 1 else history.first
        if len(voters) > 1 or voters != previous.voters.keys():
            break
        changes.pop()
    return VoterHistory(first=history.first, changes=tuple(changes))


class CertifiedState:
    """The latest prepared point, the committed voters, and the rules for signing across membership changes.

    A *prepared point* is a log position for which a quorum has signed prepare votes, as in PBFT.

    Args:
        alternatives: other possible initial voter sets, for a new node; see ``Voters``.

    Attributes:
        prepared_qc: the QC of the latest prepared point; None before the first.
        prepared_entries: the entries from the commit index at that time up to the prepared point. A later leader may
            overwrite them in the log before it has prepared anything, so they are stored separately, and the next
            leader restores them.
        abstains: this node may have forgotten votes that it signed, because it was restored from a backup.
    """

    def __init__(
        self, node: NodeName, log: Log, keys: SigningKeys, state: HardState, alternatives: Iterable[Membership]
    ) -> None:
        self._node = node
        self._log = log
        self._keys = keys
        self.abstains = False

        if state.voter_history is None:
            # Use the log's latest membership, committed or not, as release 0.1 did.
            history = VoterHistory(first=log.membership)
        else:
            history = _without_torn_changes(state.voter_history, state)
        is_new = log.membership_index == 0 and state.prepared_qc is None
        self.voters = Voters(history, keys, alternatives=alternatives if is_new else ())

        self.equivocation_detector = EquivocationDetector(self.voters)
        self.amnesia_detector = AmnesiaDetector(state.high_water_marks)
        self.prepared_qc = state.prepared_qc
        self.prepared_entries = state.entries
        self._commit_qc: QuorumCertificate | None = None
        self._drained_index: Index = 0

    @property
    def prepared_point(self) -> LogPoint:
        """The latest prepared point."""
        return GENESIS if self.prepared_qc is None else self.prepared_qc.vote.point

    @property
    def _voters_commit_index(self) -> Index:
        """The index up to which voter changes are known to be committed."""
        return max(self._log.commit, self.voters.latest_index)

    @property
    def _first_blocked_change(self) -> Index | None:
        """The index of the first voter change that this node must not sign yet; None if no change is blocked.

        Only the first uncommitted change may be signed, and only if it is a valid step from the current voters. A
        blocked change also blocks all entries after it.
        """
        uncommitted = self._log.voter_change_indexes(self._voters_commit_index, self._log.last_index)
        if not uncommitted:
            return None

        first, *later = uncommitted
        if not self.voters.latest.can_transition_to(self._log.membership_at(first)):
            return first
        return later[0] if later else None

    def truncate_to_prepared(self) -> None:
        """Make a new leader's log end at the prepared point.

        Later entries are uncommitted. A Byzantine leader may have proposed them, and they may never gather a quorum.
        """
        self._log.restore_prepared(self.prepared_point, self.prepared_entries)
        self._log.truncate(self._first_unprepared_index)
        blocked_index = self._first_blocked_change
        if blocked_index is not None:
            self._log.truncate(blocked_index)

    @property
    def _first_unprepared_index(self) -> Index:
        """The index of the first entry that is not prepared. Entries of release 0.1 count as prepared."""
        index = max(self._log.commit, self.prepared_point.index) + 1
        while True:
            point = self._log.point_at(index)
            if point is None or not is_unchained(point):
                return index
            index += 1

    def may_sign(self, voters_key: Hash, point: LogPoint) -> bool:
        """Return whether this node may sign a point of its log for the voter set with this ``Membership.key``."""
        uncommitted_changes = self._log.voter_change_indexes(self._voters_commit_index, point.index)
        if uncommitted_changes:
            blocked_index = self._first_blocked_change
            if blocked_index is not None and point.index >= blocked_index:
                return False
            return voters_key == self.voters.latest.key

        membership = self.voters.find(voters_key)
        if membership is None:
            return False

        # A quorum of a set that tolerates fewer faults may share only a Byzantine node with a quorum of the latest set.
        tolerated = max_byzantine(len(membership.voters))
        tolerated_by_latest = max_byzantine(len(self.voters.latest.voters))
        return tolerated >= tolerated_by_latest

    def can_sign(self, node: NodeName, voters: Membership) -> bool:
        """Return whether this node, named ``node``, has its key in a voter set, and does not abstain.

        A restored node still signs if a quorum needs every voter, because the leader is not restored, and remembers
        every certified vote.
        """
        must_abstain = self.abstains and voters.quorum < len(voters.voters)
        return not must_abstain and self._keys.can_sign(voters.consensus_key(node))

    def sign(self, node: NodeName, vote: Vote) -> Signature | None:
        """Sign a vote as this node, with its key in the voter set that the vote names. Return None if it can't."""
        voters = self.voters.find(vote.voters_key) or self.voters.latest
        if not self.can_sign(node, voters):
            return None

        if self.abstains and vote.kind == COMMIT:
            self.amnesia_detector.record_prepared(node, vote.point.entry_id)  # see ``remembers_being_sole_voter``
        return self._keys.sign(encode_vote(vote), voters.consensus_key(node))

    @property
    def remembers_being_sole_voter(self) -> bool:
        """Whether this node is the only voter, and remembers signing the commit of the change that made it so.

        A restored node learns the voter changes one at a time, so a set that it has only learned may be a past one,
        even if its log has committed that set. While it abstains, its own high-water mark rises only when it signs.
        The mark is durable, so a restart does not make a learned set count.
        """
        _, signed_index = self.amnesia_detector.high_water_marks.get(self._node, NULL_ENTRY_ID)
        if signed_index < self.voters.latest_index:
            return False

        # The log may be ahead of the voter history, and hold a later change.
        logged = self._log.membership_at(max(signed_index, self._log.commit))
        return logged.voters.keys() == self.voters.latest.voters.keys() == {self._node}

    def verify_and_record(self, qc: QuorumCertificate) -> QuorumCertificate | None:
        """Verify and record a QC for a point in the log. Return it with its valid signatures, or None if too few."""
        point = qc.vote.point
        verified = self.voters.verify(qc, self._log.membership_at(point.index))
        if verified is not None:
            self.record(verified)
        return verified

    def record(self, verified: QuorumCertificate) -> None:
        """Record a verified QC, and advance the prepared point if the QC's is later."""
        point = verified.vote.point
        restored = self._node if self.abstains else None  # it may have forgotten its signature
        self.amnesia_detector.record_qc(verified, except_for=restored)
        self.equivocation_detector.record(verified)
        if point.entry_id > self.prepared_point.entry_id:
            self.prepared_qc = verified
            self.prepared_entries = tuple(self._log.entries(self._log.commit + 1, point.index))

    def commit(self, qc: QuorumCertificate) -> None:
        """Advance the commit index to the point of a commit QC, and apply any voter change up to there."""
        log = self._log
        index = qc.vote.point.index
        if index > log.commit:
            self._commit_qc = qc

        changes = log.voter_change_indexes(self._voters_commit_index, index)
        if changes and log.membership_at(index).key != self.voters.latest.key:
            change_point = log.point_at(changes[-1])
            if change_point is None or is_unchained(change_point):
                # The change is compacted, or is from release 0.1, so it can't be linked to the QC.
                self.voters.reset_to(log.membership_at(index))
            else:
                self.voters.add(log.certify_change(changes[-1], qc))

        log.commit_to(index)

    def drain(self) -> CertifiedEntries | None:
        """Return the entries committed since the last call, with their QC; None if there are no such entries.

        The first result starts at the beginning of the log.
        """
        qc = self._commit_qc
        self._commit_qc = None
        if qc is None or qc.vote.point.index <= self._log.compacted_index:
            return None

        previous_index = max(self._drained_index, self._log.compacted_index)
        previous = self._log.point_at(previous_index)
        assert previous is not None  # noqa: S101 - the index is committed, and not compacted
        self._drained_index = qc.vote.point.index
        entries = self._log.entries(previous.index + 1, self._drained_index)
        return CertifiedEntries(before=previous, entries=tuple(entries), commit_qc=qc)
