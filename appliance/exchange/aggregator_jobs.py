"""What the aggregator's thread does: opens envelopes, checks and counts updates, makes proposed models, seals answers.

Everything here runs on that one thread, so it needs no lock; the keys and arrays of a term live and end here.
"""

import functools
import itertools
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from appliance.aggregation.column_statistics import ColumnSums, with_pooled
from appliance.aggregation.compression import check
from appliance.aggregation.counts import Counts
from appliance.aggregation.factory import strategy_for
from appliance.aggregation.lazy_arrays import Weights, in_memory
from appliance.aggregation.serialization import network_in, parse_model, serialise_model
from appliance.aggregation.strategy import Strategy
from appliance.aggregation.update_validation import check_samples
from appliance.common.buffers import Content, encode_parts
from appliance.common.errors import ApplianceError, RemoteError
from appliance.common.ids import Digest, NodeName, Round, Term
from appliance.common.model_metadata import MOST_SAMPLES, Encoding, ModelLayout, RoundKind
from appliance.common.random import RandomBytes
from appliance.common.settings import Aggregation
from appliance.common.study import FirstModel, Study
from appliance.crypto.envelope.header import EnvelopeKind, parse_header
from appliance.crypto.envelope.keys import PrivateKey, RecipientKey, Suite, load_recipient, public_der
from appliance.crypto.envelope.padding import padded_length, unpad
from appliance.crypto.envelope.seal import content_key_of, open_content, seal_parts, seal_under_key
from appliance.exchange.interfaces import KeyPool
from appliance.exchange.sealed.actions import OpenedUpdate
from appliance.exchange.sealed.blind_tokens import Token, TokenIssuer
from appliance.exchange.sealed.sealed_update import SealedUpdate
from appliance.protocol.messages import (
    DirectModelRequest,
    EnvelopeMessage,
    ModelReply,
    ModelRequest,
    Receipt,
    TokenReply,
    ToParticipant,
    Update,
    decode_to_leader,
)
from appliance.protocol.secagg_messages import UnmaskShares
from appliance.rounds.aggregator_state import AggregationResult
from appliance.storage.checksummed import Absent
from appliance.storage.files import open_folder
from appliance.storage.models import ModelStore

ROUND_KEY_BYTES = 32

ForAnExchange = OpenedUpdate | UnmaskShares
"""What an envelope to the leader may hold, beside a request for a model."""


@dataclass(frozen=True, slots=True)
class _Opened:
    """An update between its opening and its receipt.

    Attributes:
        kept: the stored update, and its weights, read from there; None if it is refused, or counted already.
        counts: what it tells of its site: how good the round's base is there, or sums of columns.
    """

    update_id: bytes
    samples: int
    reply_to: RecipientKey
    kept: tuple[SealedUpdate, Weights] | None
    counts: Counts | ColumnSums


class AggregatorJobs:
    """The leader's secrets and updates. ``begin`` starts a term, ``end`` drops all that belongs to it.

    An update's content is in memory only while it is checked. Then it is kept in ``folder``, sealed as it came, and
    opened again part by part when the round's updates become a model: so each update takes one chunk of memory.
    """

    def __init__(
        self,
        models: ModelStore,
        keys: KeyPool,
        random: RandomBytes,
        *,
        folder: Path,
        suite: Suite = "rsa",
    ) -> None:
        """``folder``: for the updates of a round; made if it is not there."""
        self._models = models
        self._keys = keys
        self._random = random
        self._most_samples = MOST_SAMPLES
        self._folder = folder
        open_folder(folder)
        self._suite = suite
        self._handles = itertools.count(1)
        self._term: Term = 0
        self._round: Round = 0
        self._private_key: PrivateKey | None = None
        self._round_key = random(ROUND_KEY_BYTES)
        self._mint: TokenIssuer | None = None
        self._strategy: Strategy | None = None
        self._encoding: Encoding = "float32"
        self._base_weights: Weights = {}
        self._opened: dict[int, _Opened] = {}
        self._counted: list[SealedUpdate] = []
        self._layout: ModelLayout = ()
        self._kind: RoundKind = "train"
        self._base: Digest = ""
        self._no_counts: Counts | ColumnSums = Counts.none(0)
        self._told: list[Counts | ColumnSums] = []

    def begin(self, term: Term) -> tuple[bytes, bytes]:
        """Take a fresh key pair for a term; return its id and its public half."""
        self._term = term
        self._private_key = self._keys.take()
        recipient = self._private_key.recipient
        return recipient.id, recipient.encoding

    def end(self) -> None:
        """Drop the term's keys and updates."""
        self._private_key = None
        for opened in self._opened.values():
            _close(opened)
        self._opened.clear()
        self._drop_updates()
        self._round = 0
        self._mint = None
        self._base_weights = {}
        self._round_key = self._random(ROUND_KEY_BYTES)

    def start_round(
        self, round_: Round, base: Digest, study: Study, first: FirstModel, *, kind: RoundKind = "train"
    ) -> bytes:
        """Begin a round with no update, and with fresh keys for its model and its tokens; return the tokens' key.

        The round's updates are trained on ``base``, and have counts as ``first`` says. Where nothing is trained they
        have no weights: only counts, or sums of columns.

        Raises:
            ApplianceError: the base model is not here, or damaged; then nothing is aggregated.
        """
        self._round = round_
        self._round_key = self._random(ROUND_KEY_BYTES)
        self._drop_updates()
        counts = Counts.none(first.classes, first.metrics)
        self._no_counts = ColumnSums.none(first.columns) if kind == "describe" else counts
        self._most_samples = study.aggregation.most_samples
        self._kind, self._base, trains = kind, base, kind == "train"
        layout = self._layout = self._layout_of(base) if trains else ()
        encoding = self._encoding = study.delivery.compression if trains else "float32"
        base_arrays = functools.cache(lambda: parse_model(self._read(base), layout))
        self._base_weights = {} if encoding == "float32" else in_memory(base_arrays())
        self._strategy = strategy_for(study.aggregation if trains else Aggregation(), layout, base_arrays)
        token_key = self._keys.take_token_key()
        self._mint = TokenIssuer(token_key, self._random)
        return public_der(token_key)

    def sign_token(self, member: NodeName, blinded: bytes) -> TokenReply:
        """Sign a member's token of the round.

        Raises:
            RemoteError: the member has had another one, or this is not a valid token.
        """
        if self._mint is None:
            raise RemoteError("token: no round is open")
        return TokenReply(self._term, self._round, self._mint.sign(member, blinded))

    def open(self, envelope: Content) -> ForAnExchange | ModelRequest:
        """Open an envelope that was sealed to the term's key.

        Raises:
            RemoteError: it can't be opened, or its content is not for a leader. StateError: there is no place for it.
        """
        if self._private_key is None:
            raise RemoteError("it is sealed to a key that is dropped")
        header = parse_header(envelope)
        content_key = content_key_of(header, self._private_key)
        payload = open_content(envelope, content_key, header)
        message = decode_to_leader(unpad(payload))
        if isinstance(message, ModelRequest) and len(payload) != padded_length(0):
            raise RemoteError("a request for a model has another length")  # relays must know it from an update
        if isinstance(message, UnmaskShares):
            return message
        reply_to = load_recipient(message.reply_key, self._suite, message.reply_secret)
        if isinstance(message, ModelRequest):
            return message
        keep = functools.partial(SealedUpdate, self._folder, envelope, content_key, header)
        return self._check(message, reply_to, payload, keep)

    def _check(
        self, update: Update, reply_to: RecipientKey, payload: bytes, keep: Callable[[], SealedUpdate]
    ) -> OpenedUpdate:
        handle = next(self._handles)
        kept, counts, refusal, token = None, self._no_counts, "", b""
        try:
            token = self._check_token(update)
            counts = self._no_counts.parsed(update.counts)
            check_samples(update.samples, self._most_samples)
            if update.encoding != self._encoding:
                raise RemoteError(f"it is encoded as {update.encoding}, and this round takes {self._encoding}")
            encoded = check(update.weights, self._layout, self._encoding)
            sealed = keep()
            kept = sealed, sealed.weights(encoded, payload, self._base_weights)
        except RemoteError as error:
            refusal = error.reason
        self._opened[handle] = _Opened(update.update_id, update.samples, reply_to, kept, counts)
        return OpenedUpdate(handle, update.update_id, token, update.round, update.base, update.samples, refusal)

    def _drop_updates(self) -> None:
        self._strategy = None
        self._told.clear()
        for sealed in self._counted:
            sealed.close()
        self._counted.clear()

    def _check_token(self, update: Update) -> bytes:
        if self._mint is None:
            raise RemoteError("token: no round is open")
        return self._mint.check(Token(update.nonce, update.token))

    def count(self, handle: int) -> None:
        """Add an opened update to those of the round; if that fails, nothing of the round is ever published.

        Raises:
            ApplianceError: the update is not here: it was opened in a term that has ended. Or the round is spoilt.
        """
        strategy, self._strategy = self._strategy, None
        opened = self._opened.get(handle)
        if opened is None or opened.kept is None:
            raise ApplianceError("an accepted update is not here any more")
        if strategy is None:
            raise ApplianceError("the round could not begin, or an update before this one could not be counted")
        sealed, weights = opened.kept
        self._opened[handle] = replace(opened, kept=None)
        self._counted.append(sealed)
        strategy.add(weights, opened.samples)
        self._told.append(opened.counts)
        self._strategy = strategy

    def answer(self, handle: int, *, accepted: bool, reason: str) -> EnvelopeMessage | None:
        """Seal the receipt of an opened update, and forget the update."""
        opened = self._opened.pop(handle, None)
        if opened is None:
            return None
        _close(opened)
        receipt = Receipt(opened.update_id, accepted, reason, self._round_key)
        return _reply(receipt, opened.reply_to, self._term, self._round)

    def serve(self, request: ModelRequest) -> EnvelopeMessage | None:
        """Seal a model's bytes for the participant who asked; None if they are not here."""
        reply_to = load_recipient(request.reply_key, self._suite, request.reply_secret)
        return self._seal_model(request.digest, reply_to, self._term, self._round)

    def supply(self, wanted: DirectModelRequest, term: Term) -> EnvelopeMessage | None:
        """Seal a model's bytes for a leader that lacks them; None if they are not here. On any thread.

        Raises:
            RemoteError: its key is not of the cluster's suite.
        """
        return self._seal_model(wanted.digest, load_recipient(wanted.public_key, self._suite), term, 0)

    def _seal_model(self, digest: Digest, recipient: RecipientKey, term: Term, round_: Round) -> EnvelopeMessage | None:
        content = self._models.get(digest)
        if isinstance(content, Absent):
            return None
        return _reply(ModelReply(digest, memoryview(content)), recipient, term, round_)

    def aggregate(self) -> AggregationResult:
        """Make a model of the round's updates, once, and store it here; calculate the base's metrics from their counts.

        Raises:
            ApplianceError: an update that was accepted could not be counted; StateError: the disk.
        """
        strategy, self._strategy = self._strategy, None
        if strategy is None:
            raise ApplianceError("the round could not begin, or an accepted update could not be counted")
        try:
            if isinstance(self._no_counts, ColumnSums):
                sums = sum((told for told in self._told if isinstance(told, ColumnSums)), start=self._no_counts)
                return AggregationResult(self._models.put(with_pooled(self._read(self._base), sums.pooled())))
            judged = sum((told for told in self._told if isinstance(told, Counts)), start=self._no_counts).metrics()
            if self._kind == "judge":
                return AggregationResult(self._base, judged)
            return AggregationResult(self._models.put(serialise_model(strategy.result(), self._layout)), judged)
        finally:
            self._drop_updates()

    def seal_proposed(self, digest: Digest) -> bytes:
        """Seal a proposed model's bytes under the round key, for all who have a receipt."""
        return seal_under_key(self._read(digest), self._round_key, term=self._term, round=self._round)

    def bring_back(self, digest: Digest) -> AggregationResult:
        """Make sure that a former model is whole and durable here."""
        return AggregationResult(self._models.put(self._read(digest)))

    def _layout_of(self, base: Digest) -> ModelLayout:
        try:
            return network_in(self._models.view(base))
        except ApplianceError:
            self._read(base)  # raises: it is missing, or damaged, and so removed
            raise

    def _read(self, digest: Digest) -> bytes:
        return self._models.need(digest, "a model of this round")


def _close(opened: _Opened) -> None:
    if opened.kept is not None:
        opened.kept[0].close()


def _reply(message: ToParticipant, recipient: RecipientKey, term: Term, round_: Round) -> EnvelopeMessage:
    envelope = seal_parts(encode_parts(message), recipient, kind=EnvelopeKind.TO_PARTICIPANT, term=term, round=round_)
    return EnvelopeMessage(memoryview(envelope))
