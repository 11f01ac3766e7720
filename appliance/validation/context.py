"""What the rules compare an entry with: the log before it, and this node's own observations."""

from collections.abc import Callable, Container
from dataclasses import dataclass

from appliance.common.ids import Digest, NodeName, Term
from appliance.common.model_metadata import Metrics, SampleTotal
from appliance.protocol.requests import SignedRequest
from appliance.protocol.secagg_messages import Cohort
from appliance.raft.membership import Membership
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.studies import Studies


@dataclass(frozen=True, slots=True)
class Unmasked:
    """This node's own result for a committed masked sum.

    Attributes:
        cohort: the id of the sum's ``Cohort``.
        digest: of the model; None if the sum is invalid.
        metrics: of the round's base model.
    """

    cohort: bytes
    digest: Digest | None
    samples: SampleTotal = 0
    metrics: Metrics | None = None


@dataclass(frozen=True, slots=True)
class Observations:
    """What this node knows without the leader's word.

    Attributes:
        is_signed: verifies a request's certificate and signature.
        is_current: tells whether a request's certificate is neither revoked nor expired. Nodes may disagree on that.
        founding_protocol: the protocol with which this node's configuration founds a cluster.
        stored: the models and masked sums on this node's disk.
        live: the peers from which an authenticated message came recently.
        cohort: the latest one that this node has verified. As a share holder, it also has its shares.
        update: this site's pending update.
        waited_s: since this node applied the latest model or masked sum.
    """

    node: NodeName
    is_signed: Callable[[SignedRequest], bool]
    is_current: Callable[[SignedRequest], bool]
    founding_protocol: int = 1
    stored: Container[Digest] = frozenset()
    live: Container[NodeName] = frozenset()
    cohort: Cohort | None = None
    unmasked: Unmasked | None = None
    update: FinishedUpdate | None = None
    waited_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Context:
    """The state after all earlier entries, committed or not, and who proposes the next one."""

    term: Term
    leader: NodeName
    membership: Membership
    is_bootstrap: bool
    studies: Studies
    local: Observations

    @property
    def is_founding(self) -> bool:
        """Whether the cluster was founded with a protocol that its log does not state yet."""
        return self.studies.awaits_protocol(self.local.founding_protocol)
