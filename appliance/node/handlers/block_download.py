"""Pulls one model by its digest, in blocks, from all members that have it. Any of them may be Byzantine."""

import asyncio
import contextlib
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
from appliance.federation.storage.models import ModelStore
from appliance.protocol.transfer_messages import BlobRequest
from appliance.system.temp_files import IncomingFile

BLOCKS = 32
MIN_BLOCK_BYTES = 256 * 1024
PROBE_INTERVAL_RANGE_S = 0.25, 5.0
"""The initial and the maximum interval at which a peer that lacks the model is asked again."""
PAUSE_AFTER_S = 1.0
"""A shorter transfer does not pause a background download, which frequent small rounds would otherwise starve."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Assembly:
    """One attempt to assemble the model. ``source`` is set if only that peer may contribute."""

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
        self._loop = asyncio.get_running_loop()
        self._sizes: dict[NodeName, int] = {}
        """The size that each source claims."""
        self._probes: dict[NodeName, asyncio.Task[None]] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()

    @property
    def has_source(self) -> bool:
        return bool(self._sizes)

    async def run(self) -> None:
        """Store the model durably. Raises StateError."""
        suspects: list[NodeName] = []
        timeout_s = 0.0
        try:
            while True:
                source, started_at = suspects.pop() if suspects else None, self._loop.time()
                contributors: Collection[NodeName] | None = ()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(None if source is None else timeout_s):
                        contributors = await self._assemble(source)
                if contributors is None:
                    return
                if contributors:
                    text = "model %s from %s does not match its digest; asking one member at a time"
                    log.warning(text, short_digest(self._digest), format_names(contributors))
                if contributors and source is None:
                    suspects = sorted(self._sizes, key=lambda peer: (peer not in contributors, peer))
                    timeout_s = SILENCE_TIMEOUT_S + 2 * len(suspects) * (self._loop.time() - started_at)
                    await asyncio.sleep(PROBE_INTERVAL_RANGE_S[1] if len(suspects) == 1 else 0)
        finally:
            for task in self._tasks:
                task.cancel()

    async def _assemble(self, source: NodeName | None) -> Collection[NodeName] | None:
        """Return None on success, and otherwise the peers that contributed to a wrong result, if any."""
        while not self._sizes or source not in (None, *self._sizes):
            await self._wait()
        size = self._sizes[source] if source else Counter(self._sizes.values()).most_common(1)[0][0]
        step = max(MIN_BLOCK_BYTES, -(-size // BLOCKS))
        blocks = [range(start, min(start + step, size)) for start in range(0, size, step)]
        with self._models.open_incoming(size) as file:
            assembly = _Assembly(size, file, source, blocks[::-1])
            while self._needs_blocks(assembly):
                await (self._wait() if self._is_paused() else self._pull_until_paused(assembly))
            if assembly.written < size:
                return ()
            try:
                await asyncio.to_thread(file.commit, self._digest)
            except RemoteError:
                return assembly.contributors
        return None

    def _needs_blocks(self, assembly: _Assembly) -> bool:
        """Return False once the model is complete, or more peers claim another size."""
        claims = Counter(self._sizes.values())
        has_wrong_size = assembly.source is None and max(claims.values(), default=0) > claims[assembly.size]
        return assembly.written < assembly.size and not has_wrong_size

    def _is_paused(self) -> bool:
        others = (each for each in self._blobs.meter.transfers if each.download != "background")
        return self._is_background() and any(each.age_s >= PAUSE_AFTER_S for each in others)

    async def _pull_until_paused(self, assembly: _Assembly) -> None:
        with self._blobs.meter.track(assembly.size - assembly.written) as transfer:
            try:
                while self._needs_blocks(assembly) and not self._is_paused():
                    transfer.download = "background" if self._is_background() else "round"
                    self._assign_blocks(assembly, transfer)
                    await self._wait()
            finally:
                for worker in assembly.workers.values():
                    worker.cancel()

    async def _wait(self) -> None:
        """Probe new peers, and wait for a change. Raises what a task has raised."""
        for peer in sorted(self._peers()):
            if peer not in self._sizes and (peer not in self._probes or self._probes[peer].done()):
                self._probes[peer] = self._spawn(self._probe(peer, has_failed=peer in self._probes))
        self._changed.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                await self._changed.wait()
        for task in [task for task in self._tasks if task.done()]:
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
        interval_s = PROBE_INTERVAL_RANGE_S[0]
        await asyncio.sleep(PROBE_INTERVAL_RANGE_S[1] / 2 if has_failed else 0)
        while peer in self._peers():
            with contextlib.suppress(TransferError):
                async with self._blobs.reader(peer, BlobRequest("model", self._id, 0, 0)) as reader:
                    size = await reader.open()
                if size in self._valid_sizes:
                    self._sizes[peer] = size
                    return
                if size >= self._valid_sizes.stop and not self._sizes:
                    self._on_too_large(size)
            await asyncio.sleep(interval_s)
            interval_s = min(2 * interval_s, PROBE_INTERVAL_RANGE_S[1])

    def _idle_sources(self, assembly: _Assembly) -> list[NodeName]:
        """Return the sources without a block, the one that has had none for longest first."""
        busy = {peer for peer, worker in assembly.workers.items() if not worker.done()}
        sources = [peer for peer, size in self._sizes.items() if size == assembly.size and peer not in busy]
        return [peer for peer in sources if assembly.source in (None, peer)]

    def _assign_blocks(self, assembly: _Assembly, transfer: Transfer) -> None:
        for peer in self._idle_sources(assembly)[: len(assembly.blocks)]:
            self._sizes[peer] = self._sizes.pop(peer)  # to the end of the order
            assembly.workers[peer] = self._spawn(self._pull_block(peer, assembly.blocks.pop(), assembly, transfer))

    async def _pull_block(self, peer: NodeName, block: range, assembly: _Assembly, transfer: Transfer) -> None:
        """Pull a block. After a while, leave its rest to an idle source, so that no slow one delays the end."""
        request, start = BlobRequest("model", self._id, block.start, block.stop), block.start
        yields_at = self._loop.time() + SILENCE_TIMEOUT_S
        try:
            async with self._blobs.reader(peer, request, transfer) as reader:
                while start < block.stop and not (self._loop.time() > yields_at and self._idle_sources(assembly)):
                    async with asyncio.timeout(2 * SILENCE_TIMEOUT_S):  # a source may claim to be verifying forever
                        piece = await reader.read(min(CHUNK_BYTES, block.stop - start))
                    await asyncio.to_thread(assembly.file.write_at, start, piece)
                    assembly.contributors.add(peer)
                    assembly.written += len(piece)
                    start += len(piece)
        except (TransferError, TimeoutError):
            del self._sizes[peer]
        finally:
            if start < block.stop:
                assembly.blocks.append(range(start, block.stop))
