"""One node's part in summing a cohort's masked updates by shards (``appliance.federation.secagg.shards``)."""

import asyncio
import contextlib
import hashlib
from collections.abc import Coroutine, Iterable, Iterator

import msgspec

from appliance.aggregation.wide_ring import WideRing, add_words, to_words
from appliance.cluster.mesh.blobs import AwaitsPeer, BlobReader, Blobs, TransferError
from appliance.cluster.mesh.meter import Transfer
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.zero_copy import CHUNK_BYTES, Buffer, BufferChain, BufferSlice
from appliance.federation.secagg.masked_vector import MaskedInput
from appliance.federation.secagg.shard_statements import ShardSigner
from appliance.federation.secagg.shards import VectorShape
from appliance.protocol.secagg_messages import Cohort, ShardDigest, decode_shard_digest
from appliance.protocol.transfer_messages import BlobRequest
from appliance.system.temp_files import IncomingFile

STATEMENT_BYTES = 4608
"""The blob ``sum`` begins with the owner's ``ShardDigest``: its length in two bytes, then itself, padded to this."""
_MAX_BUFFERED_BYTES = 16 * CHUNK_BYTES


class ShardedSum:
    """Sums this node's shard, if it owns one, and gathers all shards into one file. Runs on the event loop.

    Attributes:
        masked: this node's masked update, once it is ready; None if it has none.
        statements: the verified digest of each shard that this node has.
        silent_member: the member on which this node gave up, while summing its shard.
    """

    def __init__(self, node: NodeName, cohort: Cohort, blobs: Blobs, signer: ShardSigner, awaits: AwaitsPeer) -> None:
        self.cohort = cohort
        self.cohort_id = cohort.id
        self._node = node
        self._blobs = blobs
        self._signer = signer
        self._awaits = awaits
        self._loop = asyncio.get_running_loop()
        self.masked: asyncio.Future[MaskedInput | None] = self._loop.create_future()
        self._own_sum: asyncio.Future[Buffer | None] = self._loop.create_future()
        self._shards: asyncio.Future[dict[NodeName, range]] = self._loop.create_future()
        self.statements: dict[NodeName, ShardDigest] = {}
        self.silent_member: NodeName | None = None
        self._waited_s: dict[NodeName, float] = {}
        self._waiting: tuple[NodeName, float] | None = None
        # Each owner begins with another member, so that they do not all wait for the same uplink.
        self._sources = sorted(set(cohort.members) - {node}, key=lambda member: (member < node, member))
        if node not in cohort.members:
            self.masked.set_result(None)

    @property
    def slowest_member(self) -> NodeName | None:
        """The member that this node has waited for longest; None unless it is summing its shard."""
        if self._waiting is None:
            return None
        member, since = self._waiting
        waited_s = {**self._waited_s, member: self._waited_s.get(member, 0.0) + self._loop.time() - since}
        return max(waited_s, key=waited_s.__getitem__)

    async def open_blob(self, peer: NodeName, request: BlobRequest) -> Buffer | None:
        """Return this node's shard of the sum, or the range of its masked update that the peer owns."""
        owners = self.cohort.owners or ()
        if request.kind == "sum":
            return await asyncio.shield(self._own_sum) if self._node in owners else None
        masked = await asyncio.shield(self.masked) if peer in owners else None
        shard = None if masked is None else (await asyncio.shield(self._shards)).get(peer)
        return None if masked is None or shard is None else BufferSlice(masked, shard.start, shard.stop)

    def release_masked_update(self) -> None:
        """Stop serving the masked update, and release its keys and files."""
        if self.masked.done():
            if (masked := self.masked.result()) is not None:
                masked.discard()
            self.masked = self._loop.create_future()
        self.masked.set_result(None)

    def abandon(self) -> None:
        """Answer all requests for what is not ready: it never will be."""
        if not self.masked.done():
            self.masked.set_result(None)
        if not self._own_sum.done():
            self._own_sum.set_result(None)
        if not self._shards.done():
            self._shards.set_result({})

    async def run(self, shape: VectorShape, file: IncomingFile) -> None:
        """Write the masked sum to ``file``.

        Raises:
            TransferError: an owner's shard can't be had, or does not match its signed digest.
            StateError: a disk error.
        """
        shards = shape.shards(self.cohort.owners or ())
        self._shards.set_result(shards)
        masked, own = await asyncio.shield(self.masked), shards.get(self._node)
        others = {owner: shard for owner, shard in shards.items() if owner != self._node}
        total = len(self._sources) * len(own or ()) + sum(STATEMENT_BYTES + len(shard) for shard in others.values())
        with self._blobs.meter.track(total) as transfer:
            # Gather afterwards: the other nodes wait for this node's shard, which thus gets all of its bandwidth.
            if own is not None:
                await self._sum_shard(shape, own, masked, file, transfer)
            await _run_all(self._gather(owner, shard, file, transfer) for owner, shard in others.items())

    async def _sum_shard(
        self, shape: VectorShape, shard: range, masked: Buffer | None, file: IncomingFile, transfer: Transfer
    ) -> None:
        """Add the members' ranges in lockstep, so that memory does not grow with the model or the cluster."""
        if masked is None and self._node in self.cohort.members:
            raise TransferError(self._node, "has no masked update")
        hasher, request = hashlib.sha256(), BlobRequest("masked", self.cohort_id, 0, len(shard))

        def add(part: slice, ring: WideRing | None, pieces: list[bytes | memoryview]) -> None:
            vectors = [to_words(piece) for piece in [*pieces, *(() if masked is None else (masked[part],))]]
            total = add_words(vectors) if ring is None else ring.add(vectors)
            hasher.update(total.data)
            file.write_at(part.start, total.data.cast("B"))

        try:
            async with contextlib.AsyncExitStack() as stack:
                readers = [
                    await stack.enter_async_context(self._blobs.reader(member, request, transfer, self._awaits))
                    for member in self._sources
                ]
                await _run_all(self._open(reader, readers) for reader in readers)
                for part, ring in _parts(shape, shard, len(readers)):
                    pieces: list[bytes | memoryview] = [await self._read(each, part) for each in readers]
                    await asyncio.to_thread(add, part, ring, pieces)
        except TransferError as error:
            self.silent_member = error.peer
            raise
        finally:
            self._waiting = None
        statement = self.statements[self._node] = self._signer.sign(self.cohort_id, f"sha256:{hasher.hexdigest()}")
        content = BufferSlice(file.buffer(), shard.start, shard.stop)
        if not self._own_sum.done():
            self._own_sum.set_result(BufferChain(_encode_statement(statement), content))

    async def _open(self, reader: BlobReader, readers: list[BlobReader]) -> None:
        self._waiting = self._waiting or (reader.peer, self._loop.time())
        await reader.open()
        if unopened := [each.peer for each in readers if not each.is_open]:
            self._waiting = unopened[0], self._waiting[1]

    async def _read(self, reader: BlobReader, part: slice) -> bytes:
        since = self._loop.time()
        self._waiting = reader.peer, since
        content = await reader.read_exactly(part.stop - part.start)
        self._waited_s[reader.peer] = self._waited_s.get(reader.peer, 0.0) + self._loop.time() - since
        return content

    async def _gather(self, owner: NodeName, shard: range, file: IncomingFile, transfer: Transfer) -> None:
        hasher, request = hashlib.sha256(), BlobRequest("sum", self.cohort_id, 0, STATEMENT_BYTES + len(shard))

        def store(offset: int, chunk: bytes) -> None:
            hasher.update(chunk)
            file.write_at(offset, chunk)

        async with self._blobs.reader(owner, request, transfer, self._awaits) as reader:
            statement = self._verify(owner, await reader.read_exactly(STATEMENT_BYTES))
            for offset in shard[::CHUNK_BYTES]:
                chunk = await reader.read_exactly(min(CHUNK_BYTES, shard.stop - offset))
                await asyncio.to_thread(store, offset, chunk)
        if statement.digest != f"sha256:{hasher.hexdigest()}":
            raise TransferError(owner, "sent a shard that does not match its signed digest")
        self.statements[owner] = statement

    def _verify(self, owner: NodeName, content: bytes) -> ShardDigest:
        with contextlib.suppress(RemoteError):
            statement = decode_shard_digest(content[2 : 2 + int.from_bytes(content[:2], "big")])
            if self._signer.verify(self.cohort_id, statement) == owner:
                return statement
        raise TransferError(owner, "sent a shard without its valid signature")


def _parts(shape: VectorShape, shard: range, sources: int) -> Iterator[tuple[slice, WideRing | None]]:
    """Yield the parts of a shard that are added at a time, each with its ring if it has wide integers."""
    start, step = max(shard.start, shape.header_bytes), min(CHUNK_BYTES, _MAX_BUFFERED_BYTES // max(1, sources) & ~3)
    if shard.start < start:
        yield slice(0, start), shape.header
    for offset in range(start, shard.stop, step):
        yield slice(offset, min(offset + step, shard.stop)), None


def _encode_statement(statement: ShardDigest) -> bytes:
    content = msgspec.msgpack.encode(statement)
    return (len(content).to_bytes(2, "big") + content).ljust(STATEMENT_BYTES, b"\0")


async def _run_all(coroutines: Iterable[Coroutine[object, object, None]]) -> None:
    """Run coroutines concurrently. The first exception cancels the others, and is raised by itself."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
