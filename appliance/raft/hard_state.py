"""What a node must not forget, beside its log."""

from msgspec import field

from appliance.common.ids import NodeName, Term
from appliance.raft.membership import Membership
from appliance.raft.messages import CertifiedConfigChange, End, Entry, Index, QuorumCertificate, Record


class VoterHistory(Record, frozen=True):
    """Who has voted, from the first voters that this node knew to the last.

    Attributes:
        changes: each committed by the voters before it.
    """

    first: Membership
    changes: tuple[CertifiedConfigChange, ...] = ()


class HardState(Record, frozen=True):
    """What must be durable before anything that depends on it is said (paper, figure 2, "persistent state").

    Attributes:
        risen: shows why this term was reached: the trials or the votes of a quorum. None in a new node, and after
            version 0.1.
        commit: an index that was committed when this was written; more may be committed since.
        proof, entries: the latest proven mark, and the entries that led to it from what was committed then.
        roll: of ``Voters``; None in a new node, and after version 0.1.
        signed: of ``Memory``; may lack the newest.
    """

    term: Term = 0
    voted_for: NodeName | None = None
    risen: QuorumCertificate | None = None
    commit: Index = 0
    proof: QuorumCertificate | None = None
    entries: tuple[Entry, ...] = ()
    roll: VoterHistory | None = None
    signed: dict[NodeName, End] = field(default_factory=dict)
