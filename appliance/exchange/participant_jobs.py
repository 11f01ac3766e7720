"""What the participant's thread does: has the trainer train, keeps the finished update, seals and opens messages."""

import contextlib
import logging
import threading
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from appliance.aggregation.column_statistics import columns_to_tell
from appliance.aggregation.counts import Counts
from appliance.common.buffers import Content, encode_parts
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Digest, Round, Term, digest_of
from appliance.common.model_metadata import Encoding
from appliance.common.random import RandomBytes
from appliance.common.study import FirstModel
from appliance.crypto.envelope.header import EnvelopeKind
from appliance.crypto.envelope.keys import PrivateKey, RecipientKey, Suite, key_id_of, load_public, load_recipient
from appliance.crypto.envelope.padding import pad, padded_length
from appliance.crypto.envelope.seal import open_envelope, open_under_key, seal_parts
from appliance.exchange.interfaces import KeyPool, SiteTrainer
from appliance.exchange.sealed.actions import ReceiptReceived
from appliance.exchange.sealed.blind_tokens import Token, Wallet
from appliance.exchange.sealed.update_encoder import UpdateEncoder
from appliance.protocol.messages import (
    DirectModelRequest,
    EnvelopeMessage,
    LeaderKeyAnnouncement,
    ModelReply,
    ModelRequest,
    Receipt,
    TokenRequest,
    Update,
    decode_to_participant,
    encode,
)
from appliance.rounds.exchange import FinishedUpdate, SubmitterEvent
from appliance.site.work import Assignment, WorkOrder
from appliance.storage.checksummed import Absent
from appliance.storage.evaluations import EvaluationStore
from appliance.storage.models import ModelStore, PendingUpdate, UpdateStore

REPLY_KEYS_HELD = 32

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ReplyKey:
    """The private half of a reply key, and the leader key that its message was sealed to (empty if to none)."""

    private_key: PrivateKey
    leader_key_id: bytes


@dataclass(frozen=True, slots=True)
class OpenedReceipt:
    """A receipt, and the leader key that its update was sealed to."""

    receipt: Receipt
    leader_key_id: bytes

    @property
    def event(self) -> SubmitterEvent:
        """The receipt as an event."""
        return ReceiptReceived(self.receipt.update_id, self.leader_key_id, self.receipt.accepted, self.receipt.reason)


class ReplyKeys:
    """The reply keys whose answers are still awaited, each good for one answer. Safe to use from several threads."""

    def __init__(self) -> None:
        self._keys: OrderedDict[bytes, ReplyKey] = OrderedDict()
        self._lock = threading.Lock()

    def __contains__(self, key_id: object) -> bool:
        return key_id in self._keys

    def hold(self, private_key: PrivateKey, leader_key_id: bytes) -> RecipientKey:
        """Hold a fresh key until its answer comes; return its public half. The oldest of too many is dropped."""
        with self._lock:
            self._keys[private_key.recipient.id] = ReplyKey(private_key, leader_key_id)
            if len(self._keys) > REPLY_KEYS_HELD:
                self._keys.popitem(last=False)
        return private_key.recipient

    def use(self, key_id: bytes) -> ReplyKey | None:
        """Take a key out: its one answer is here."""
        with self._lock:
            return self._keys.pop(key_id, None)


class ParticipantJobs:
    """Has the trainer train, and seals. ``train`` runs for long; ``stop`` and ``pause`` end it early.

    Attributes:
        judgements: how good the studies' models are here.
        assignment: the training that the trainer was last asked for.
        latest: the newest finished training of this process, and its samples; once ``show`` was called.
    """

    def __init__(
        self,
        trainer: SiteTrainer,
        models: ModelStore,
        updates: UpdateStore,
        keys: KeyPool,
        random: RandomBytes,
        *,
        judgements: EvaluationStore,
        encoder: UpdateEncoder,
        wallet: Wallet,
        suite: Suite = "rsa",
    ) -> None:
        self._trainer = trainer
        self._models = models
        self._updates = updates
        self.judgements = judgements
        self._encoder = encoder
        self._keys = keys
        self._random = random
        self._wallet = wallet
        self._suite = suite
        self._token: tuple[bytes, Token] | None = None
        self._keeping = threading.Lock()
        self.reply_keys = ReplyKeys()
        self.assignment: Assignment | None = None
        self._assigned: list[Assignment] = []
        self._finished: tuple[Assignment, int] | None = None
        self.latest: tuple[Assignment, int] | None = None

    # --- on the event loop -------------------------------------------------------------------------------------------

    def assign(self, order: WorkOrder) -> Assignment:
        """Return what the trainer is to do next. Making a first model is not a training, and can't be paused."""
        assignment = Assignment(order)
        self._assigned = [*(each for each in self._assigned if not each.is_over), assignment]
        if order.kind != "first":
            self.assignment = assignment
        return assignment

    def stop(self) -> None:
        """End the training under way: its round is over."""
        if self.assignment is not None:
            self.assignment.end("stop")

    def pause(self) -> None:
        """End the training under way after a checkpoint, from which it can go on."""
        if self.assignment is not None:
            self.assignment.end("pause")

    def give_up(self) -> None:
        """End all that the trainer was asked for: nobody can do it now. A training can go on later."""
        for assignment in self._assigned:
            assignment.end("pause")

    @property
    def progress(self) -> float:
        """Share of the training under way that is done, 0 to 1."""
        return 0.0 if self.assignment is None else self.assignment.share

    def show(self) -> None:
        """Let ``latest`` name the finished update. Sooner, ``status`` would show its training as still under way."""
        self.latest = self._finished

    # --- on the participant's thread ---------------------------------------------------------------------------------

    def train(self, assignment: Assignment) -> FinishedUpdate | None:
        """Have the trainer train, and make the update durable; None if it was stopped or paused.

        Raises:
            ApplianceError: training failed, or the update can't be kept.
        """
        order = assignment.order
        assert order.base is not None  # noqa: S101 - a round has a base
        try:
            done = self._trainer.do(assignment)
        except OperatorError:
            self._models.get(order.base)  # the trainer may have found it damaged: it is removed, and fetched again
            raise
        if done is None:
            return None
        what = order.study.name, order.round, order.base, done.samples, done.counts, done.epsilon
        update = PendingUpdate(self._random(16), *what)
        with self._keeping:
            self._updates.keep(update, done.digest)
        self._note_quality(order, *filter(None, (done.counts, done.kept)))
        if order.kind == "train":
            self._finished = assignment, done.samples
        return finished(update)

    def _note_quality(self, order: WorkOrder, *counts: bytes) -> None:
        if order.base is None or order.kind == "describe":
            return
        none = Counts.none(order.classes, order.metrics)
        metrics = sum(map(none.parsed, counts), start=none).metrics()
        if metrics is not None:
            self.judgements.add(order.study.name, order.base, metrics)
        if order.kind == "judge":
            with contextlib.suppress(StateError):  # no reason to judge again; what must be kept reports it
                self.judgements.keep()

    def make_first_model(self, assignment: Assignment) -> FirstModel:
        """Have the trainer make a study's first model, and make it durable here.

        Raises:
            ApplianceError: it can't be made here now.
        """
        done = self._trainer.do(assignment)
        if done is None:
            raise OperatorError("this site's trainer does not run; start it, and try again")
        weights = self._updates.weights
        content = weights.need(done.digest, "the first model")
        digest = self._models.put(content)
        weights.doom({digest})
        weights.sweep()
        return FirstModel(digest, done.task, done.classes, columns_to_tell(content), len(content), done.metrics)

    def forget(self, update_id: bytes, key_id: bytes) -> None:
        """Remove the kept update if it still has this id: the next one may have been finished meanwhile.

        Its round is committed, with the updates under the leader's key ``key_id``. The residual is settled first: while
        the update is there, all of this is done again after a crash.
        """
        self._encoder.settle(update_id, key_id)
        with self._keeping:
            record = self._updates.get()
            if not isinstance(record, Absent) and record.update_id == update_id:
                self._updates.drop()

    def ask_token(self, term: Term, round_: Round, token_key: bytes) -> TokenRequest:
        """Return the request for this node's token of a round. Raises RemoteError if the token key is not valid."""
        return TokenRequest(term, round_, self._wallet.ask(load_public(token_key), key_id_of(token_key)))

    def take_token(self, token_key: bytes, signature: bytes) -> None:
        """Keep the token that the leader signed. Raises RemoteError if it is not valid."""
        self._token = token_key, self._wallet.take(load_public(token_key), key_id_of(token_key), signature)

    def seal_update(
        self, update_id: bytes, announcement: LeaderKeyAnnouncement, token_key: bytes, encoding: Encoding
    ) -> EnvelopeMessage | Absent | None:
        """Seal the kept update to the leader, encoded as the round takes it, with the round's token and a fresh reply
        key in it. None if another update is kept by now, or the token is of another round; ``Absent`` if none is kept.

        Raises:
            ApplianceError: the encoding needs the base model, and it is not here.
        """
        record, token = self._updates.get(), self._token
        if isinstance(record, Absent):
            return record
        if record.update_id != update_id or token is None or token[0] != token_key:
            return None
        weights = self._encoder.encode(record, encoding, announcement)
        reply_to = self.reply_keys.hold(self._keys.take_reply_key(), announcement.key_id)
        update = Update(
            update_id=record.update_id,
            nonce=token[1].nonce,
            token=token[1].signature,
            round=record.round,
            base=record.base,
            samples=record.samples,
            counts=record.counts,
            reply_key=reply_to.encoding,
            reply_secret=reply_to.secret,
            encoding=encoding,
            weights=weights,
        )
        content = pad(padded_length(len(weights) + len(record.counts)), *encode_parts(update))
        return self._seal(content, announcement, record.round)

    def seal_request(self, digest: Digest, announcement: LeaderKeyAnnouncement) -> EnvelopeMessage:
        """Seal a request for a model's bytes to the leader."""
        reply_to = self.reply_keys.hold(self._keys.take_reply_key(), announcement.key_id)
        request = ModelRequest(digest, reply_to.encoding, reply_to.secret)
        return self._seal(pad(padded_length(0), encode(request)), announcement, 0)

    def want_model(self, digest: Digest) -> DirectModelRequest:
        """Return an unsealed request for a model's bytes, for when there is no leader's key. They are to be sealed to a
        fresh key: a long one, as no secret can be sent with it.
        """
        return DirectModelRequest(digest, self.reply_keys.hold(self._keys.take(), b"").encoding)

    def _seal(self, content: Sequence[Content], announcement: LeaderKeyAnnouncement, round_: Round) -> EnvelopeMessage:
        recipient = load_recipient(announcement.public_key, self._suite)
        envelope = seal_parts(content, recipient, kind=EnvelopeKind.TO_LEADER, term=announcement.term, round=round_)
        return EnvelopeMessage(memoryview(envelope))

    def open_answer(self, envelope: Content, key_id: bytes) -> OpenedReceipt | Digest:
        """Open an answer; a model in it is made durable and named by its digest.

        Raises:
            RemoteError: it can't be opened, or the model is not the one that its digest names.
        """
        reply_key = self.reply_keys.use(key_id)
        if reply_key is None:
            raise RemoteError("it is sealed to a reply key that was used already")
        message = decode_to_participant(open_envelope(envelope, reply_key.private_key))
        if isinstance(message, ModelReply):
            return self._store(message.weights, message.digest)
        if message.accepted:
            self._encoder.accepted(message.update_id, reply_key.leader_key_id)
        return OpenedReceipt(message, reply_key.leader_key_id)

    def store_proposed(self, body: Content, round_key: bytes, digest: Digest) -> Digest:
        """Open a proposed model's bytes with the round key, if they are sealed, and make them durable.

        Raises:
            RemoteError: they can't be opened, or are not what the digest names.
        """
        return self._store(open_under_key(body, round_key) if round_key else memoryview(body), digest)

    def _store(self, content: bytes | memoryview, digest: Digest) -> Digest:
        if digest_of(content) != digest:
            raise RemoteError("the model's bytes are not what its digest names")
        return self._models.put(content)


def finished(update: PendingUpdate) -> FinishedUpdate:
    """Return what the participant's decisions need of a kept update."""
    return FinishedUpdate(update.update_id, update.study, update.round, update.base, update.epsilon)
