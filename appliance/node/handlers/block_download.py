"""Pulls one model by its digest, in blocks, from all members that have it. Any of them may be Byzantine."""

import asyncio
import contextlib
import functools
import logging
from collections import Counter
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, field

from appliance.cluster.mesh.blobs import SILENCE_TIMEOUT_S, Blobs, TransferError
from appliance.cluster.mesh.meter import Transfer
from appliance.common.absence_reasons import format_names
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest, NodeName, short_digest
from appliance.common.zero_copy import CHUNK_BYTES
from appliance.federation.runtime.executor import Executor
from appliance.federation.storage.models import ModelStore
from appliance.protocol.transfer_messages import BlobRequest
from appliance.system.temp_files import IncomingFile

BLOCKS = 32
MIN_BLOCK_BYTES = 256 * 1024
MIN_PROBE_INTERVAL_S = 0.25
MAX_PROBE_INTERVAL_S = 5.0
"""A peer that lacks the model is asked again at intervals that double from the minimum to the maximum."""
PAUSE_AFTER_S = 1.0
"""A shorter transfer does not pause a background download, which frequent small rounds would otherwise starve."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Assembly:
    """One attempt to assemble the model.

    Attributes:
        size: the model's size in bytes, as its sources claim.
        source: the only peer that may contribute; None if all peers may.
        blocks: the byte ranges that remain to be assigned. The last range is assigned next.
        workers: each peer's latest task, which pulls one block.
        contributors: the peers whose bytes are in the file.
        written: the number of bytes in the file.
    """

    size: int
    file: IncomingFile
    source: NodeName | None
    blocks: list[range]
    workers: dict[NodeName, asyncio.Task[None]] = field(default_factory=dict)
    contributors: set[NodeName] = field(default_factory=set)
    written: int = 0


class ModelDownload:
    """Keeps asking until it has the model, or is cancelled. Runs on the event loop.

    Args:
        peers: returns the peers to ask.
        sizes: the sizes that the model can have.
        on_too_large: called with the size that a peer claims, if it is too large and there is no other source.
        is_background: returns whether no round needs the model. Its download then pauses for other transfers.
    """

    def __init__(
        self,
        digest: Digest,
        sizes: range,
        *,
        peers: Callable[[], Collection[NodeName]],
        blobs: Blobs,
        models: ModelStore,
        executor: Executor,
        on_too_large: Callable[[int], None],
        is_background: Callable[[], bool],
    ) -> None:
        self._is_background = is_background
        self._on_too_large = on_too_large
        self._digest = digest
        self._id = bytes.fromhex(digest.removeprefix("sha256:"))
        self._valid_sizes = sizes
        self._peers = peers
        self._blobs = blobs
        self._models = models
        self._executor = executor

        self._loop = asyncio.get_running_loop()
        self._claimed_sizes: dict[NodeName, int] = {}
        """The size that each source claims."""
        self._probes: dict[NodeName, asyncio.Task[None]] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()

    @property
    def has_source(self) -> bool:
        return bool(self._claimed_sizes)

    async def find_source(self) -> None:
        """Wait until a peer claims to have the model, without downloading it."""
        try:
            await self._wait_for_size(source=None)
        finally:
            for task in self._tasks:
                task.cancel()

    async def run(self) -> None:
        """Download the model, and store it durably. Raises StateError.

        If the blocks of all sources do not match the digest, each source in turn gets a limited time to send the whole
        model alone.
        """
        suspects: list[NodeName] = []
        suspect_timeout_s = 0.0
        try:
            while True:
                source = None
                timeout_s = None
                if suspects:
                    source = suspects.pop()
                    timeout_s = suspect_timeout_s

                started_at = self._loop.time()
                try:
                    async with asyncio.timeout(timeout_s):
                        contributors = await self._assemble(source)
                except TimeoutError:
                    continue
                if contributors is None:  # the model is stored
                    return
                if not contributors:  # the attempt was abandoned
                    continue

                text = "model %s from %s does not match its digest; asking one member at a time"
                log.warning(text, short_digest(self._digest), format_names(contributors))
                if source is None:
                    suspects = self._order_suspects(contributors)
                    elapsed_s = self._loop.time() - started_at
                    suspect_timeout_s = SILENCE_TIMEOUT_S + 2 * len(suspects) * elapsed_s
                    delay_s = MAX_PROBE_INTERVAL_S if len(suspects) == 1 else 0
                    await asyncio.sleep(delay_s)
        finally:
            for task in self._tasks:
                task.cancel()

    def _order_suspects(self, contributors: Collection[NodeName]) -> list[NodeName]:
        """Return all sources as a stack, from which the contributors to a wrong model are popped last."""
        involved = sorted(peer for peer in self._claimed_sizes if peer in contributors)
        uninvolved = sorted(peer for peer in self._claimed_sizes if peer not in contributors)
        return involved + uninvolved

    async def _wait_for_size(self, source: NodeName | None) -> int:
        """Return the size that ``source`` claims or, if ``source`` is None, the size that the most peers claim."""
        if source is not None:
            while source not in self._claimed_sizes:
                await self._probe_and_wait()
            return self._claimed_sizes[source]

        while not self._claimed_sizes:
            await self._probe_and_wait()
        claims = Counter(self._claimed_sizes.values())
        size, _ = claims.most_common(1)[0]
        return size

    async def _assemble(self, source: NodeName | None) -> Collection[NodeName] | None:
        """Try once to download and store the model, from ``source`` alone or, if it is None, from all sources.

        Returns:
            None if the model is stored. The contributing peers if the model does not match its digest. An empty
            collection if the attempt was abandoned, because more peers claim another size.
        """
        size = await self._wait_for_size(source)
        even_share = (size + BLOCKS - 1) // BLOCKS  # rounded up
        block_bytes = max(MIN_BLOCK_BYTES, even_share)
        blocks = []
        for start in range(0, size, block_bytes):
            stop = min(start + block_bytes, size)
            blocks.append(range(start, stop))
        blocks.reverse()  # they are popped from the end

        with self._models.open_incoming(size) as file:
            assembly = _Assembly(size=size, file=file, source=source, blocks=blocks)
            while self._needs_blocks(assembly):
                if self._is_paused():
                    await self._probe_and_wait()
                else:
                    await self._pull_until_paused(assembly)
            if assembly.written < size:
                return ()

            try:
                # As the executor's job, hashing a large model extends the timeouts that wait for this node.
                await self._executor.to_thread(functools.partial(file.commit, self._digest))
            except RemoteError:
                return assembly.contributors
        return None

    def _needs_blocks(self, assembly: _Assembly) -> bool:
        """Return False once the model is complete, or more peers claim another size."""
        if assembly.written >= assembly.size:
            return False
        if assembly.source is not None:
            return True

        claims = Counter(self._claimed_sizes.values())
        max_claims = max(claims.values(), default=0)
        return claims[assembly.size] == max_claims

    def _is_paused(self) -> bool:
        """Return whether this is a background download that must give way to another transfer."""
        if not self._is_background():
            return False
        foreground = (transfer for transfer in self._blobs.meter.transfers if transfer.download != "background")
        return any(transfer.age_s >= PAUSE_AFTER_S for transfer in foreground)

    async def _pull_until_paused(self, assembly: _Assembly) -> None:
        with self._blobs.meter.track(assembly.size - assembly.written) as transfer:
            try:
                while self._needs_blocks(assembly) and not self._is_paused():
                    transfer.download = "background" if self._is_background() else "round"
                    self._assign_blocks(assembly, transfer)
                    await self._probe_and_wait()
            finally:
                for worker in assembly.workers.values():
                    worker.cancel()

    async def _probe_and_wait(self) -> None:
        """Probe new peers, and wait for a change. Raises what a task has raised."""
        for peer in sorted(self._peers()):
            if peer in self._claimed_sizes:
                continue
            was_probed = peer in self._probes
            if not was_probed or self._probes[peer].done():
                self._probes[peer] = self._spawn(self._probe(peer, has_failed=was_probed))

        self._changed.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                await self._changed.wait()

        finished = [task for task in self._tasks if task.done()]
        for task in finished:
            self._tasks.remove(task)
            if not task.cancelled():
                task.result()

    def _spawn(self, coroutine: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(coroutine)
        self._tasks.append(task)
        task.add_done_callback(lambda _: self._changed.set())
        return task

    async def _probe(self, peer: NodeName, *, has_failed: bool) -> None:
        """Ask a peer for the model's size until it has the model. A source that has failed waits first."""
        delay_s = MAX_PROBE_INTERVAL_S / 2 if has_failed else 0
        await asyncio.sleep(delay_s)

        interval_s = MIN_PROBE_INTERVAL_S
        while peer in self._peers():
            with contextlib.suppress(TransferError):
                size_request = BlobRequest(kind="model", id=self._id, start=0, stop=0)
                async with self._blobs.reader(peer, size_request) as reader:
                    size = await reader.open()
                if size in self._valid_sizes:
                    self._claimed_sizes[peer] = size
                    return
                if size >= self._valid_sizes.stop and not self._claimed_sizes:
                    self._on_too_large(size)

            await asyncio.sleep(interval_s)
            interval_s = min(2 * interval_s, MAX_PROBE_INTERVAL_S)

    def _idle_sources(self, assembly: _Assembly) -> list[NodeName]:
        """Return the sources that could take a block, ordered by when they were last assigned a block."""
        busy = {peer for peer, worker in assembly.workers.items() if not worker.done()}
        sources = [peer for peer, size in self._claimed_sizes.items() if size == assembly.size and peer not in busy]
        if assembly.source is None:
            return sources
        return [peer for peer in sources if peer == assembly.source]

    def _assign_blocks(self, assembly: _Assembly, transfer: Transfer) -> None:
        for peer in self._idle_sources(assembly):
            if not assembly.blocks:
                return
            block = assembly.blocks.pop()
            self._claimed_sizes[peer] = self._claimed_sizes.pop(peer)  # moves the peer to the end of the dict's order
            assembly.workers[peer] = self._spawn(self._pull_block(peer, block, assembly, transfer))

    async def _pull_block(self, peer: NodeName, block: range, assembly: _Assembly, transfer: Transfer) -> None:
        """Pull a block. After a while, leave its rest to an idle source, so that no slow source delays the end."""
        request = BlobRequest(kind="model", id=self._id, start=block.start, stop=block.stop)
        start = block.start
        handover_at = self._loop.time() + SILENCE_TIMEOUT_S

        try:
            async with self._blobs.reader(peer, request, transfer) as reader:
                while start < block.stop:
                    if self._loop.time() > handover_at and self._idle_sources(assembly):
                        break

                    async with asyncio.timeout(2 * SILENCE_TIMEOUT_S):  # a source may claim to be verifying forever
                        piece = await reader.read(min(CHUNK_BYTES, block.stop - start))
                    await asyncio.to_thread(assembly.file.write_at, start, piece)
                    assembly.contributors.add(peer)
                    assembly.written += len(piece)
                    start += len(piece)
        except (TransferError, TimeoutError):
            del self._claimed_sizes[peer]
        finally:
            if start < block.stop:
                assembly.blocks.append(range(start, block.stop))
