"""Detection of equivocation and amnesia faults.

A node equivocates if it signs two conflicting votes. It has an amnesia fault if it has lost durable state, because its
directory was erased or restored from an old copy. Such a node may sign a conflicting history.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple

from appliance.cluster.raft.messages import (
    COMMIT,
    ELECTION,
    NULL_ENTRY_ID,
    PREPARE,
    EntryId,
    Hash,
    Index,
    Ping,
    QuorumCertificate,
    Vote,
)
from appliance.cluster.raft.quorum_certificates import Voters
from appliance.common.ids import NodeName

MAX_TRACKED_QCS = 100
"""The number of recent quorum certificates (QCs) that are kept for comparison with incoming ones."""


@dataclass(frozen=True, slots=True)
class Equivocation:
    """Evidence of equivocation: two conflicting quorum certificates, and the nodes that signed both.

    Either more nodes are Byzantine than the cluster tolerates, or a node was restored from an old copy of its log.
    """

    first: QuorumCertificate
    second: QuorumCertificate
    nodes: Set[NodeName]


class EquivocationDetector:
    """Compares each incoming QC with the recent verified ones.

    A correct node votes for one candidate per term, and signs one hash per term and index.

    Attributes:
        detected: the equivocations since this node started.
    """

    def __init__(self, voters: Voters) -> None:
        self._voters = voters
        self._qcs_by_slot: OrderedDict[tuple[int, ...], QuorumCertificate] = OrderedDict()
        self.detected: list[Equivocation] = []

    def check(self, qc: QuorumCertificate) -> None:
        """Record an equivocation if a QC conflicts with a recorded one for the same election or log position.

        Its signatures are verified only if there is a conflict.
        """
        slot = _slot(qc.vote)
        if slot is None or slot not in self._qcs_by_slot:
            return
        recorded = self._qcs_by_slot[slot]
        if _signed_value(recorded.vote) == _signed_value(qc.vote):
            return

        if len(self.detected) >= MAX_TRACKED_QCS:
            return
        verified = self._voters.verify(qc)
        if verified is None:
            return

        del self._qcs_by_slot[slot]  # report each slot once
        signed_both = recorded.signatures.keys() & verified.signatures.keys()
        self.detected.append(Equivocation(first=recorded, second=verified, nodes=signed_both))

    def record(self, verified: QuorumCertificate) -> None:
        """Record a verified QC."""
        slot = _slot(verified.vote)
        if slot is not None:
            self._qcs_by_slot.setdefault(slot, verified)
            if len(self._qcs_by_slot) > MAX_TRACKED_QCS:
                self._qcs_by_slot.popitem(last=False)


def _slot(vote: Vote) -> tuple[int, ...] | None:
    """Return the key under which a correct node signs only one value: an election's term, or a term and an index.

    Returns None for a pre-vote, because a node may sign several.
    """
    if vote.kind == ELECTION:
        return (vote.term,)
    if vote.kind in {PREPARE, COMMIT}:
        return vote.point.entry_id
    return None


def _signed_value(vote: Vote) -> NodeName | Hash | None:
    """Return what a vote chooses for its ``_slot``: the candidate of an election, or else the log's chain hash."""
    return vote.node if vote.kind == ELECTION else vote.point.chain


@dataclass(frozen=True, slots=True)
class LostEntries:
    """An amnesia fault: a node has lost log entries, as its prepared point fell to a lower index after a restart."""

    node: NodeName
    previous_index: Index
    current_index: Index


class _Rollback(NamedTuple):
    """A node's highest prepared point before a restart, and the lower point that it reported afterwards."""

    previous: EntryId
    current: EntryId


class AmnesiaDetector:
    """Detects members that have lost log entries.

    It tracks each member's highest prepared point, from the commit QCs that the member signed and from its own reports.
    A member that reports a lower point after a restart has an amnesia fault.
    """

    def __init__(self, high_water_marks: Mapping[NodeName, EntryId]) -> None:
        self.high_water_marks = dict(high_water_marks)
        self._incarnations: dict[NodeName, bytes] = {}
        self._suspects: dict[NodeName, _Rollback] = {}

    def record_qc(self, qc: QuorumCertificate, except_for: NodeName | None = None) -> None:
        """Record the signers of a commit QC."""
        if qc.vote.kind == COMMIT:
            signers = [node for node in qc.signatures if node != except_for]
            self._raise_marks(signers, qc.vote.point.entry_id)

    def _raise_marks(self, nodes: Iterable[NodeName], prepared: EntryId) -> None:
        """Raise the nodes' high-water marks to a prepared point. No mark is lowered."""
        advanced = {node: prepared for node in nodes if self.is_intact(node, prepared)}
        # Copy on write: the dictionary in a ``HardState`` that is being persisted must not change.
        self.high_water_marks = self.high_water_marks | advanced

    def is_intact(self, node: NodeName, prepared: EntryId) -> bool:
        """Return whether a node's reported prepared point is at least the highest one recorded for it."""
        return prepared >= self.high_water_marks.get(node, NULL_ENTRY_ID)

    def on_ping(self, node: NodeName, ping: Ping) -> None:
        """Handle a ping. After a restart, a node must report at least the highest point recorded for it."""
        if not self.is_intact(node, ping.prepared_id):
            has_restarted = ping.incarnation != self._incarnations.get(node)
            if has_restarted:
                self._suspects[node] = _Rollback(previous=self.high_water_marks[node], current=ping.prepared_id)

        self._incarnations[node] = ping.incarnation
        self.record_prepared(node, ping.prepared_id)

    def record_prepared(self, node: NodeName, prepared: EntryId) -> None:
        """Record the prepared point that a node reports, and clear its fault if it has caught up."""
        if node in self._suspects and prepared >= self._suspects[node].previous:
            del self._suspects[node]
        self._raise_marks([node], prepared)

    @property
    def faults(self) -> list[LostEntries]:
        """The nodes that have lost log entries and have not caught up again."""
        faults = []
        for node, rollback in sorted(self._suspects.items()):
            _, previous_index = rollback.previous
            _, current_index = rollback.current
            faults.append(LostEntries(node=node, previous_index=previous_index, current_index=current_index))
        return faults

    def retain(self, members: Collection[NodeName]) -> None:
        """Forget removed nodes, because a node that is added again starts with an empty log."""
        self.high_water_marks = {node: prepared for node, prepared in self.high_water_marks.items() if node in members}
        self._suspects = {node: rollback for node, rollback in self._suspects.items() if node in members}
