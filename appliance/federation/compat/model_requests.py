"""Requests for models that this node lacks.

From protocol 2, they go to the ``ModelDownloader``. Before, a peer pushes the whole model in an envelope, which arrives
at ``ParticipantHandler.on_reply``.
"""

import functools
import logging

from appliance.common.ids import Digest, NodeName, short_digest
from appliance.common.random import RandomBytes
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.sealed.handlers import EnvelopeSender
from appliance.federation.sealed.participant_jobs import ParticipantJobs
from appliance.node.handlers.model_downloader import ModelDownloader
from appliance.protocol.messages import EnvelopeMessage
from appliance.protocol.versioning import PULL_VERSION

log = logging.getLogger(__name__)


class ModelRequester(Handler):
    """Sends model requests for the participant and the aggregator. The core retries. Runs on the event loop."""

    def __init__(
        self,
        context: Context,
        sender: EnvelopeSender,
        downloader: ModelDownloader,
        *,
        jobs: ParticipantJobs,
        random: RandomBytes,
    ) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._random = random
        self._sender = sender
        self._downloader = downloader

    def request(self, digest: Digest) -> None:
        """Request a model from the leader, encrypted to its key. If it has announced no key yet, ask a live peer."""
        announcement = self._core.participant.key_announcement
        if self._core.studies.protocol >= PULL_VERSION:
            self._downloader.request(digest)
        elif announcement is not None:
            log.debug("requesting model %s from the leader", short_digest(digest))
            request = functools.partial(self._jobs.seal_model_request, digest, announcement)
            self._executor.run_in_pool(request, self._on_request_sealed, self._on_seal_failed)
        elif live := sorted(self._consensus.live_peers() & frozenset(self._mesh.peers)):
            # The leader has committed nothing yet, and may be unable to until this node has the model and signs.
            # Any node, even the leader, may lack the model, so each attempt goes to a random peer.
            self._send_direct_request(digest, live[self._random(1)[0] % len(live)])

    def request_from_peer(self, digest: Digest, peer: NodeName) -> None:
        """On the leader: request a committed model from a member."""
        if self._core.studies.protocol >= PULL_VERSION:
            self._downloader.request(digest)
            return
        log.debug("asking %s for the committed model %s", peer, short_digest(digest), extra={"peer": peer})
        self._send_direct_request(digest, peer)

    def _send_direct_request(self, digest: Digest, peer: NodeName) -> None:
        request = functools.partial(self._jobs.build_direct_model_request, digest)
        self._executor.run_in_pool(request, functools.partial(self._mesh.send, peer))

    def _on_request_sealed(self, sealed: EnvelopeMessage) -> None:
        self._executor.clear_fault("envelopes")
        self._sender.send_request(sealed)

    def _on_seal_failed(self, error: Exception) -> None:
        """Report a fault: the leader may use a key type that this node does not allow."""
        self._executor.report_fault("envelopes", error)
