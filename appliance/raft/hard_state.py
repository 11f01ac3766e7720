"""A node's persistent state, besides its log."""

from msgspec import field

from appliance.common.ids import NodeName, Term
from appliance.raft.membership import Membership
from appliance.raft.messages import CertifiedConfigChange, Entry, EntryId, Index, QuorumCertificate, Record


class VoterHistory(Record, frozen=True):
    """The chain of voter sets, from the first that this node knew to the current one.

    Attributes:
        changes: in order; each was committed by the voters before it.
    """

    first: Membership
    changes: tuple[CertifiedConfigChange, ...] = ()


class HardState(Record, frozen=True):
    """State that must be durable before any message that depends on it is sent (paper, figure 2, "persistent state").

    Attributes:
        risen: the term QC, a pre-vote QC or election QC that justifies ``term``. None on a new node, and after an
            upgrade from 0.1.
        commit: the commit index at the time of writing, and so a lower bound.
        proof, entries: the QC of the latest prepared point, and the entries up to it that were uncommitted then.
        roll: the voter history. None on a new node, and after an upgrade from 0.1.
        signed: each member's highest prepared point, for ``AmnesiaDetector``. It may lag.
    """

    term: Term = 0
    voted_for: NodeName | None = None
    risen: QuorumCertificate | None = None
    commit: Index = 0
    proof: QuorumCertificate | None = None
    entries: tuple[Entry, ...] = ()
    roll: VoterHistory | None = None
    signed: dict[NodeName, EntryId] = field(default_factory=dict)
