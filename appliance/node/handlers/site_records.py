"""Delivers each site's record on a study to all members, outside the log.

Each node sends its own records to each peer, until that peer has stored them. A record therefore reaches a node that
was down, and stays readable while its site is down.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from typing import Generic

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, compute_digest
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.studies.state import StudyState
from appliance.node.handlers.record_store import R, RecordStore

SYNC_INTERVAL_S = 2.0
MAX_REPORTS_PER_SYNC = 4
"""For each peer. A restarted node sends all of its records again, and must not use up its rate limit."""


def record_digest(record: object) -> Digest:
    """Return the digest by which a peer acknowledges a record."""
    return compute_digest(msgspec.msgpack.encode(record))


class RecordHandler(Handler, ABC, Generic[R]):
    """Runs on the event loop. A subclass has the messages of one kind of record."""

    def __init__(self, context: Context, store: RecordStore[R], archive: StudyArchive) -> None:
        super().__init__(context)
        self.store = store
        self._archive = archive

        self._acknowledged: dict[NodeName, dict[str, R]] = {}
        self._seen_starts: set[str] = set()
        self._next_sync_at = -math.inf
        self._write_lock = asyncio.Lock()

    @abstractmethod
    def _send_report(self, peer: NodeName, start: str, record: R) -> None: ...

    def _for_peer(self, record: R, peer: NodeName) -> R:  # noqa: ARG002 - for subclasses
        """Return the part of a record that a peer may have."""
        return record

    def _is_current(self, start: str, record: R) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether a record describes a study as this node's log has it. No other record is sent."""
        return True

    def _for_archive(self, record: R) -> R:
        """Return the part of a record that an archived study keeps."""
        return record

    def on_studies_changed(self) -> None:
        self._seen_starts.update(self._core.studies.index.names_by_start)

    def tick(self) -> None:
        now = self._clock()
        if now < self._next_sync_at or not (self.store.latest or self.store.has_unwritten):
            return
        self._next_sync_at = now + SYNC_INTERVAL_S

        self._remove_deleted()
        if self.store.has_unwritten and not self._write_lock.locked():
            self._executor.spawn(self._write_or_report())
        self._send_reports()

    def _set_own(self, state: StudyState, record: R) -> None:
        self.store.set(state.start, self._core.node, record)
        self._next_sync_at = -math.inf  # a failure should arrive before the study finishes without this site

    def _send_reports(self) -> None:
        node = self._core.node
        starts = self._core.studies.index.names_by_start
        own = {start: sites[node] for start, sites in self.store.latest.items() if node in sites and start in starts}
        own = {start: record for start, record in own.items() if self._is_current(start, record)}

        # A peer that was down may return from a backup.
        peers = self._consensus.live_peers().intersection(self._mesh.peers)
        self._acknowledged = {peer: self._acknowledged.get(peer, {}) for peer in sorted(peers)}

        for peer, acknowledged in self._acknowledged.items():
            visible = {start: self._for_peer(record, peer) for start, record in own.items()}
            due = [start for start, record in visible.items() if acknowledged.get(start) != record]
            for start in due[-MAX_REPORTS_PER_SYNC:]:
                self._send_report(peer, start, visible[start])

    def _on_ack(self, peer: NodeName, start: str, digest: Digest) -> None:
        acknowledged = self._acknowledged.get(peer)
        own = self.store.get(start, self._core.node)
        if acknowledged is None or own is None:
            return

        sent = self._for_peer(own, peer)
        if digest == record_digest(sent):
            acknowledged[start] = sent
        else:  # an earlier report has overtaken a later one
            acknowledged.pop(start, None)

    def _remove_deleted(self) -> None:
        """Remove the records of deleted studies, unless they are archived."""
        deleted = self.store.latest.keys() - self._core.studies.index.names_by_start.keys()
        if not self._core.freshness.was_ever_current:  # the log may not have reached a study's start yet
            deleted &= self._seen_starts
        if not deleted:
            return

        archived = {item.state.start for item in self._archive.by_name(self._core.studies).values()}
        for start in deleted - archived:
            self.store.remove(start)
        for start in deleted & archived:
            for site, record in self.store.latest[start].items():
                self.store.set(start, site, self._for_archive(record))

        for acknowledged in self._acknowledged.values():
            for start in deleted:
                acknowledged.pop(start, None)

    async def _write(self) -> None:
        async with self._write_lock:
            await self._executor.to_thread(self.store.prepare_write())

    async def _write_or_report(self) -> None:
        try:
            await self._write()
        except OperatorError as error:  # the next sync tries again
            self._executor.report_fault("state", error)
