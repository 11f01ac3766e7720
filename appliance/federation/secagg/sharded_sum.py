"""One node's part in summing a cohort's masked updates by shards (``appliance.federation.secagg.shards``)."""

import asyncio
import contextlib
import hashlib
from collections.abc import Coroutine, Iterable, Iterator

import msgspec

from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, add_words, to_words
from appliance.cluster.mesh.blobs import AwaitsPeer, BlobReader, Blobs, TransferError
from appliance.cluster.mesh.meter import Transfer
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.zero_copy import CHUNK_BYTES, Buffer, BufferChain, BufferSlice, hash_buffer
from appliance.federation.secagg.masked_vector import MaskedVector
from appliance.federation.secagg.shard_statements import ShardSigner
from appliance.federation.secagg.shards import VectorShape
from appliance.protocol.secagg_messages import Cohort, ShardDigest, decode_shard_digest
from appliance.protocol.transfer_messages import BlobRequest
from appliance.system.temp_files import IncomingFile

STATEMENT_BYTES = 4608
"""The blob ``sum`` begins with the owner's ``ShardDigest``, prefixed with its length and padded to this size."""
_LENGTH_PREFIX_BYTES = 2
_MAX_BUFFERED_BYTES = 16 * CHUNK_BYTES


class ShardedSum:
    """Sums this node's shard, if it owns one, and gathers all shards into one file. Runs on the event loop.

    Attributes:
        masked: this node's masked update, once it is ready; None if it has none.
        statements: the digest that the owner has signed, for each shard that this node has.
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
        self.masked: asyncio.Future[MaskedVector | None] = self._loop.create_future()
        self._own_sum: asyncio.Future[Buffer | None] = self._loop.create_future()
        self._shards: asyncio.Future[dict[NodeName, range]] = self._loop.create_future()

        self.statements: dict[NodeName, ShardDigest] = {}
        self.silent_member: NodeName | None = None
        self._waited_s: dict[NodeName, float] = {}
        """The time that the completed reads from each member have taken."""
        self._waiting: tuple[NodeName, float] | None = None
        """The member that this node is waiting for, and the loop's time when the wait began."""

        # Each owner begins with another member, so that they do not all wait for the same uplink.
        members = set(cohort.members)
        later_members = sorted(member for member in members if member > node)
        earlier_members = sorted(member for member in members if member < node)
        self._sources = later_members + earlier_members

        if node not in cohort.members:
            self.masked.set_result(None)

    @property
    def slowest_member(self) -> NodeName | None:
        """The member that this node has waited for longest; None unless it is summing its shard."""
        if self._waiting is None:
            return None

        awaited_member, since = self._waiting
        waited_s = dict(self._waited_s)
        waited_s[awaited_member] = waited_s.get(awaited_member, 0.0) + self._loop.time() - since
        return max(waited_s, key=lambda member: waited_s[member])

    async def open_blob(self, peer: NodeName, request: BlobRequest) -> Buffer | None:
        """Wait for this node's shard of the sum, or for the range of its masked update that the peer owns.

        Return None if the requested data does not exist, or has been abandoned.
        """
        owners = self.cohort.owners
        if request.kind == "sum":
            if self._node not in owners:
                return None
            return await asyncio.shield(self._own_sum)

        if peer not in owners:
            return None
        masked = await asyncio.shield(self.masked)
        if masked is None:
            return None

        shards = await asyncio.shield(self._shards)
        shard = shards.get(peer)
        if shard is None:
            return None
        return BufferSlice(masked, shard.start, shard.stop)

    def release_masked_update(self) -> None:
        """Stop serving the masked update, and release its keys and files."""
        if self.masked.done():
            masked = self.masked.result()
            if masked is not None:
                masked.discard()
            self.masked = self._loop.create_future()
        self.masked.set_result(None)

    def abandon(self) -> None:
        """Answer with None all requests for data that is not ready, because it never will be."""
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
        shards = shape.shards(self.cohort.owners)
        self._shards.set_result(shards)
        masked = await asyncio.shield(self.masked)

        own_shard = shards.get(self._node)
        other_shards = {owner: shard for owner, shard in shards.items() if owner != self._node}
        download_bytes = sum(STATEMENT_BYTES + len(shard) for shard in other_shards.values())
        if own_shard is not None:
            download_bytes += len(self._sources) * len(own_shard)

        with self._blobs.meter.track(download_bytes) as transfer:
            # Gather afterwards: the other nodes wait for this node's shard, which thus gets all of its bandwidth.
            if own_shard is not None:
                await self._sum_shard(shape, own_shard, masked=masked, file=file, transfer=transfer)
            await _run_all(self._gather(owner, shard, file, transfer) for owner, shard in other_shards.items())

    async def _sum_shard(
        self, shape: VectorShape, shard: range, masked: Buffer | None, file: IncomingFile, transfer: Transfer
    ) -> None:
        """Add the members' ranges in lockstep, so that memory does not grow with the model or the cluster."""
        if masked is None and self._node in self.cohort.members:
            raise TransferError(self._node, "has no masked update")

        hasher = hashlib.sha256()
        request = BlobRequest(kind="masked", id=self.cohort_id, start=0, stop=len(shard))

        def add(part: slice, ring: WideRing | None, pieces: list[bytes]) -> None:
            vectors = [to_words(piece) for piece in pieces]
            if masked is not None:
                vectors.append(to_words(masked[part]))

            total = add_words(vectors) if ring is None else ring.add(vectors)
            hasher.update(total.data)
            file.write_at(part.start, total.data.cast("B"))

        try:
            async with contextlib.AsyncExitStack() as stack:
                readers: list[BlobReader] = []
                for member in self._sources:
                    reader_context = self._blobs.reader(member, request, transfer, self._awaits)
                    readers.append(await stack.enter_async_context(reader_context))
                await _run_all(self._open(reader, readers) for reader in readers)

                for part, ring in _parts(shape, shard, sources=len(readers)):
                    pieces = [await self._read(reader, part) for reader in readers]
                    await asyncio.to_thread(add, part, ring, pieces)
        except TransferError as error:
            self.silent_member = error.peer
            raise
        finally:
            self._waiting = None

        statement = self._signer.sign(self.cohort_id, f"sha256:{hasher.hexdigest()}")
        self.statements[self._node] = statement
        content = BufferSlice(file.buffer(), shard.start, shard.stop)
        if not self._own_sum.done():
            blob = BufferChain(_encode_statement(statement), content)
            self._own_sum.set_result(blob)

    async def _open(self, reader: BlobReader, readers: list[BlobReader]) -> None:
        """Open one of ``readers``, then attribute the wait so far to the first member whose reader is not open."""
        if self._waiting is None:
            self._waiting = reader.peer, self._loop.time()
        await reader.open()

        awaited_members = [other.peer for other in readers if not other.is_open]
        if awaited_members:
            _, since = self._waiting
            self._waiting = awaited_members[0], since

    async def _read(self, reader: BlobReader, part: slice) -> bytes:
        """Read the next part of a member's range, and record how long this node has waited for it."""
        since = self._loop.time()
        self._waiting = reader.peer, since
        content = await reader.read_exactly(part.stop - part.start)
        self._waited_s[reader.peer] = self._waited_s.get(reader.peer, 0.0) + self._loop.time() - since
        return content

    async def _gather(self, owner: NodeName, shard: range, file: IncomingFile, transfer: Transfer) -> None:
        """Pull an owner's shard of the sum into ``file``, and verify its statement. Raises TransferError.

        Only the leader hashes the shard. Another node's sum counts only if it has the digest that the leader proposes.
        """
        is_leader = self._node == self.cohort.leader
        hasher = hashlib.sha256()
        request = BlobRequest(kind="sum", id=self.cohort_id, start=0, stop=STATEMENT_BYTES + len(shard))

        def store(offset: int, chunk: bytes) -> None:
            if is_leader:
                hasher.update(chunk)
            file.write_at(offset, chunk)

        async with self._blobs.reader(owner, request, transfer, self._awaits) as reader:
            encoded_statement = await reader.read_exactly(STATEMENT_BYTES)
            statement = self._verify(owner, encoded_statement)
            for offset in range(shard.start, shard.stop, CHUNK_BYTES):
                chunk = await reader.read_exactly(min(CHUNK_BYTES, shard.stop - offset))
                await asyncio.to_thread(store, offset, chunk)

        if is_leader and statement.digest != f"sha256:{hasher.hexdigest()}":
            raise TransferError(owner, "sent a shard that does not match its signed digest")
        self.statements[owner] = statement

    def find_false_owners(self, total: Buffer) -> list[NodeName]:
        """Return the owners whose shards in the gathered sum don't match their signed digests. It blocks."""
        owners = []
        for owner, shard in self._shards.result().items():
            if hash_buffer(BufferSlice(total, shard.start, shard.stop)) != self.statements[owner].digest:
                owners.append(owner)
        return owners

    def _verify(self, owner: NodeName, content: bytes) -> ShardDigest:
        """Decode the statement at the start of a shard. Raises TransferError unless ``owner`` has signed it."""
        with contextlib.suppress(RemoteError):
            length = int.from_bytes(content[:_LENGTH_PREFIX_BYTES], "big")
            padded_statement = content[_LENGTH_PREFIX_BYTES:]
            statement = decode_shard_digest(padded_statement[:length])
            if self._signer.verify(self.cohort_id, statement) == owner:
                return statement
        raise TransferError(owner, "sent a shard without its valid signature")


def _parts(shape: VectorShape, shard: range, sources: int) -> Iterator[tuple[slice, WideRing | None]]:
    """Yield the parts of a shard that are added at a time, each with its ring if it has wide integers."""
    header_stop = min(shard.stop, shape.header_bytes)
    if shard.start < header_stop:
        ring = shape.header.part(shard.start // WORD_BYTES, header_stop // WORD_BYTES)
        yield slice(shard.start, header_stop), ring

    body_start = max(shard.start, shape.header_bytes)
    bytes_per_source = _MAX_BUFFERED_BYTES // max(1, sources)
    words_per_source = bytes_per_source // WORD_BYTES
    step = min(CHUNK_BYTES, WORD_BYTES * words_per_source)
    for start in range(body_start, shard.stop, step):
        stop = min(start + step, shard.stop)
        yield slice(start, stop), None


def _encode_statement(statement: ShardDigest) -> bytes:
    content = msgspec.msgpack.encode(statement)
    length_prefix = len(content).to_bytes(_LENGTH_PREFIX_BYTES, "big")
    return (length_prefix + content).ljust(STATEMENT_BYTES, b"\0")


async def _run_all(coroutines: Iterable[Coroutine[object, object, None]]) -> None:
    """Run coroutines concurrently. The first exception cancels the other coroutines, and is raised without a group."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
