"""The aggregator's blocking work in the sealed exchange: validating and aggregating updates, and encrypting replies.

It runs on the aggregator's worker thread, so it needs no locks. A round's keys and updates exist only here.
"""

import functools
import itertools
from dataclasses import dataclass, replace
from pathlib import Path

from appliance.aggregation.column_counts import ColumnReport
from appliance.aggregation.counts import Counts
from appliance.aggregation.lazy_arrays import Weights
from appliance.aggregation.strategies.strategy import Strategy
from appliance.cluster.crypto.envelope.header import EnvelopeKind, parse_header
from appliance.cluster.crypto.envelope.keys import ROUND_KEY_BYTES, RecipientKey, Suite, load_recipient, public_der
from appliance.cluster.crypto.envelope.seal import seal_parts, seal_under_key
from appliance.common.errors import ApplianceError, RemoteError
from appliance.common.ids import Digest, NodeName, Round, Term
from appliance.common.random import RandomBytes
from appliance.common.zero_copy import BytesLike, encode_parts
from appliance.federation.rounds.aggregator_state import AggregationResult
from appliance.federation.runtime.job_dependencies import KeyPool
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.federation.sealed.blind_tokens import Token, TokenIssuer
from appliance.federation.sealed.received_update_file import SealedUpdate
from appliance.federation.sealed.round_aggregation import RoundAggregation
from appliance.federation.storage.models import ModelStore
from appliance.protocol.messages import (
    EnvelopeMessage,
    Receipt,
    TokenReply,
    ToParticipant,
    Update,
)
from appliance.protocol.model_metadata import TRAINING_ROUND, RoundKind
from appliance.protocol.study import InitialModel, Study
from appliance.system.files import prepare_directory


@dataclass(frozen=True, slots=True)
class _DecryptedUpdate:
    """A decrypted update whose receipt has not been sent yet.

    Attributes:
        stored: the update on disk, and its lazily read weights. None if it was rejected or has already been added.
        statistics: the site's evaluation statistics for the base model, or its column sums.
    """

    update_id: bytes
    samples: int
    reply_to: RecipientKey
    stored: tuple[SealedUpdate, Weights] | None
    statistics: Counts | ColumnReport


class SealedAggregatorJobs:
    """Holds a round's keys and updates, from ``start_round`` to the next round or ``end_term``.

    An update is fully in memory only during validation. It is then stored in ``directory``, still encrypted, and
    decrypted chunk by chunk during aggregation, so each update occupies one chunk of memory.
    """

    def __init__(
        self,
        models: ModelStore,
        keys: KeyPool,
        random: RandomBytes,
        *,
        directory: Path,
        suite: Suite = "rsa",
    ) -> None:
        """``directory`` holds the updates of the current round, and is created if necessary."""
        self._models = models
        self._keys = keys
        self._random = random
        self._directory = directory
        prepare_directory(directory)
        self._suite = suite
        self._handles = itertools.count(1)

        self.term: Term = 0
        self.round: Round = 0
        self._round_key = random(ROUND_KEY_BYTES)
        self._token_issuer: TokenIssuer | None = None

        self._strategy: Strategy | None = None
        self._aggregation: RoundAggregation | None = None
        self._decrypted: dict[int, _DecryptedUpdate] = {}
        self._added_updates: list[SealedUpdate] = []
        self._base: Digest = ""
        self._site_statistics: list[Counts | ColumnReport] = []

    def end_term(self) -> None:
        """Discard the round's keys and updates."""
        for decrypted in self._decrypted.values():
            _close_update(decrypted)
        self._decrypted.clear()
        self._drop_updates()

        self.round = 0
        self._token_issuer = None
        self._aggregation = None
        self._round_key = self._random(ROUND_KEY_BYTES)

    def start_round(
        self,
        round_: Round,
        base: Digest,
        study: Study,
        initial_model: InitialModel,
        *,
        kind: RoundKind = TRAINING_ROUND,
    ) -> bytes:
        """Start a round with fresh keys, and return the public token key.

        The token key signs the members' blind tokens. The symmetric round key encrypts the proposed model.

        Updates must be trained from ``base``, and report the statistics that ``initial_model`` specifies. In evaluation
        and statistics rounds, updates carry no weights, only evaluation statistics or column sums.

        Raises:
            ApplianceError: the base model is missing or corrupt. The round then cannot be aggregated.
        """
        self.round = round_
        self._round_key = self._random(ROUND_KEY_BYTES)
        self._drop_updates()
        self._base = base

        aggregation = RoundAggregation(study, initial_model, kind)
        self._strategy = aggregation.start(
            open_base=functools.partial(self._models.open_unverified, base),
            read_base=functools.partial(self._read_model, base),
        )
        self._aggregation = aggregation

        token_key = self._keys.acquire_token_key()
        self._token_issuer = TokenIssuer(token_key, self._random)
        return public_der(token_key)

    def sign_token(self, member: NodeName, blinded: bytes) -> TokenReply:
        """Blindly sign a member's token for the current round.

        Raises:
            RemoteError: the member already has a different token, or the blinded message is invalid.
        """
        if self._token_issuer is None:
            raise RemoteError("token: no round is open")

        signature = self._token_issuer.sign(member, blinded)
        return TokenReply(term=self.term, round=self.round, signature=signature)

    def receive_update(
        self, update: Update, payload: bytes, envelope: BytesLike, content_key: bytes
    ) -> UpdateDecrypted:
        """Validate an update that was decrypted to ``payload``, and store its envelope until the round closes.

        Raises:
            RemoteError: the update's reply key is invalid.
            StateError: the envelope cannot be stored.
        """
        reply_to = load_recipient(update.reply_key, self._suite, update.reply_secret)
        handle = next(self._handles)
        aggregation = self._aggregation

        statistics: Counts | ColumnReport = Counts.none(0)
        stored = None
        rejection = ""
        token = b""
        try:
            if self._token_issuer is None or aggregation is None:
                raise RemoteError("token: no round is open")
            token = self._token_issuer.verify(Token(nonce=update.nonce, signature=update.token))
            statistics = aggregation.empty_statistics.decode_like(update.counts)
            encoded = aggregation.parse_update(update.weights, update.samples, update.encoding)
            sealed = SealedUpdate(self._directory, envelope, content_key, parse_header(envelope))
            weights = sealed.weights(encoded, payload, aggregation.base_weights)
            stored = (sealed, weights)
        except RemoteError as error:
            rejection = error.reason

        self._decrypted[handle] = _DecryptedUpdate(
            update_id=update.update_id, samples=update.samples, reply_to=reply_to, stored=stored, statistics=statistics
        )
        return UpdateDecrypted(
            handle=handle,
            update_id=update.update_id,
            token=token,
            round=update.round,
            base=update.base,
            samples=update.samples,
            rejection=rejection,
        )

    def _drop_updates(self) -> None:
        self._strategy = None
        self._site_statistics.clear()
        for sealed in self._added_updates:
            sealed.close()
        self._added_updates.clear()

    def add_update(self, handle: int) -> None:
        """Add a decrypted update to the round. After a failure here, the round can no longer be aggregated.

        Raises:
            ApplianceError: the update was decrypted in a term that has ended, or the round has already failed.
        """
        strategy = self._strategy
        self._strategy = None  # it is put back only once the update has been added
        decrypted = self._decrypted.get(handle)
        if decrypted is None or decrypted.stored is None:
            raise ApplianceError("an accepted update is no longer available")
        if strategy is None:
            raise ApplianceError("the round could not start, or an earlier update could not be added")

        sealed, weights = decrypted.stored
        self._decrypted[handle] = replace(decrypted, stored=None)
        self._added_updates.append(sealed)
        strategy.add(weights, decrypted.samples)
        self._site_statistics.append(decrypted.statistics)
        self._strategy = strategy

    def seal_receipt(self, handle: int, *, accepted: bool, reason: str) -> EnvelopeMessage | None:
        """Return the encrypted receipt for an update, and release its handle. Return None for an unknown handle."""
        decrypted = self._decrypted.pop(handle, None)
        if decrypted is None:
            return None

        _close_update(decrypted)
        receipt = Receipt(update_id=decrypted.update_id, accepted=accepted, reason=reason, round_key=self._round_key)
        return seal_reply(receipt, decrypted.reply_to, self.term, self.round)

    def aggregate(self) -> AggregationResult:
        """Aggregate the round's updates, store the result, and compute the base model's metrics. Call once per round.

        Raises:
            ApplianceError: the round could not start, or an accepted update could not be added.
            StateError: a disk error.
        """
        strategy = self._strategy
        self._strategy = None
        if strategy is None or self._aggregation is None:
            raise ApplianceError("the round could not start, or an accepted update could not be added")

        try:
            read_base = functools.partial(self._read_model, self._base)
            model, metrics = self._aggregation.finish(strategy, self._site_statistics, read_base)
            if model is None:
                return AggregationResult(digest=self._base, metrics=metrics)
            digest = self._models.put(model)
            column_totals = self._aggregation.column_totals(self._site_statistics)
            return AggregationResult(digest=digest, metrics=metrics, column_totals=column_totals)
        finally:
            self._drop_updates()

    def seal_proposed(self, digest: Digest) -> bytes:
        """Encrypt a proposed model under the round key, which participants get with their receipts."""
        return seal_under_key(self._read_model(digest), self._round_key, term=self.term, round=self.round)

    def _read_model(self, digest: Digest) -> bytes:
        return self._models.require(digest, "a model of this round")


def _close_update(decrypted: _DecryptedUpdate) -> None:
    if decrypted.stored is not None:
        sealed, _ = decrypted.stored
        sealed.close()


def seal_reply(message: ToParticipant, recipient: RecipientKey, term: Term, round_: Round) -> EnvelopeMessage:
    """Seal a message to a participant's reply key."""
    envelope = seal_parts(encode_parts(message), recipient, kind=EnvelopeKind.TO_PARTICIPANT, term=term, round=round_)
    return EnvelopeMessage(memoryview(envelope))
