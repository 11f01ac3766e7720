"""Model transfers in protocol 1: a node asks one peer, which sends the whole model in an envelope.

The reply is opened like a receipt of the sealed exchange (``SealedParticipantJobs.open_reply``).
"""

import functools
import logging
from collections.abc import Callable

from appliance.cluster.crypto.envelope.keys import RecipientKey, Suite, load_recipient
from appliance.cluster.crypto.envelope.padding import pad, padded_length
from appliance.cluster.mesh.limits import KeyedRateLimiter
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest, NodeName, Round, Term, short_digest
from appliance.common.random import RandomBytes
from appliance.federation.runtime.envelopes import seal_to_leader
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.sealed.aggregator_jobs import SealedAggregatorJobs, seal_reply
from appliance.federation.sealed.envelope_sender import EnvelopeSender
from appliance.federation.sealed.participant_jobs import SealedParticipantJobs
from appliance.federation.storage.models import ModelStore
from appliance.protocol.messages import (
    DirectModelRequest,
    EnvelopeMessage,
    LeaderKeyAnnouncement,
    ModelReply,
    ModelRequest,
    encode,
)
from appliance.protocol.versioning import PULL_VERSION
from appliance.system.checksummed import Absent

MODEL_BURST = 4.0
MODELS_PER_S = 0.1
"""Rate limit on models served to a member, reset each round. An honest member needs one or two, and backs off."""

log = logging.getLogger(__name__)


def seal_model_request(
    jobs: SealedParticipantJobs, digest: Digest, announcement: LeaderKeyAnnouncement
) -> EnvelopeMessage:
    """Seal a model request to the leader."""
    reply_key = jobs.keys.acquire_reply_key()
    reply_to = jobs.reply_keys.add(reply_key, announcement.key_id)

    request = ModelRequest(digest=digest, reply_key=reply_to.encoding, reply_secret=reply_to.secret)
    content = pad(padded_length(weights_bytes=0), encode(request))
    return seal_to_leader(content, announcement, round_=0, suite=jobs.suite)


def check_model_request(request: ModelRequest, length: int, suite: Suite) -> None:
    """Raise RemoteError if a decrypted request has the wrong padded length or an invalid reply key."""
    if length != padded_length(weights_bytes=0):
        raise RemoteError("the model request has the wrong length")  # relays tell it from an update by its length
    load_recipient(request.reply_key, suite, request.reply_secret)


def seal_model(
    models: ModelStore, digest: Digest, recipient: RecipientKey, term: Term, round_: Round
) -> EnvelopeMessage | None:
    """Encrypt a model to a requester's key. Return None if the model is not stored here."""
    content = models.get(digest)
    if isinstance(content, Absent):
        return None

    reply = ModelReply(digest=digest, weights=memoryview(content))
    return seal_reply(reply, recipient, term, round_)


class ModelRequester(Handler):
    """Sends one request for each ``FetchModel``. The core retries. Runs on the event loop.

    Args:
        download: fetches a model in later protocols.
    """

    def __init__(
        self,
        context: Context,
        sender: EnvelopeSender,
        download: Callable[[Digest], None],
        *,
        jobs: SealedParticipantJobs,
        random: RandomBytes,
    ) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._random = random
        self._sender = sender
        self._download = download

    def request(self, digest: Digest, peer: NodeName | None = None) -> None:
        """Request a model from ``peer``, or from the leader, encrypted to its key. Without that key, ask any peer."""
        announcement = self._core.participant.key_announcement
        if self._core.studies.protocol >= PULL_VERSION:
            self._download(digest)
        elif peer is not None:
            log.debug("asking %s for the committed model %s", peer, short_digest(digest), extra={"peer": peer})
            self._send_direct_request(digest, peer)
        elif announcement is not None:
            log.debug("requesting model %s from the leader", short_digest(digest))
            request = functools.partial(seal_model_request, self._jobs, digest, announcement)
            self._executor.run_in_pool(request, self._on_request_sealed, self._on_seal_failed)
        else:
            # The leader has committed nothing yet, and may be unable to until this node has the model and signs.
            # Any node, even the leader, may lack the model, so each attempt goes to a random peer.
            self._ask_random_peer(digest)

    def _ask_random_peer(self, digest: Digest) -> None:
        live_peers = sorted(self._consensus.live_peers() & frozenset(self._mesh.peers))
        if not live_peers:
            return

        random_byte = self._random(1)[0]
        peer = live_peers[random_byte % len(live_peers)]
        self._send_direct_request(digest, peer)

    def _send_direct_request(self, digest: Digest, peer: NodeName) -> None:
        """Send an unencrypted request.

        An ordinary reply key is short, and is strengthened by a secret sent inside the encrypted request. This request
        cannot carry a secret, so it uses a full-size key.
        """

        def build() -> DirectModelRequest:
            reply_key = self._jobs.keys.acquire_long_key()
            reply_to = self._jobs.reply_keys.add(reply_key, leader_key_id=b"")
            return DirectModelRequest(digest=digest, public_key=reply_to.encoding)

        self._executor.run_in_pool(build, functools.partial(self._mesh.send, peer))

    def _on_request_sealed(self, sealed: EnvelopeMessage) -> None:
        self._executor.clear_fault("envelopes")
        self._sender.send_request(sealed)

    def _on_seal_failed(self, error: Exception) -> None:
        """Report a fault: the leader may use a key type that this node does not allow."""
        self._executor.report_fault("envelopes", error)


class ModelServer(Handler):
    """Answers model requests. Runs on the event loop."""

    def __init__(self, context: Context, sender: EnvelopeSender, *, jobs: SealedAggregatorJobs, suite: Suite) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._sender = sender
        self._suite = suite
        self._limiter_round: Round = 0
        self._limiter = KeyedRateLimiter(MODELS_PER_S, MODEL_BURST)

    def on_request(self, peer: NodeName, request: ModelRequest) -> None:
        """On the leader: serve a decrypted request, within the peer's rate limit."""
        if self._limiter_round != self._core.studies.next_round:
            self._limiter_round = self._core.studies.next_round
            self._limiter = KeyedRateLimiter(MODELS_PER_S, MODEL_BURST)
        if not self._limiter.allow(peer, self._clock()):
            self._executor.log_rejection(f"a model request from {peer}", "too many requests in this round")
            return

        def seal() -> EnvelopeMessage | None:
            reply_to = load_recipient(request.reply_key, self._suite, request.reply_secret)
            return seal_model(self._models, request.digest, reply_to, term=self._jobs.term, round_=self._jobs.round)

        self._executor.run_on_aggregator(seal, functools.partial(self._sender.send_reply, peer))

    def on_direct_request(self, peer: NodeName, request: DirectModelRequest) -> None:
        """Serve an unencrypted request if it is from the leader, or from any peer while no leader key exists."""
        may_request = peer == self._core.leader or self._core.participant.key_announcement is None
        if not may_request or request.digest not in self._core.stored:
            return
        term = self._core.term

        def seal() -> EnvelopeMessage | None:
            reply_to = load_recipient(request.public_key, self._suite)
            return seal_model(self._models, request.digest, reply_to, term=term, round_=0)

        send_reply = functools.partial(self._sender.send_reply, peer)
        on_error = functools.partial(self._executor.on_envelope_error, peer)
        self._executor.run_in_pool(seal, send_reply, on_error)
