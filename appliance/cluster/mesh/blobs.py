"""Moves model-sized data: the receiver pulls a range of a blob, and resumes at its offset if the connection fails.

Timeouts are for silence only. A response is a byte stream, whatever carries it:

    PENDING ...  READY  size (8 bytes)  [ML-KEM ciphertext]  the bytes of the range
    PENDING ...  MISSING

``PENDING`` is repeated each second while the peer is still computing the blob.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable

from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey
from cryptography.hazmat.primitives.ciphers import CipherContext
from msgspec.structs import replace

from appliance.cluster.crypto import blob_cipher
from appliance.cluster.mesh.limits import KeyedRateLimiter
from appliance.cluster.mesh.meter import Transfer, TransferMeter
from appliance.common.errors import ApplianceError
from appliance.common.ids import Monotonic, NodeName
from appliance.common.zero_copy import CHUNK_BYTES, Buffer
from appliance.protocol.transfer_messages import BlobRequest

PENDING = b"\0"
READY = b"\1"
MISSING = b"\2"
PENDING_INTERVAL_S = 1.0
RECONNECT_AFTER_S = 3.0
"""A connection that is silent for this long is replaced: a firewall may have forgotten it, or its relay may hang."""
SILENCE_TIMEOUT_S = 8.0
"""A transfer fails once no byte has arrived for this long, on any connection."""
OUTAGE_DETECTION_S = 4.0
"""With ``SILENCE_TIMEOUT_S``, this is time enough for the failure detector to report a silent peer as down."""
RECONNECT_GRACE_FACTOR = 2
"""``RECONNECT_AFTER_S`` is extended by this multiple of ``TransferMeter.grace_s``."""
SILENCE_GRACE_FACTOR = 4
"""``SILENCE_TIMEOUT_S`` is extended by this multiple of ``TransferMeter.grace_s``."""
COPIES_AT_ONCE = 4.0
"""How often a peer can pull the same blob in a burst. An honest peer repeats only what a broken link has lost."""
COPIES_PER_S = 0.1
"""The sustained rate at which a peer can pull the same blob."""

_MIN_RETRY_S = 0.02
_MAX_RETRY_S = 1.0
_SIZE_BYTES = 8

Response = AsyncGenerator[bytes | memoryview, None]
Connect = Callable[[NodeName, BlobRequest], Response]
"""Sends a request to a peer, and yields the response in pieces. Raises OSError."""
OpenBlob = Callable[[NodeName, BlobRequest], Awaitable[Buffer | None]]
"""Returns the blob that a peer requests, once it is ready; None if there is none that the peer may read."""
AwaitsPeer = Callable[[NodeName, float], bool]
"""Returns whether to restart the timeout of a transfer whose peer has been silent for so many seconds."""


class TransferError(ApplianceError):
    """A peer does not have a blob, has been silent for too long, or has sent an invalid response."""

    def __init__(self, peer: NodeName, reason: str) -> None:
        super().__init__(f"{peer} {reason}")
        self.peer = peer


class Blobs:
    """Serves this node's blobs and reads its peers' blobs. Runs on the event loop.

    Attributes:
        keeps_waiting_for: decides whether the sender or the receiver of a large message keeps waiting for a silent
            peer.

    Args:
        post_quantum: whether models are encrypted with ML-KEM inside TLS.
    """

    def __init__(self, connect: Connect, open_blob: OpenBlob, meter: TransferMeter, *, post_quantum: bool) -> None:
        self.meter = meter
        self.keeps_waiting_for: AwaitsPeer = lambda *_: False
        self._connect = connect
        self._open_blob = open_blob
        self._post_quantum = post_quantum
        self._limiter = KeyedRateLimiter(COPIES_PER_S, COPIES_AT_ONCE)

    def reader(
        self, peer: NodeName, request: BlobRequest, transfer: Transfer | None = None, awaits: AwaitsPeer | None = None
    ) -> contextlib.aclosing["BlobReader"]:
        """Return an async context manager that reads a range from a peer, and counts it towards ``transfer``.

        After each failed connection, ``awaits`` decides whether the timeout for the peer's silence starts again.
        """
        key = MLKEM768PrivateKey.generate() if self._is_encrypted(request) else None
        reader = BlobReader(self._connect, peer, request, meter=self.meter, transfer=transfer, key=key, awaits=awaits)
        return contextlib.aclosing(reader)

    def _is_encrypted(self, request: BlobRequest) -> bool:
        return self._post_quantum and request.kind == "model"

    async def serve(self, peer: NodeName, request: BlobRequest) -> Response:
        """Yield the response to a request. Raises RemoteError if it is invalid, and StateError on a disk error."""
        ciphertext = b""
        cipher = None
        if request.kem_key or self._is_encrypted(request):
            ciphertext, cipher = blob_cipher.encapsulate(request.kem_key)

        loop = asyncio.get_running_loop()
        opening = asyncio.ensure_future(self._open_blob(peer, request))
        try:
            while True:
                done, _ = await asyncio.wait([opening], timeout=PENDING_INTERVAL_S)
                if done:
                    break
                yield PENDING
        finally:
            opening.cancel()
        blob = opening.result()

        # The budget counts copies of the blob. A peer that has used it up is told that the blob is missing.
        budget_key = (peer, request.kind, request.id)
        budget = self._limiter.bucket(budget_key, Monotonic(loop.time()))
        if blob is None or budget.level(Monotonic(loop.time())) <= 0:
            yield MISSING
            return
        yield READY + len(blob).to_bytes(_SIZE_BYTES, "big") + ciphertext

        stop = len(blob)
        if request.stop is not None:
            stop = min(request.stop, stop)
        for start in range(request.start, stop, CHUNK_BYTES):
            chunk_range = slice(start, min(start + CHUNK_BYTES, stop))
            chunk = await asyncio.to_thread(blob.__getitem__, chunk_range)
            fraction_of_blob = len(chunk) / len(blob)
            budget.spend(fraction_of_blob, Monotonic(loop.time()))
            self.meter.on_sent(peer, len(chunk))
            if cipher is None:
                yield chunk
            else:
                yield cipher.update(chunk)


class BlobReader:
    """Reads one range of a peer's blob, over as many connections as it takes. Its methods raise TransferError.

    Attributes:
        position: the offset of the next byte to be returned.
    """

    def __init__(  # noqa: PLR0917 - created only by Blobs.reader
        self,
        connect: Connect,
        peer: NodeName,
        request: BlobRequest,
        meter: TransferMeter,
        transfer: Transfer | None,
        key: MLKEM768PrivateKey | None,
        awaits: AwaitsPeer | None,
    ) -> None:
        self.peer = peer
        self.position = request.start
        self._connect = connect
        self._request = request
        if key is not None:
            self._request = replace(request, kem_key=key.public_key().public_bytes_raw())
        self._meter = meter
        self._transfer = transfer
        self._key = key
        self._keeps_waiting_for = awaits
        self._loop = asyncio.get_running_loop()

        self._size: int | None = None
        self._response: Response | None = None
        self._cipher: CipherContext | None = None
        self._unread = memoryview(b"")

        self._heard_at = -math.inf
        self._timeout_started_at = -math.inf
        self._retry_s = _MIN_RETRY_S

    @property
    def is_open(self) -> bool:
        return self._size is not None

    async def open(self) -> int:
        """Wait until the blob is ready, and return its total size."""
        await self._read(limit=0)  # reads only the response's header
        assert self._size is not None  # noqa: S101 - set by the response's header
        return self._size

    async def read(self, limit: int) -> memoryview:
        """Return the next bytes, at least one and at most ``limit``."""
        piece = await self._read(limit)
        self.position += len(piece)
        self._meter.on_received(self.peer, len(piece))
        if self._transfer is not None:
            self._transfer.add(len(piece))
        self._retry_s = _MIN_RETRY_S

        if self._cipher is None:
            return piece
        return memoryview(self._cipher.update(piece))

    async def read_exactly(self, count: int) -> bytes:
        pieces = []
        remaining = count
        while remaining:
            piece = await self.read(remaining)
            pieces.append(piece)
            remaining -= len(piece)
        return b"".join(pieces)

    async def aclose(self) -> None:
        """Release the connection. If the whole range was read, await the response's end, to reuse the connection."""
        try:
            stop = self._size if self._request.stop is None else self._request.stop
            is_complete = self.is_open and self.position == stop
            if is_complete and self._response is not None:
                with contextlib.suppress(OSError):
                    async with asyncio.timeout(PENDING_INTERVAL_S):
                        await anext(self._response, None)
        finally:
            await self._disconnect()

    async def _disconnect(self) -> None:
        response = self._response
        self._response = None
        self._unread = memoryview(b"")
        if response is not None:
            await response.aclose()

    def _restart_timeout(self) -> None:
        now = self._loop.time()
        self._heard_at = now
        self._timeout_started_at = now

    @property
    def _fails_at(self) -> float:
        """The time, on the event loop's clock, at which the transfer fails if the peer stays silent."""
        extended_at = self._heard_at + SILENCE_GRACE_FACTOR * self._meter.grace_s
        return max(self._timeout_started_at, extended_at) + SILENCE_TIMEOUT_S

    async def _read(self, limit: int) -> memoryview:
        """Return up to ``limit`` bytes of the range, not yet decrypted. Reconnect after each failure, with backoff."""
        self._restart_timeout()
        while True:
            try:
                if self._response is None:
                    await self._start()
                return await self._receive(limit)
            except OSError as error:  # includes TimeoutError
                await self._disconnect()
                self._check_may_retry(error)

            await asyncio.sleep(self._retry_s)
            self._retry_s = min(2 * self._retry_s, _MAX_RETRY_S)

    def _check_may_retry(self, error: OSError) -> None:
        """Raise TransferError if the error is final, or if the next retry would come after the timeout."""
        now = self._loop.time()
        retry_at = now + self._retry_s
        if isinstance(error, FileNotFoundError):
            # The other kinds are the shards of secure aggregation. They may be missing briefly: the peer may learn a
            # moment later than this node which sites take part in the sum.
            is_final = self._request.kind in ("model", "message")
            if is_final or retry_at >= self._fails_at:
                raise TransferError(self.peer, "does not have the data") from None
            return

        if self._keeps_waiting_for is not None and self._keeps_waiting_for(self.peer, now - self._heard_at):
            self._timeout_started_at = now
        if retry_at >= self._fails_at:
            silent_s = self._fails_at - self._heard_at
            raise TransferError(self.peer, f"sent nothing for {silent_s:.0f} s") from None

    async def _start(self) -> None:
        """Request the rest of the range, and read the response's header. A missing blob raises FileNotFoundError."""
        request = replace(self._request, start=self.position)
        self._response = self._connect(self.peer, request)
        status = await self._receive(limit=1)
        while status == PENDING:
            self._restart_timeout()
            status = await self._receive(limit=1)
        if status != READY:
            raise FileNotFoundError

        header_bytes = _SIZE_BYTES
        if self._key is not None:
            header_bytes += blob_cipher.CIPHERTEXT_BYTES
        header = b""
        while len(header) < header_bytes:
            header += await self._receive(header_bytes - len(header))

        size = int.from_bytes(header[:_SIZE_BYTES], "big")
        has_changed = self._size is not None and size != self._size
        is_too_short = request.stop is not None and size < request.stop
        if has_changed or is_too_short:
            raise TransferError(self.peer, "sent data of the wrong size")

        self._size = size
        if self._key is not None:
            self._cipher = blob_cipher.decapsulate(self._key, ciphertext=header[_SIZE_BYTES:])

    async def _receive(self, limit: int) -> memoryview:
        """Return up to ``limit`` bytes of the current response. Raises OSError."""
        assert self._response is not None  # noqa: S101 - set by _start
        while limit and not self._unread:
            since = self._loop.time()
            timeout_s = RECONNECT_AFTER_S + RECONNECT_GRACE_FACTOR * self._meter.grace_s
            deadline = min(since + timeout_s, self._fails_at)
            async with asyncio.timeout_at(deadline):
                piece = await anext(self._response, None)

            if self._transfer is not None:
                waited_s = 0.0
                # The wait for the first byte is not held against the peer, which may itself wait for other nodes.
                if self.position > self._request.start:
                    waited_s = self._loop.time() - since
                self._transfer.waited_s[self.peer] += waited_s
            if piece is None:
                raise ConnectionResetError("closed by the peer")
            self._unread = memoryview(piece)

        piece = self._unread[:limit]
        self._unread = self._unread[limit:]
        return piece
