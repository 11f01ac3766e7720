"""Actions and events of the sealed exchange, passed between its state machines and the I/O adapters."""

from dataclasses import dataclass

from appliance.common.ids import Digest, NodeName, Round, Term
from appliance.federation.rounds.actions import AggregatorAction, ExchangeAction
from appliance.federation.rounds.exchange_interfaces import CollectorEvent, FinishedUpdate, SubmitterEvent
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import Encoding


@dataclass(frozen=True, slots=True)
class StartCollecting(ExchangeAction):
    """Start collecting updates for the planned round, with a fresh round key and token key.

    The result is reported as ``TokenKeyCreated``, or to the aggregator as an aggregation failure.
    """

    term: Term
    plan: RoundPlan


@dataclass(frozen=True, slots=True)
class SignToken(ExchangeAction):
    """Blindly sign a member's one token for this round, and send back the signature."""

    member: NodeName
    blinded: bytes


@dataclass(frozen=True, slots=True)
class AddUpdate(ExchangeAction):
    """Add a decrypted update to the round's aggregation."""

    handle: int


@dataclass(frozen=True, slots=True)
class SendReceipt(ExchangeAction):
    """Send a receipt, sealed to the update's reply key, and release the update's handle."""

    handle: int
    accepted: bool
    reason: str


@dataclass(frozen=True, slots=True)
class RequestToken(ExchangeAction):
    """Ask the aggregator to blindly sign this node's token. The result is reported as ``TokenReceived``."""

    leader: NodeName
    term: Term
    round: Round
    token_key: bytes


@dataclass(frozen=True, slots=True)
class SendUpdate(ExchangeAction):
    """Seal the pending update to the announced key, with a fresh reply key, and send it.

    Attributes:
        token_key: the public key that signs this round's blind tokens; selects the token to include.
        max_delay_s: send after a random delay of up to this long, so that timing reveals little about the sender.
    """

    update: FinishedUpdate
    token_key: bytes
    encoding: Encoding
    max_delay_s: float


@dataclass(frozen=True, slots=True)
class TokenKeyCreated(CollectorEvent):
    """The round's keys are ready, so the round can be announced."""

    token_key: bytes


@dataclass(frozen=True, slots=True)
class TokenRequested(CollectorEvent):
    """A member has requested its token for the round."""

    member: NodeName
    blinded: bytes


@dataclass(frozen=True, slots=True)
class UpdateDecrypted(CollectorEvent):
    """The worker thread has decrypted and validated an update.

    Attributes:
        handle: refers to the weights and the reply key, which stay with the worker thread.
        token: the id of the update's token; empty if it has no valid token for this round.
        rejection: the reason why the content is invalid; empty if it is valid.
    """

    handle: int
    update_id: bytes
    token: bytes
    round: Round
    base: Digest
    samples: int
    rejection: str

    def fallback_actions(self) -> list[AggregatorAction]:
        """Reject the update with a receipt, because no round is open."""
        return [SendReceipt(handle=self.handle, accepted=False, reason="no round is open")]


@dataclass(frozen=True, slots=True)
class TokenReceived(SubmitterEvent):
    """This node has received and unblinded its token for the round that uses ``token_key``."""

    token_key: bytes


@dataclass(frozen=True, slots=True)
class ReceiptReceived(SubmitterEvent):
    """The aggregator's receipt, which accepts or rejects this node's update, has arrived and been decrypted.

    Attributes:
        key_id: the aggregator key that the update was sealed to.
        reason: the aggregator's reason for a rejection.
    """

    update_id: bytes
    key_id: bytes
    accepted: bool
    reason: str
