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

PENDING, READY, MISSING = b"\0", b"\1", b"\2"
PENDING_INTERVAL_S = 1.0
RECONNECT_AFTER_S = 3.0
"""A connection that is silent for this long is replaced: a firewall may have forgotten it, or its relay may hang."""
SILENCE_TIMEOUT_S = 8.0
"""A transfer fails once no byte has arrived for this long, on any connection."""
OUTAGE_DETECTION_S = 4.0
"""With ``SILENCE_TIMEOUT_S``, this is time enough for the failure detector to report a silent peer as down."""
RECONNECT_GRACES, SILENCE_GRACES = 2, 4
"""The multiples of ``TransferMeter.grace_s`` that extend these two timeouts."""
COPIES_AT_ONCE, COPIES_PER_S = 4.0, 0.1
"""Limits how often a peer can pull the same blob. An honest one needs it once, and parts of it again after a cut."""

_RETRY_RANGE_S = 0.02, 1.0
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
    """Serves this node's blobs and reads those of its peers. Runs on the event loop.

    Attributes:
        awaits_message: applies to both ends of a large message.

    Args:
        post_quantum: whether models are encrypted with ML-KEM inside TLS.
    """

    def __init__(self, connect: Connect, open_blob: OpenBlob, meter: TransferMeter, *, post_quantum: bool) -> None:
        self.meter = meter
        self.awaits_message: AwaitsPeer = lambda *_: False
        self._connect = connect
        self._open_blob = open_blob
        self._post_quantum = post_quantum
        self._limiter = KeyedRateLimiter(COPIES_PER_S, COPIES_AT_ONCE)

    def reader(
        self, peer: NodeName, request: BlobRequest, transfer: Transfer | None = None, awaits: AwaitsPeer | None = None
    ) -> contextlib.aclosing["BlobReader"]:
        """Return an async context manager that reads a range from a peer, and counts it towards ``transfer``."""
        key = MLKEM768PrivateKey.generate() if self._is_encrypted(request) else None
        return contextlib.aclosing(BlobReader(self._connect, peer, request, self.meter, transfer, key, awaits))

    def _is_encrypted(self, request: BlobRequest) -> bool:
        return self._post_quantum and request.kind == "model"

    async def serve(self, peer: NodeName, request: BlobRequest) -> Response:
        """Yield the response to a request. Raises RemoteError if it is invalid, and StateError on a disk error."""
        ciphertext, cipher = b"", None
        if request.kem_key or self._is_encrypted(request):
            ciphertext, cipher = blob_cipher.encapsulate(request.kem_key)
        loop, opening = asyncio.get_running_loop(), asyncio.ensure_future(self._open_blob(peer, request))
        try:
            while not (await asyncio.wait([opening], timeout=PENDING_INTERVAL_S))[0]:
                yield PENDING
        finally:
            opening.cancel()
        blob = opening.result()
        budget = self._limiter.bucket((peer, request.kind, request.id), Monotonic(loop.time()))
        if blob is None or budget.level(Monotonic(loop.time())) <= 0:
            yield MISSING
            return
        yield READY + len(blob).to_bytes(_SIZE_BYTES, "big") + ciphertext
        stop = len(blob) if request.stop is None else min(request.stop, len(blob))
        for start in range(request.start, stop, CHUNK_BYTES):
            chunk = await asyncio.to_thread(blob.__getitem__, slice(start, min(start + CHUNK_BYTES, stop)))
            budget.spend(len(chunk) / len(blob), Monotonic(loop.time()))
            self.meter.on_sent(peer, len(chunk))
            yield chunk if cipher is None else cipher.update(chunk)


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
        self._request = request if key is None else replace(request, kem_key=key.public_key().public_bytes_raw())
        self._meter = meter
        self._transfer = transfer
        self._key = key
        self._awaits = awaits
        self._loop = asyncio.get_running_loop()
        self._size: int | None = None
        self._response: Response | None = None
        self._cipher: CipherContext | None = None
        self._unread = memoryview(b"")
        self._heard_at = self._timeout_from = -math.inf
        self._retry_s = _RETRY_RANGE_S[0]

    @property
    def is_open(self) -> bool:
        return self._size is not None

    async def open(self) -> int:
        """Wait until the blob is ready, and return its total size."""
        await self._read(0)
        assert self._size is not None  # noqa: S101 - set by the response's header
        return self._size

    async def read(self, limit: int) -> memoryview:
        """Return the next bytes, at least one and at most ``limit``."""
        piece = await self._read(limit)
        self.position += len(piece)
        self._meter.on_received(self.peer, len(piece))
        if self._transfer is not None:
            self._transfer.add(len(piece))
        self._retry_s = _RETRY_RANGE_S[0]
        return piece if self._cipher is None else memoryview(self._cipher.update(piece))

    async def read_exactly(self, count: int) -> bytes:
        pieces = []
        while count:
            pieces.append(await self.read(count))
            count -= len(pieces[-1])
        return b"".join(pieces)

    async def aclose(self) -> None:
        """Release the connection. If the whole range was read, wait for the response's end, to reuse it."""
        try:
            stop = self._size if self._request.stop is None else self._request.stop
            if self._response is not None and self.is_open and self.position == stop:
                with contextlib.suppress(OSError):
                    async with asyncio.timeout(PENDING_INTERVAL_S):
                        await anext(self._response, None)
        finally:
            await self._disconnect()

    async def _disconnect(self) -> None:
        response, self._response, self._unread = self._response, None, memoryview(b"")
        if response is not None:
            await response.aclose()

    def _restart_timeout(self) -> None:
        self._heard_at = self._timeout_from = self._loop.time()

    @property
    def _fails_at(self) -> float:
        extended_at = self._heard_at + SILENCE_GRACES * self._meter.grace_s
        return max(self._timeout_from, extended_at) + SILENCE_TIMEOUT_S

    async def _read(self, limit: int) -> memoryview:
        self._restart_timeout()
        while True:
            try:
                if self._response is None:
                    await self._start()
                return await self._receive(limit)
            except OSError as error:  # includes TimeoutError
                await self._disconnect()
                # A node learns of a cohort a moment before or after its peers do, so a shard may be missing briefly.
                is_missing = isinstance(error, FileNotFoundError)
                is_final = is_missing and self._request.kind in ("model", "message")
                now = self._loop.time()
                if not is_missing and self._awaits is not None and self._awaits(self.peer, now - self._heard_at):
                    self._timeout_from = now
                if is_final or now + self._retry_s >= self._fails_at:
                    silent_s = self._fails_at - self._heard_at
                    reason = "does not have the data" if is_missing else f"sent nothing for {silent_s:.0f} s"
                    raise TransferError(self.peer, reason) from None
            await asyncio.sleep(self._retry_s)
            self._retry_s = min(2 * self._retry_s, _RETRY_RANGE_S[1])

    async def _start(self) -> None:
        """Request the rest of the range, and read the response's header."""
        self._response = self._connect(self.peer, replace(self._request, start=self.position))
        while (status := await self._receive(1)) == PENDING:
            self._restart_timeout()
        if status != READY:
            raise FileNotFoundError
        header, length = b"", _SIZE_BYTES + (0 if self._key is None else blob_cipher.CIPHERTEXT_BYTES)
        while len(header) < length:
            header += await self._receive(length - len(header))
        size = int.from_bytes(header[:_SIZE_BYTES], "big")
        if self._size not in (None, size) or size < (self._request.stop or 0):
            raise TransferError(self.peer, "sent data of the wrong size")
        self._size = size
        self._cipher = None if self._key is None else blob_cipher.decapsulate(self._key, header[_SIZE_BYTES:])

    async def _receive(self, limit: int) -> memoryview:
        """Return up to ``limit`` bytes of the current response. Raises OSError."""
        assert self._response is not None  # noqa: S101 - set by _start
        while limit and not self._unread:
            since, timeout_s = self._loop.time(), RECONNECT_AFTER_S + RECONNECT_GRACES * self._meter.grace_s
            async with asyncio.timeout_at(min(since + timeout_s, self._fails_at)):
                piece = await anext(self._response, None)
            if self._transfer is not None:
                has_begun = self.position > self._request.start  # before, the peer may wait for others
                self._transfer.waited_s[self.peer] += self._loop.time() - since if has_begun else 0.0
            if piece is None:
                raise ConnectionResetError("closed by the peer")
            self._unread = memoryview(piece)
        piece, self._unread = self._unread[:limit], self._unread[limit:]
        return piece
