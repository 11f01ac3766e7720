"""Delivers large messages by reference: the sender queues a small ``Offer``, and the receiver pulls the message.

Envelopes and snapshots thus survive a cut connection, and never delay the small messages that are sent after them.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field

from appliance.cluster.mesh.blobs import SILENCE_TIMEOUT_S, Blobs, TransferError
from appliance.cluster.mesh.client import OutboundMessage
from appliance.cluster.mesh.headers import MessageHeaders, parse_headers
from appliance.cluster.mesh.message_body import BodyBuffer, MessageFilter, OnMessage, Spool, check_length
from appliance.cluster.mesh.misbehaviour_log import THIS_NODE, PeerFaultLog
from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import NodeName
from appliance.common.zero_copy import CHUNK_BYTES, Buffer, BufferChain
from appliance.protocol.base import wire_tag
from appliance.protocol.messages import MeshMessage, SignedStatement, SnapshotReply
from appliance.protocol.transfer_messages import BlobRequest, Offer, OfferStatus

MAX_OFFERS = 16
"""The limit on the outstanding offers between two nodes. A relay may hold the envelopes of several sites."""
STATUS_INTERVAL_S = 2.0
_OFFER_ID_BYTES = 16

Send = Callable[[NodeName, MeshMessage, Callable[[], None] | None], None]
"""Queues a small message, with a callback for a failed delivery."""


@dataclass(slots=True)
class _Outbox:
    """The outstanding offers to one peer.

    Attributes:
        messages: for each offer's ID, the message and the time at which it was offered. The oldest comes first.
        timer: fails all offers if the peer stays silent.
        heard_at: when the peer last pulled a message or reported its status; None if the peer has done neither.
    """

    messages: dict[bytes, tuple[OutboundMessage, float]] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None
    heard_at: float | None = None

    def find_ids(self, tag: str) -> list[bytes]:
        """Return the IDs of the offers whose messages have this wire tag."""
        offer_ids = []
        for offer_id, (message, _) in self.messages.items():
            if parse_headers(message.headers).type == tag:
                offer_ids.append(offer_id)
        return offer_ids


class OfferedMessages:
    """The sender's side: holds each message until the peer has pulled it. Runs on the event loop."""

    def __init__(self, send: Send, blobs: Blobs) -> None:
        self._send = send
        self._blobs = blobs
        self._meter = blobs.meter
        self._outboxes: dict[NodeName, _Outbox] = {}

    def offer(self, peer: NodeName, message: OutboundMessage) -> None:
        """Offer a message. ``message.on_failure`` is called if the peer does not get it."""
        outbox = self._outboxes.setdefault(peer, _Outbox())
        tag = parse_headers(message.headers).type
        ids_of_same_type = outbox.find_ids(tag)

        if tag == wire_tag(SnapshotReply) and ids_of_same_type:
            return  # the peer repeats its request while the snapshot is on its way
        if tag == wire_tag(SignedStatement):
            for earlier_id in ids_of_same_type:
                del outbox.messages[earlier_id]  # a proposal supersedes the previous proposal
        if len(outbox.messages) >= MAX_OFFERS:
            oldest_id = next(iter(outbox.messages))
            del outbox.messages[oldest_id]

        if not outbox.messages:
            outbox.heard_at = None
            self._restart_timer(peer, outbox)

        offer_id = secrets.token_bytes(_OFFER_ID_BYTES)
        offered_at = asyncio.get_running_loop().time()
        outbox.messages[offer_id] = (message, offered_at)
        offer = Offer(id=offer_id, size=message.size, headers=dict(message.headers))
        self._send(peer, offer, lambda: self._fail_offer(outbox, offer_id))

    def open(self, peer: NodeName, offer_id: bytes) -> Buffer | None:
        """Return the message that was offered to this peer with the ID ``offer_id``; None if it is not on offer."""
        outbox = self._outboxes.get(peer)
        if outbox is None or offer_id not in outbox.messages:
            return None

        self._on_heard(peer, outbox)
        message, _ = outbox.messages[offer_id]
        views = [memoryview(part) for part in message.parts]
        return BufferChain(*views)

    def on_status(self, peer: NodeName, status: OfferStatus) -> None:
        outbox = self._outboxes.get(peer)
        if outbox is None or status.id not in outbox.messages:
            return

        self._on_heard(peer, outbox)
        # Mark the transfer as active: on a slow link, socket buffers hide its progress from the sender.
        self._meter.on_sent(peer, count=0)

        if status.state == "failed":
            self._fail_offer(outbox, status.id)
        elif status.state == "received":
            now = asyncio.get_running_loop().time()
            _, offered_at = outbox.messages.pop(status.id)
            self._meter.last_message_duration_s = now - offered_at

    def close(self) -> None:
        """Drop all offers."""
        for outbox in self._outboxes.values():
            outbox.messages.clear()
            if outbox.timer is not None:
                outbox.timer.cancel()

    def keep_alive(self) -> None:
        """Keep the offers to a silent peer from expiring while ``Blobs.keeps_waiting_for`` says so. Call it often."""
        now = asyncio.get_running_loop().time()
        for peer, outbox in self._outboxes.items():
            if outbox.heard_at is None or not outbox.messages:
                continue
            silent_s = now - outbox.heard_at
            if silent_s > STATUS_INTERVAL_S and self._blobs.keeps_waiting_for(peer, silent_s):
                self._restart_timer(peer, outbox)
                # Mark the transfer as active, so that this node does not send the message again.
                self._meter.on_sent(peer, count=0)

    def _on_heard(self, peer: NodeName, outbox: _Outbox) -> None:
        outbox.heard_at = asyncio.get_running_loop().time()
        self._restart_timer(peer, outbox)

    def _restart_timer(self, peer: NodeName, outbox: _Outbox) -> None:
        if outbox.timer is not None:
            outbox.timer.cancel()
        outbox.timer = asyncio.get_running_loop().call_later(SILENCE_TIMEOUT_S, self._fail_all_offers, peer)

    def _fail_all_offers(self, peer: NodeName) -> None:
        outbox = self._outboxes.pop(peer)
        for offer_id in list(outbox.messages):
            self._fail_offer(outbox, offer_id)

    def _fail_offer(self, outbox: _Outbox, offer_id: bytes) -> None:
        if offer_id not in outbox.messages:
            return
        message, _ = outbox.messages.pop(offer_id)
        if message.on_failure is not None:
            message.on_failure()


class MessagePuller:
    """The receiver's side: pulls each peer's offers in order. Runs on the event loop.

    Attributes:
        max_bytes: the size limit for a message.
    """

    def __init__(
        self,
        send: Send,
        blobs: Blobs,
        fault_log: PeerFaultLog,
        *,
        on_message: OnMessage,
        message_filter: MessageFilter | None,
        spool: Spool | None,
        max_bytes: int,
    ) -> None:
        self.max_bytes = max_bytes
        self._send = send
        self._blobs = blobs
        self._fault_log = fault_log
        self._on_message = on_message
        self._filter = message_filter
        self._spool = spool
        self._queues: dict[NodeName, dict[bytes, tuple[Offer, MessageHeaders]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def on_offer(self, peer: NodeName, offer: Offer) -> None:
        """Queue an offer. Raises RemoteError if it is invalid or too large."""
        headers = parse_headers(offer.headers)
        check_length(headers, offer.size)
        if offer.size > self.max_bytes:
            raise RemoteError(f"offered a message larger than {self.max_bytes} bytes (envelopes.max_message_mib)")

        if peer not in self._queues:
            self._queues[peer] = {}
            task = asyncio.get_running_loop().create_task(self._pull_all(peer))
            self._tasks.add(task)
            task.add_done_callback(self._on_task_done)

        if len(self._queues[peer]) > 2 * MAX_OFFERS:
            raise RemoteError("offered too many messages")
        self._queues[peer].setdefault(offer.id, (offer, headers))

    def is_receiving_statement(self, peer: NodeName) -> bool:
        """Return whether a statement with a model attached is on its way from this peer."""
        queue = self._queues.get(peer, {})
        return any(headers.type == wire_tag(SignedStatement) for _, headers in queue.values())

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._fault_log.log_internal_error(error)

    async def _pull_all(self, peer: NodeName) -> None:
        queue = self._queues[peer]
        reporter = asyncio.ensure_future(self._report_progress(peer))
        try:
            while queue:
                offer, headers = next(iter(queue.values()))
                is_received = await self._receive(peer, offer, headers)
                del queue[offer.id]

                if is_received:
                    status = OfferStatus(id=offer.id, state="received")
                else:
                    status = OfferStatus(id=offer.id, state="failed")
                self._send(peer, status, None)
        finally:
            reporter.cancel()
            del self._queues[peer]

    async def _report_progress(self, peer: NodeName) -> None:
        while True:
            await asyncio.sleep(STATUS_INTERVAL_S)
            # Report on the newest offer, because the peer may have withdrawn older ones.
            newest_id = next(reversed(self._queues[peer]))
            self._send(peer, OfferStatus(id=newest_id, state="receiving"), None)

    async def _receive(self, peer: NodeName, offer: Offer, headers: MessageHeaders) -> bool:
        """Pull a message and pass it on. Return False if the transfer failed; a rejected message counts as received."""
        try:
            ignore_reason = None if self._filter is None else self._filter(peer, headers)
            body = BodyBuffer(offer.size, self._spool) if ignore_reason is None else None

            # An ignored message is pulled too, so that the traffic does not reveal whom an envelope is meant for.
            with contextlib.suppress(TransferError):
                await self._pull(peer, offer, headers, body)
                if body is not None:
                    self._on_message(peer, body.decode(headers))
                return True
        except RemoteError as error:
            self._fault_log.warn(peer, error.reason)
            return True
        except StateError as error:
            self._fault_log.warn(THIS_NODE, str(error))
        return False

    async def _pull(self, peer: NodeName, offer: Offer, headers: MessageHeaders, body: BodyBuffer | None) -> None:
        """Read an offered message into ``body``, or discard its bytes if ``body`` is None. Raises TransferError."""
        meter = self._blobs.meter
        request = BlobRequest(kind="message", id=offer.id, start=0, stop=offer.size)
        has_envelope = headers.key_id is not None

        with meter.track(offer.size, is_anonymous=has_envelope) as transfer:
            async with self._blobs.reader(peer, request, transfer, self._blobs.keeps_waiting_for) as reader:
                while reader.position < offer.size:
                    remaining = offer.size - reader.position
                    chunk = await reader.read_exactly(min(CHUNK_BYTES, remaining))
                    if body is not None:
                        await body.write(chunk)
            meter.last_message_duration_s = asyncio.get_running_loop().time() - transfer.started_at
