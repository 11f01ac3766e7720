"""The actions that the round state machines return for the node to execute, and the reasons for which they wait."""

from dataclasses import dataclass
from enum import IntEnum

from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, Round, StudyName, Term
from appliance.federation.studies.archival import ArchivedStudy
from appliance.protocol.messages import LeaderStatement, ModelStoredAck
from appliance.protocol.model_metadata import GlobalModel, MaskedSum, RoundKind, SiteReports, WallTime
from appliance.protocol.operator_requests import Change
from appliance.protocol.site_work import SiteWork


@dataclass(frozen=True, slots=True)
class WaitReason:
    """The condition that a node is waiting for.

    Attributes:
        reason: a description for operators, such as "updates: 2 of 3".
        since: the start of the wait.
        until: the time of the timeout or of the next retry; None if there is neither.
        updates: the number of accepted updates, while the aggregator collects them.
    """

    reason: str
    since: Monotonic
    until: Monotonic | None
    updates: int = 0


class ExchangeAction:
    """Base class of the actions that only one exchange uses: sealed updates, or secure aggregation."""


# --- aggregator actions -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GenerateLeaderKey:
    """Generate a new leader key pair for this term. Completes with ``Aggregator.on_key_ready``."""

    term: Term


@dataclass(frozen=True, slots=True)
class BroadcastStatement:
    """Sign a statement and send it to the nodes in ``to``, or to all nodes including this one if that is None.

    ``with_body`` attaches the proposed model or masked sum to a ``ModelProposal``. An attached model is encrypted under
    ``Receipt.round_key``.
    """

    statement: LeaderStatement
    to: frozenset[NodeName] | None = None
    with_body: bool = False


@dataclass(frozen=True, slots=True)
class Aggregate:
    """Aggregate the round's updates, and store the result durably.

    The result is a new model together with the base model's metrics, or, with secure aggregation, a masked sum.

    Completes with ``Aggregator.on_aggregated``.
    """

    term: Term
    round: Round


@dataclass(frozen=True, slots=True)
class RestoreModel:
    """Verify that an earlier model is intact and durable on this node. Completes with ``Aggregator.on_aggregated``."""

    term: Term
    round: Round
    digest: Digest


@dataclass(frozen=True, slots=True)
class Propose:
    """Propose a global model to consensus. A rejection is reported to ``Aggregator.on_proposal_rejected``."""

    model: GlobalModel


@dataclass(frozen=True, slots=True)
class ProposeSum:
    """Propose a masked sum to consensus. A rejection is reported to ``Aggregator.on_proposal_rejected``."""

    masked_sum: MaskedSum


@dataclass(frozen=True, slots=True)
class ReleaseLeadership:
    """Let consensus transfer leadership: the aggregator has no commit in progress."""


# --- participant actions ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StoreProposal:
    """Decrypt the model attached to a ``ModelProposal``, and store it durably. A masked sum is stored as it is.

    Completes with ``Participant.on_model_stored`` or ``Participant.on_proposal_unreadable``.
    """

    digest: Digest


@dataclass(frozen=True, slots=True)
class SendToLeader:
    """Send the leader a message that is not anonymous: a storage acknowledgement."""

    to: NodeName
    message: ModelStoredAck


@dataclass(frozen=True, slots=True)
class SendWork:
    """Send this site's report on its work to these peers."""

    to: frozenset[NodeName]
    report: SiteWork


@dataclass(frozen=True, slots=True)
class PrepareReport:
    """Compute this site's report on a pending update. Completes with ``NodeCore.on_report_ready``."""

    update_id: bytes
    study: StudyName


@dataclass(frozen=True, slots=True)
class Train:
    """Train on the base model, resuming from a checkpoint if there is one, and store the update durably.

    If ``kind`` is ``describe``, only compute the data's statistics; if it is ``judge``, only evaluate the base model.
    Completes with ``NodeCore.on_trained``, ``on_training_failed`` or ``on_training_stopped``.
    """

    round: Round
    base: Digest
    study: StudyName
    kind: RoundKind


class Interruption(IntEnum):
    """How a job is interrupted, in the order of urgency."""

    PAUSE_IF_RESUMABLE = 1
    """Suspend the job if it has checkpoints or has not begun, and otherwise let it finish."""
    PAUSE = 2
    """Suspend the job, so that it can resume."""
    STOP = 3
    """Abort the job, whose result is no longer needed."""


@dataclass(frozen=True, slots=True)
class InterruptTraining:
    """Interrupt the ``Train`` of a study, which then completes."""

    study: StudyName
    interruption: Interruption


@dataclass(frozen=True, slots=True)
class DiscardUpdate:
    """Delete a pending update, whose study has committed or ended.

    Attributes:
        key_id: the id of the leader key under which the round's updates were aggregated. The pending update counted if
            it was accepted under that key. Empty if no updates were aggregated, or if the key is unknown.
    """

    update_id: bytes
    key_id: bytes


# --- node actions -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FetchModel:
    """Fetch a model that this node lacks from its peers. Completes with ``NodeCore.on_model_stored``."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class SubmitRequest:
    """Ask the leader, which may be this node, to commit a change. Retries use the same ``id``."""

    id: RequestId
    change: Change


@dataclass(frozen=True, slots=True)
class RemoveModels:
    """Delete these models from disk. Listing the models to retain instead would miss a model stored concurrently."""

    digests: frozenset[Digest]


@dataclass(frozen=True, slots=True)
class ArchiveStudy:
    """Offer a study to the site's archive. Must complete before a later ``RemoveModels`` starts."""

    study: ArchivedStudy


@dataclass(frozen=True, slots=True)
class RecordSiteReports:
    """Add the sites' reports on a model to the node's record. ``start`` is the ``start_id`` of its study."""

    start: str
    model: GlobalModel
    reports: SiteReports


@dataclass(frozen=True, slots=True)
class LogMessage:
    """Write a message to the node's log.

    Attributes:
        level: the name of a ``logging`` level, in lower case.
        at: the wall time of the operator action that caused it, on the originating machine; None for other events.
    """

    level: str
    text: str
    at: WallTime | None = None


CommonAggregatorAction = (
    GenerateLeaderKey | BroadcastStatement | Aggregate | RestoreModel | Propose | ProposeSum | ReleaseLeadership
)
CommonParticipantAction = StoreProposal | SendToLeader | SendWork | Train | InterruptTraining | DiscardUpdate
AggregatorAction = CommonAggregatorAction | ExchangeAction | FetchModel | LogMessage
ParticipantAction = CommonParticipantAction | PrepareReport | ExchangeAction | FetchModel | LogMessage
Action = AggregatorAction | ParticipantAction | SubmitRequest | RemoveModels | ArchiveStudy | RecordSiteReports
