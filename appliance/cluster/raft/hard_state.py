"""A node's persistent state, besides its log."""

from msgspec import field

from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import CertifiedConfigChange, Entry, EntryId, Index, QuorumCertificate, Record
from appliance.common.ids import NodeName, Term


class VoterHistory(Record, frozen=True):
    """The chain of voter sets, from the first that this node knew to the current one.

    Attributes:
        first: the initial voter set.
        changes: the later voter changes, in order. Each was committed by the voters before it.
    """

    first: Membership
    changes: tuple[CertifiedConfigChange, ...] = ()


class HardState(Record, frozen=True):
    """State that must be durable before a message that depends on it is sent (Raft paper, figure 2).

    Attributes:
        term_qc: the quorum certificate (QC) of the pre-vote or election that justifies ``term``. None on a new node,
            and after an upgrade from release 0.1.
        commit: the commit index at the time of writing, and so a lower bound.
        prepared_qc: the QC of the latest prepared point; None if nothing is prepared yet.
        entries: the entries up to the prepared point that were uncommitted when the point was prepared.
        voter_history: the committed voter sets. None on a new node, and after an upgrade from release 0.1.
        high_water_marks: each member's highest known prepared point, for the ``AmnesiaDetector``. It may lag.
    """

    term: Term = 0
    voted_for: NodeName | None = None
    term_qc: QuorumCertificate | None = None
    commit: Index = 0
    prepared_qc: QuorumCertificate | None = None
    entries: tuple[Entry, ...] = ()
    voter_history: VoterHistory | None = None
    high_water_marks: dict[NodeName, EntryId] = field(default_factory=dict)
