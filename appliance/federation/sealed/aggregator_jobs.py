"""The aggregator's blocking work in the sealed exchange: validating and aggregating updates, and encrypting replies.

It runs on the aggregator's worker thread, so it needs no locks. A round's keys and updates exist only here.
"""

import functools
import itertools
from dataclasses import dataclass, replace
from pathlib import Path

from appliance.aggregation.column_statistics import ColumnSums, with_statistics
from appliance.aggregation.counts import Counts
from appliance.aggregation.lazy_arrays import Weights, flatten_arrays
from appliance.aggregation.serialization import (
    Metadata,
    parse_model,
    read_metadata,
    serialize_arrays,
    with_metadata,
)
from appliance.aggregation.strategies.factory import create_study_strategy, update_layout
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.strategies.strategy import Strategy
from appliance.aggregation.update_validation import check_samples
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
from appliance.federation.sealed.compression import parse_encoded
from appliance.federation.sealed.received_update_file import SealedUpdate
from appliance.federation.storage.models import ModelStore
from appliance.protocol.messages import (
    EnvelopeMessage,
    Receipt,
    TokenReply,
    ToParticipant,
    Update,
)
from appliance.protocol.model_metadata import MAX_SAMPLES, Encoding, ModelLayout, RoundKind
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.versioning import EXACT_ROUNDS_VERSION, PROTOCOL_VERSION
from appliance.system.files import prepare_directory

_NO_STATISTICS_METADATA = {"column_statistics": "none"}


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
    statistics: Counts | ColumnSums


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
        self._max_samples = MAX_SAMPLES
        self._directory = directory
        prepare_directory(directory)
        self._suite = suite
        self._handles = itertools.count(1)
        self.term: Term = 0
        self.round: Round = 0
        self._round_key = random(ROUND_KEY_BYTES)
        self._token_issuer: TokenIssuer | None = None
        self._strategy: Strategy | None = None
        self._encoding: Encoding = "float32"
        self._base_weights: Weights = {}
        self._decrypted: dict[int, _DecryptedUpdate] = {}
        self._added_updates: list[SealedUpdate] = []
        self._layout: ModelLayout = ()
        self._kind: RoundKind = "train"
        self._protocol = PROTOCOL_VERSION
        self._base: Digest = ""
        self._base_metadata: Metadata = {}
        self._empty_statistics: Counts | ColumnSums = Counts.none(0)
        self._site_statistics: list[Counts | ColumnSums] = []

    def end_term(self) -> None:
        """Discard the round's keys and updates."""
        for decrypted in self._decrypted.values():
            _close_update(decrypted)
        self._decrypted.clear()
        self._drop_updates()
        self.round = 0
        self._token_issuer = None
        self._base_weights = {}
        self._round_key = self._random(ROUND_KEY_BYTES)

    def start_round(
        self,
        round_: Round,
        base: Digest,
        study: Study,
        initial_model: InitialModel,
        *,
        kind: RoundKind = "train",
        protocol: int = PROTOCOL_VERSION,
    ) -> bytes:
        """Start a round with fresh keys, and return the public token key.

        The token key signs the members' blind tokens. The symmetric round key encrypts the proposed model.

        Updates must be trained from ``base``, and report the statistics that ``initial_model`` specifies. In evaluation
        and statistics rounds, updates carry no weights, only evaluation statistics or column sums.

        Raises:
            ApplianceError: the base model is missing or corrupt. The round then cannot be aggregated.
        """
        self.round, self._protocol = round_, protocol
        self._round_key = self._random(ROUND_KEY_BYTES)
        self._drop_updates()
        counts = Counts.empty_for(initial_model)
        self._empty_statistics = ColumnSums.zeros(initial_model.columns) if kind == "describe" else counts
        self._max_samples = study.aggregation.most_samples
        self._kind, self._base, is_training = kind, base, kind == "train"
        layout = self._layout = self._read_layout(study, base) if is_training else ()
        keeps_metadata = is_training and protocol >= EXACT_ROUNDS_VERSION
        self._base_metadata = read_metadata(self._models.open_unverified(base)) if keeps_metadata else {}
        encoding = self._encoding = study.delivery.compression if is_training else "float32"
        read_base = functools.cache(lambda: self._read_model(base))
        self._base_weights = {} if encoding == "float32" else flatten_arrays(parse_model(read_base(), layout))
        self._strategy = create_study_strategy(study, layout, read_base) if is_training else FedAvg(layout)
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
        return TokenReply(self.term, self.round, self._token_issuer.sign(member, blinded))

    def receive_update(
        self, update: Update, payload: bytes, envelope: BytesLike, content_key: bytes
    ) -> UpdateDecrypted:
        """Validate an update that was decrypted to ``payload``, and store its envelope until the round closes.

        Raises:
            RemoteError: its reply key is invalid.
            StateError: it cannot be stored.
        """
        reply_to = load_recipient(update.reply_key, self._suite, update.reply_secret)
        handle = next(self._handles)
        stored, statistics, rejection, token = None, self._empty_statistics, "", b""
        try:
            token = self._verify_token(update)
            statistics = self._empty_statistics.parsed(update.counts)
            check_samples(update.samples, self._max_samples)
            if update.encoding != self._encoding:
                raise RemoteError(f"it is encoded as {update.encoding}, but this round uses {self._encoding}")
            encoded = parse_encoded(update.weights, self._layout, self._encoding)
            sealed = SealedUpdate(self._directory, envelope, content_key, parse_header(envelope))
            stored = sealed, sealed.weights(encoded, payload, self._base_weights)
        except RemoteError as error:
            rejection = error.reason
        self._decrypted[handle] = _DecryptedUpdate(update.update_id, update.samples, reply_to, stored, statistics)
        return UpdateDecrypted(handle, update.update_id, token, update.round, update.base, update.samples, rejection)

    def _drop_updates(self) -> None:
        self._strategy = None
        self._site_statistics.clear()
        for sealed in self._added_updates:
            sealed.close()
        self._added_updates.clear()

    def _verify_token(self, update: Update) -> bytes:
        if self._token_issuer is None:
            raise RemoteError("token: no round is open")
        return self._token_issuer.verify(Token(update.nonce, update.token))

    def add_update(self, handle: int) -> None:
        """Add a decrypted update to the round. After a failure here, the round can no longer be aggregated.

        Raises:
            ApplianceError: the update was decrypted in a term that has ended, or the round has already failed.
        """
        strategy, self._strategy = self._strategy, None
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
        """Return the encrypted receipt for a decrypted update, and release its handle."""
        decrypted = self._decrypted.pop(handle, None)
        if decrypted is None:
            return None
        _close_update(decrypted)
        receipt = Receipt(decrypted.update_id, accepted, reason, self._round_key)
        return seal_reply(receipt, decrypted.reply_to, self.term, self.round)

    def aggregate(self) -> AggregationResult:
        """Aggregate the round's updates, store the result, and compute the base model's metrics. Call once per round.

        Raises:
            ApplianceError: the round could not start, or an accepted update could not be added.
            StateError: a disk error.
        """
        strategy, self._strategy = self._strategy, None
        if strategy is None:
            raise ApplianceError("the round could not start, or an accepted update could not be added")
        try:
            if isinstance(self._empty_statistics, ColumnSums):
                sums = sum(
                    (statistics for statistics in self._site_statistics if isinstance(statistics, ColumnSums)),
                    start=self._empty_statistics,
                )
                return AggregationResult(self._models.put(self._with_column_sums(sums)))
            metrics = sum(
                (statistics for statistics in self._site_statistics if isinstance(statistics, Counts)),
                start=self._empty_statistics,
            ).metrics(by_class=self._protocol >= EXACT_ROUNDS_VERSION)
            if self._kind == "judge":
                return AggregationResult(self._base, metrics)
            model = serialize_arrays(strategy.result(), self._base_metadata)
            return AggregationResult(self._models.put(model), metrics)
        finally:
            self._drop_updates()

    def _with_column_sums(self, sums: ColumnSums) -> bytes:
        """Return the model that results from a statistics round."""
        base = self._read_model(self._base)
        model = with_statistics(base, sums.pooled_statistics())
        if self._protocol >= EXACT_ROUNDS_VERSION:
            return b"".join(with_metadata(model, read_metadata(base)))
        # Protocol 1 repeats the round until its result differs from the initial model, which too few rows prevent.
        return b"".join(with_metadata(model, _NO_STATISTICS_METADATA)) if model == base else model

    def seal_proposed(self, digest: Digest) -> bytes:
        """Encrypt a proposed model under the round key, which participants get with their receipts."""
        return seal_under_key(self._read_model(digest), self._round_key, term=self.term, round=self.round)

    def _read_layout(self, study: Study, base: Digest) -> ModelLayout:
        try:
            return update_layout(study, self._models.open_unverified(base), self._protocol)
        except ApplianceError:
            self._read_model(base)  # raises if the model is missing or corrupt, and deletes a corrupt one
            raise

    def _read_model(self, digest: Digest) -> bytes:
        return self._models.require(digest, "a model of this round")


def _close_update(decrypted: _DecryptedUpdate) -> None:
    if decrypted.stored is not None:
        decrypted.stored[0].close()


def seal_reply(message: ToParticipant, recipient: RecipientKey, term: Term, round_: Round) -> EnvelopeMessage:
    """Seal a message to a participant's reply key."""
    envelope = seal_parts(encode_parts(message), recipient, kind=EnvelopeKind.TO_PARTICIPANT, term=term, round=round_)
    return EnvelopeMessage(memoryview(envelope))
