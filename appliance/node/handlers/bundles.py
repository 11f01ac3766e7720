"""Keeps the code bundle of every study on this node, so that its operator can review the code before approving it."""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Iterator

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, StudyName
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.studies.index import Memo
from appliance.node.handlers.block_download import ModelDownload
from appliance.protocol.bundle import MAX_ARCHIVE_BYTES, Bundle
from appliance.protocol.transcript import MAX_ENCODED_TRANSCRIPT_BYTES
from appliance.site.script_sums import ScriptSums
from appliance.system.checksummed import Absent

RETRY_INTERVAL_S = 10.0


class BundleHandler(Handler):
    """Downloads bundles into the model store, and reads them. Runs on the event loop.

    Attributes:
        pending_archives: the archive's digest for each study that this node is starting, by ``task.bundle``.
    """

    def __init__(self, context: Context, archive: StudyArchive) -> None:
        super().__init__(context)
        self._archive = archive
        self._downloads: dict[Digest, asyncio.Task[None]] = {}
        self._missing = Memo[frozenset[Digest]]()
        self.pending_archives: dict[Digest, Digest] = {}
        self.read_cached: Callable[[Digest], Bundle] = functools.lru_cache(maxsize=8)(self.read)

    def tick(self) -> None:
        """Download the missing bundles, and cancel the downloads of deleted studies."""
        missing: frozenset[Digest] = frozenset()
        if self._core.is_member:
            bundles = self._core.studies.index.bundles
            stored = self._core.stored
            missing = self._missing.get(lambda: bundles - stored, inputs=(bundles, stored))

        for digest in self._downloads.keys() - missing:
            download = self._downloads.pop(digest)
            download.cancel()
        for digest in sorted(missing - self._downloads.keys()):
            self._downloads[digest] = self._executor.spawn(self._download(digest))

    async def _download(self, digest: Digest) -> None:
        try:
            download = ModelDownload(
                digest,
                sizes=range(1, max(MAX_ARCHIVE_BYTES, MAX_ENCODED_TRANSCRIPT_BYTES) + 1),
                peers=self._sources,
                blobs=self._mesh.transfers.blobs,
                models=self._models,
                on_too_large=lambda _: None,
                executor=self._executor,
                is_background=lambda: False,
            )
            await download.run()
        except OperatorError as error:
            self._executor.report_fault("state", error)
            await asyncio.sleep(RETRY_INTERVAL_S)
        else:
            self._dispatch(self._core.on_model_stored(digest, self._clock()))
        del self._downloads[digest]

    def _sources(self) -> set[NodeName]:
        """Return the live peers. The leader is among them even if this node has not heard from it yet."""
        sources = set(self._consensus.live_peers())
        if self._core.leader is not None:
            sources.add(self._core.leader)
        return sources & set(self._mesh.peers)

    def read(self, digest: Digest) -> Bundle:
        """Return the bundle with this value of ``task.bundle``. Raises OperatorError."""
        problem = OperatorError(
            "task.bundle: this node has not received the study's code yet; it needs a member that has it to be up"
        )

        # A Byzantine member can start a study with the same ``task.bundle`` and another archive.
        for store, archive in self._candidates(digest):
            if store.has(archive) and store.path(archive).stat().st_size > MAX_ARCHIVE_BYTES:
                continue

            content = store.get(archive)
            if isinstance(content, Absent):
                if store is self._models and archive in self._core.stored:
                    self._core.on_models_removed(frozenset({archive}))  # it was corrupt, and is downloaded again
                continue

            try:
                return Bundle.decode(content, digest)
            except OperatorError as error:
                problem = error
        raise problem

    def _candidates(self, digest: Digest) -> Iterator[tuple[ModelStore, Digest]]:
        """Yield the store and the digest of each archive that a study offers for this value of ``task.bundle``."""
        if digest in self.pending_archives:
            yield self._models, self.pending_archives[digest]

        states = [(self._models, state) for state in self._core.studies.by_name.values()]
        states += [(item.models, item.state) for item in self._archive.by_name(self._core.studies).values()]
        for store, state in states:
            for revision in state.revisions_and_amendment:
                if revision.study.task.bundle == digest and revision.initial.bundle:
                    yield store, revision.initial.bundle

    def find_sums(self, name: StudyName) -> ScriptSums:
        """Return the totals that a study's script gets."""
        state = self._core.studies.by_name.get(name)
        if state is None:
            return ScriptSums()
        if not state.study.task.sums:
            return ScriptSums(state="undeclared")

        if state.initial.sums:
            sums = ScriptSums(state="recorded", transcript=state.initial.sums.digest)
        else:
            latest = state.lineage.head or state.initial
            sums = ScriptSums(state="summing", transcript=latest.digest)
        return sums if sums.transcript in self._core.stored else ScriptSums()

    def location(self, digest: Digest, file: int, line: int) -> str:
        """Describe the location in a bundle at which a site reports a failure; "" if the bundle or line is unknown."""
        with contextlib.suppress(OperatorError):
            return self.read_cached(digest).location(file, line)
        return ""
