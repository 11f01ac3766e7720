"""What only the sealed exchange asks its shells to do, and hears from them. Plain values."""

from dataclasses import dataclass

from appliance.common.ids import Digest, NodeName, Round, Term
from appliance.common.model_metadata import Encoding
from appliance.rounds.actions import AggregatorAction, ExchangeAction
from appliance.rounds.exchange import CollectorEvent, SubmitterEvent
from appliance.rounds.plan import RoundPlan


@dataclass(frozen=True, slots=True)
class StartCollecting(ExchangeAction):
    """Begin to collect the updates of the agenda's round; make a fresh round key and a key for tokens.

    Answer with ``TokenKeyMade``, or with ``Aggregator.aggregation_failed``.
    """

    term: Term
    agenda: RoundPlan


@dataclass(frozen=True, slots=True)
class SignToken(ExchangeAction):
    """Sign, blindly, the one token of a member in this round, and send it the signature."""

    member: NodeName
    blinded: bytes


@dataclass(frozen=True, slots=True)
class CountUpdate(ExchangeAction):
    """Add the opened update to the sum."""

    handle: int


@dataclass(frozen=True, slots=True)
class SendReceipt(ExchangeAction):
    """Seal a receipt to the reply key of the opened update, send it, and forget the update's arrays."""

    handle: int
    accepted: bool
    reason: str


@dataclass(frozen=True, slots=True)
class RequestToken(ExchangeAction):
    """Ask the leader to sign this node's token of a round, blindly; answer with ``TokenReceived``."""

    leader: NodeName
    term: Term
    round: Round
    token_key: bytes


@dataclass(frozen=True, slots=True)
class Deliver(ExchangeAction):
    """Seal the kept update to the announced key, with a fresh reply key in it, and send it on its way.

    Attributes:
        token_key: the key of the round's token that goes with it.
        within_s: send it at a random moment within this time, so that its time says little about whose it is.
    """

    update_id: bytes
    token_key: bytes
    encoding: Encoding
    within_s: float


@dataclass(frozen=True, slots=True)
class TokenKeyMade(CollectorEvent):
    """The round's keys are there, so the round can be announced."""

    token_key: bytes


@dataclass(frozen=True, slots=True)
class TokenRequested(CollectorEvent):
    """A member wants its token of the round."""

    member: NodeName
    blinded: bytes


@dataclass(frozen=True, slots=True)
class OpenedUpdate(CollectorEvent):
    """What the aggregator's thread found in an envelope.

    Attributes:
        token: identifies the update's token of this round; empty if the update has no valid one.
        handle: names the opened arrays and reply key that wait in the thread.
        refusal: what is wrong with the content itself; empty if it can be counted.
    """

    handle: int
    update_id: bytes
    token: bytes
    round: Round
    base: Digest
    samples: int
    refusal: str

    def unwanted(self) -> list[AggregatorAction]:
        """As ``CollectorEvent.unwanted``: the update's author is told."""
        return [SendReceipt(self.handle, accepted=False, reason="no round is open")]


@dataclass(frozen=True, slots=True)
class TokenReceived(SubmitterEvent):
    """The token of the round with this token key is here."""

    token_key: bytes


@dataclass(frozen=True, slots=True)
class ReceiptReceived(SubmitterEvent):
    """A receipt was opened.

    Attributes:
        key_id: of the leader's key that the update was sealed to.
        reason: why it does not count, as the leader wrote it.
    """

    update_id: bytes
    key_id: bytes
    accepted: bool
    reason: str
