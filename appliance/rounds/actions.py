"""What the two sides of a round ask their shell to do, and what they say they wait for. Plain values."""

from dataclasses import dataclass

from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, Round, StudyName, Term
from appliance.common.model_metadata import GlobalModel, MaskedSum, RoundKind, WallTime
from appliance.protocol.messages import LeaderStatement, ModelStoredAck, Participation, UpdateReady
from appliance.protocol.requests import Change


@dataclass(frozen=True, slots=True)
class WaitReason:
    """What a node waits for: every wait has a reason, a since and a bound.

    Attributes:
        reason: in words for an operator, such as "updates: 2 of 3".
        since: when it began.
        until: when it ends or is tried again at the latest.
    """

    reason: str
    since: Monotonic
    until: Monotonic | None


class ExchangeAction:
    """What only one exchange asks for (``appliance.exchange``)."""


# --- asked for by the aggregator -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MakeLeaderKey:
    """Take a fresh RSA key pair for this term; answer with ``Aggregator.key_ready``."""

    term: Term


@dataclass(frozen=True, slots=True)
class BroadcastStatement:
    """Sign a statement and send it to ``to`` (None: to all nodes, this one too).

    ``with_body``: for a proposed model, its bytes go along, sealed under the round key.
    """

    statement: LeaderStatement
    to: frozenset[NodeName] | None = None
    with_body: bool = False


@dataclass(frozen=True, slots=True)
class ObtainModel:
    """Ask ``peer`` for a committed model's bytes that this leader lacks; answer with ``Aggregator.model_stored``."""

    digest: Digest
    peer: NodeName


@dataclass(frozen=True, slots=True)
class Aggregate:
    """Turn the updates into a model and the base's metrics, or add up the masked ones. Make that durable here; answer
    with ``aggregated``."""

    term: Term
    round: Round


@dataclass(frozen=True, slots=True)
class RestoreModel:
    """Make sure that a model's bytes, which were here before, are whole and durable; answer with ``aggregated``."""

    term: Term
    round: Round
    digest: Digest


@dataclass(frozen=True, slots=True)
class Propose:
    """Propose a global model to consensus; a refusal is answered with ``Aggregator.proposal_refused``."""

    model: GlobalModel


@dataclass(frozen=True, slots=True)
class ProposeSum:
    """Propose a locked sum to consensus; a refusal is answered in the same way."""

    locked: MaskedSum


@dataclass(frozen=True, slots=True)
class HandOver:
    """Nothing of this leader's is under way any more: consensus may resign."""


# --- asked for by the participant ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FetchModel:
    """Seal a request for a model's bytes to the leader and send it; answer with ``Participant.model_stored``."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class StoreProposed:
    """Open the body that came with the proposed model and make it durable; answer with ``model_stored``, or with
    ``proposed_unreadable``."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class SendToLeader:
    """Tell the leader, in the open: the model's bytes are durable here; this node can, or can't, take part; its update
    is finished."""

    to: NodeName
    message: ModelStoredAck | Participation | UpdateReady


@dataclass(frozen=True, slots=True)
class Train:
    """Train on the base model, from where it was left if it was begun before, and make the finished update durable;
    answer with ``trained`` or ``training_failed``. Do less if the round's kind says so."""

    round: Round
    base: Digest
    study: StudyName
    kind: RoundKind


@dataclass(frozen=True, slots=True)
class StopTraining:
    """Give up the training under way: its round is over. Answer with ``training_stopped``."""


@dataclass(frozen=True, slots=True)
class PauseTraining:
    """End the training under way so that it can go on later; answer with ``training_stopped``, or with ``trained``."""


@dataclass(frozen=True, slots=True)
class DiscardUpdate:
    """Remove the kept update: its round is committed. To be done before a later ``Train`` is begun.

    Attributes:
        key_id: of the leader's key for the updates that counted: this one too, if it was accepted under that key.
            Empty: none counted, or nobody knows.
    """

    update_id: bytes
    key_id: bytes


# --- asked for by the node -------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SubmitRequest:
    """Ask the leader, which may be this node, to commit a change. ``id``: the same if it is asked again."""

    id: RequestId
    change: Change


@dataclass(frozen=True, slots=True)
class RemoveModels:
    """Remove these models from disk. A list of those to keep would miss a model stored meanwhile."""

    digests: frozenset[Digest]


@dataclass(frozen=True, slots=True)
class LogMessage:
    """Something worth a line in the log.

    Attributes:
        level: a name that ``logging`` knows, in lower case.
        at: when an operator did it, by the clock of that machine; None if nobody did.
    """

    level: str
    text: str
    at: WallTime | None = None


LeadingAction = (
    MakeLeaderKey | BroadcastStatement | ObtainModel | Aggregate | RestoreModel | Propose | ProposeSum | HandOver
)
ParticipatingAction = FetchModel | StoreProposed | SendToLeader | Train | StopTraining | PauseTraining | DiscardUpdate
AggregatorAction = LeadingAction | ExchangeAction | LogMessage
ParticipantAction = ParticipatingAction | ExchangeAction | LogMessage
Action = LeadingAction | ExchangeAction | ParticipatingAction | SubmitRequest | RemoveModels | LogMessage
