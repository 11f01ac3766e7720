"""A node's model-sized transfers, independent of the transport that carries their requests."""

from appliance.cluster.mesh.blobs import Blobs, Connect, OpenBlob
from appliance.cluster.mesh.large_messages import MessagePuller, OfferedMessages, Send
from appliance.cluster.mesh.message_body import MessageFilter, OnMessage, Spool
from appliance.cluster.mesh.meter import TransferMeter
from appliance.cluster.mesh.misbehaviour_log import PeerFaultLog
from appliance.common.clock import Clock
from appliance.common.ids import NodeName
from appliance.common.zero_copy import Buffer
from appliance.protocol.messages import MeshMessage
from appliance.protocol.transfer_messages import BlobRequest, Offer, OfferStatus


class Transfers:
    """Combines ``blobs``, ``large_messages`` and ``meter``. Runs on the event loop.

    Args:
        on_message: receives all messages except offers and their replies, small or large.
        open_blob: opens the blobs that are not messages.
    """

    def __init__(
        self,
        connect: Connect,
        send: Send,
        fault_log: PeerFaultLog,
        *,
        on_message: OnMessage,
        open_blob: OpenBlob | None,
        message_filter: MessageFilter | None,
        spool: Spool | None,
        clock: Clock,
        max_bytes: int,
        post_quantum: bool,
    ) -> None:
        self._on_message = on_message
        self._open_blob = open_blob
        self.meter = TransferMeter(clock)
        self.blobs = Blobs(connect, self._open, self.meter, post_quantum=post_quantum)
        self.offered = OfferedMessages(send, self.blobs)
        self.puller = MessagePuller(
            send,
            self.blobs,
            fault_log,
            on_message=on_message,
            message_filter=message_filter,
            spool=spool,
            max_bytes=max_bytes,
        )

    def on_message(self, peer: NodeName, message: MeshMessage) -> None:
        """Handle a message that a peer has pushed. Raises RemoteError."""
        if isinstance(message, Offer):
            self.puller.on_offer(peer, message)
        elif isinstance(message, OfferStatus):
            self.offered.on_status(peer, message)
        else:
            self._on_message(peer, message)

    async def close(self) -> None:
        self.offered.close()
        await self.puller.close()

    async def _open(self, peer: NodeName, request: BlobRequest) -> Buffer | None:
        if request.kind == "message":
            return self.offered.open(peer, request.id)
        if self._open_blob is None:
            return None
        return await self._open_blob(peer, request)
