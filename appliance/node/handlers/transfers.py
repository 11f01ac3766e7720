"""Groups the handlers of model-sized transfers: shards, model downloads and progress reports."""

from collections.abc import Callable

from appliance.cluster.mesh.blobs import OUTAGE_DETECTION_S
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest, NodeName
from appliance.common.sizes import DEFAULT_MESSAGE_BYTES, MAX_MODEL_GROWTH
from appliance.common.zero_copy import Buffer
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.secagg.shard_handler import ShardHandler
from appliance.node.handlers.model_downloader import ModelDownloader
from appliance.node.status.transfer_reports import TransferReporter
from appliance.protocol.transfer_messages import BlobRequest, Offer, OfferStatus, TransferReport


class TransferHandlers(Handler):
    """Routes blob requests, and runs the periodic work of the three handlers. Runs on the event loop.

    Args:
        is_expected: see ``ModelDownloader``.
        max_model_bytes: the operator's size limit, if any.
    """

    def __init__(
        self,
        context: Context,
        shards: ShardHandler,
        *,
        is_expected: Callable[[Digest], bool],
        max_model_bytes: int | None,
    ) -> None:
        super().__init__(context)
        self.shards = shards
        self.downloader = ModelDownloader(context, is_expected=is_expected, max_model_bytes=max_model_bytes)
        self.reporter = TransferReporter(context)
        self._max_model_bytes = max_model_bytes
        self._round_grace_period_s = 0.0

    async def open_blob(self, peer: NodeName, request: BlobRequest) -> Buffer | None:
        """Return the model or shard that a peer requests."""
        if request.kind == "model":
            return await self.downloader.open_model(f"sha256:{request.id.hex()}")
        return await self.shards.open_blob(peer, request)

    def on_message(self, peer: NodeName, message: TransferReport | Offer | OfferStatus) -> None:
        """Record a peer's report. Raises RemoteError for an offer or its status: the mesh handles genuine offers."""
        if not isinstance(message, TransferReport):
            raise RemoteError("sent an offer inside a large message")
        self.reporter.on_report(peer, message)

    def on_studies_changed(self) -> None:
        """Adapt the size limit for messages and downloads to the studies' models, and copy new initial models."""
        self.downloader.on_studies_changed()
        needed = DEFAULT_MESSAGE_BYTES + MAX_MODEL_GROWTH * self._core.largest_model_bytes
        self._mesh.transfers.puller.max_bytes = self._max_model_bytes or needed

    def tick(self) -> None:
        self._core.on_routes_changed(self._mesh.streams.outbound_only, self._mesh.streams.uncertified)

        announcement = self._core.participant.round_announcement
        if announcement is not None:
            state = self._core.studies.by_name.get(announcement.study)
            if state is not None:
                # Store the value, because a node that is cut off from the leader forgets the announcement.
                self._round_grace_period_s = state.study.rounds.grace_period_s
        self._mesh.transfers.blobs.keeps_waiting_for = self._awaits_message
        self._mesh.transfers.offered.keep_alive()

        self.reporter.tick()
        congestion_s = self.reporter.congestion.seconds(self._clock())
        self._mesh.transfers.meter.grace_s = congestion_s
        self._mesh.streams.set_grace(congestion_s)
        self._consensus.set_grace(congestion_s)

        self.downloader.advance()

    def _awaits_message(self, peer: NodeName, silent_s: float) -> bool:
        """Return whether a transfer keeps waiting for a silent peer: in the grace period, if it may be cut off."""
        if silent_s >= self._round_grace_period_s:
            return False
        is_too_early_to_tell = silent_s < OUTAGE_DETECTION_S
        return is_too_early_to_tell or peer not in self._consensus.live_peers()
