"""Keeps each site's last failure with its study, and delivers the tracebacks that this site's operator releases.

Each node sends its own records to each peer, until that peer has stored them. A record therefore reaches a node that
was down, and stays readable while its site is down. A traceback goes only to its recipients.
"""

import asyncio
import math
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, NodeName, StudyName
from appliance.common.shell import format_command
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.runtime.job_dependencies import FailedWork
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.studies.state import StudyState
from appliance.node.handlers.bundles import BundleHandler
from appliance.node.handlers.failure_store import FailureStore
from appliance.protocol.failure_reports import (
    PRIVATE_REFUSAL,
    FailedRevision,
    FailureAck,
    FailureRecord,
    FailureReport,
    ReleasedTraceback,
    SiteFailure,
)
from appliance.protocol.model_metadata import INITIAL_MODEL

SYNC_INTERVAL_S = 2.0
MAX_REPORTS_PER_SYNC = 4
"""For each peer. A restarted node sends all of its records again, and must not use up its rate limit."""


class FailureHandler(Handler):
    """Runs on the event loop.

    Args:
        take_failed_work: returns this site's failures since the previous call.
    """

    def __init__(
        self,
        context: Context,
        directory: Path,
        *,
        take_failed_work: Callable[[], list[FailedWork]],
        bundles: BundleHandler,
        archive: StudyArchive,
    ) -> None:
        super().__init__(context)
        self.store = FailureStore(directory)
        self._take_failed_work = take_failed_work
        self._bundles = bundles
        self._archive = archive

        self._acknowledged: dict[NodeName, dict[str, FailureRecord]] = {}
        self._seen_starts: set[str] = set()
        self._next_sync_at = -math.inf
        self._write_lock = asyncio.Lock()

    def on_studies_changed(self) -> None:
        self._seen_starts.update(self._core.studies.index.names_by_start)

    def tick(self) -> None:
        for failed in self._take_failed_work():
            self._record(failed)

        now = self._clock()
        if now < self._next_sync_at or not (self.store.latest or self.store.has_unwritten):
            return
        self._next_sync_at = now + SYNC_INTERVAL_S

        self._remove_deleted()
        if self.store.has_unwritten and not self._write_lock.locked():
            self._executor.spawn(self._write_or_report())
        self._send_reports()

    # --- this site's records -----------------------------------------------------------------------------------------

    def _record(self, failed: FailedWork) -> None:
        order = failed.order
        state = self._core.studies.by_name.get(order.study.name)
        if state is None or state.started_at != order.started_at or order.kind == INITIAL_MODEL:
            return
        revision = _find_revision(state, order.study.digest)
        if revision is None:  # it has just been withdrawn
            return

        failure = SiteFailure(revision=revision, work=order.kind, round=order.study_round, problem=failed.problem.kind)
        if raised := failed.problem.failure:
            failure = replace(failure, exception=raised.exception)
            bundle = order.study.task.bundle or ""
            if self._bundles.location(bundle, raised.file, raised.line):
                file = self._bundles.read_cached(bundle).paths[raised.file]
                failure = replace(failure, file=file, line=raised.line)

        record = self.store.get(state.start, self._core.node)
        self._set_own(state, replace(record, failure=failure))

    async def release(self, study: StudyName, started_at: float, traceback: ReleasedTraceback) -> None:
        """Store a traceback, and send it to its recipients as soon as they are up. Raises OperatorError."""
        state = self._require_state(study)
        if state.started_at != started_at:
            raise OperatorError(f"the study {study} was deleted, and another one with its name was started")
        if state.study.privacy.epsilon is not None:
            raise OperatorError(f"{study} is a private study: {PRIVATE_REFUSAL}")

        record = self.store.get(state.start, self._core.node)
        self._set_own(state, replace(record, traceback=traceback))
        await self._write()

    def _set_own(self, state: StudyState, record: FailureRecord) -> None:
        self.store.set(state.start, self._core.node, record)
        self._next_sync_at = -math.inf  # a failure should arrive before the study finishes without this site

    def _send_reports(self) -> None:
        node = self._core.node
        starts = self._core.studies.index.names_by_start
        own = {start: sites[node] for start, sites in self.store.latest.items() if node in sites and start in starts}

        # A peer that was down may return from a backup.
        peers = self._consensus.live_peers().intersection(self._mesh.peers)
        self._acknowledged = {peer: self._acknowledged.get(peer, {}) for peer in sorted(peers)}

        for peer, acknowledged in self._acknowledged.items():
            due = [start for start, record in own.items() if acknowledged.get(start) != record.for_site(peer)]
            for start in due[-MAX_REPORTS_PER_SYNC:]:
                self._mesh.send(peer, FailureReport(start=start, record=own[start].for_site(peer)))

    def _on_ack(self, peer: NodeName, ack: FailureAck) -> None:
        acknowledged = self._acknowledged.get(peer)
        if acknowledged is None or ack.start not in self.store.latest:
            return

        sent = self.store.get(ack.start, self._core.node).for_site(peer)
        if ack.digest == sent.digest:
            acknowledged[ack.start] = sent
        else:  # an earlier report has overtaken a later one
            acknowledged.pop(ack.start, None)

    # --- the peers' records ------------------------------------------------------------------------------------------

    def on_message(self, peer: NodeName, message: FailureReport | FailureAck) -> None:
        """Raises RemoteError."""
        if isinstance(message, FailureReport):
            self._on_report(peer, message)
        else:
            self._on_ack(peer, message)

    def _on_report(self, peer: NodeName, report: FailureReport) -> None:
        record = report.record
        if record != record.for_site(self._core.node):
            raise RemoteError("failure report: its traceback is for other sites")

        if report.start not in self._core.studies.index.names_by_start:
            return  # this node's log is behind, or the study was deleted
        self.store.set(report.start, peer, record)

        # The peer repeats its report, so a later copy finds the record on the disk.
        if self.store.is_durable(report.start, peer):
            self._mesh.send(peer, FailureAck(start=report.start, digest=record.digest))

    def traceback(self, study: StudyName, site: NodeName) -> ReleasedTraceback:
        """Return the traceback that a site has released to this one. Raises OperatorError if there is none."""
        state = self._require_state(study)
        traceback = self.store.get(state.start, site).traceback
        if traceback is not None:
            return traceback

        if state.study.privacy.epsilon is not None:
            raise OperatorError(f"{study} is a private study: {PRIVATE_REFUSAL}")
        command = format_command(["p2pfl-node", "study", "traceback", study])
        raise OperatorError(
            f"this node has no traceback of {study} from {site}",
            remedy=f"the operator of {site} can release one, to the study's author only: {command}",
        )

    def _require_state(self, study: StudyName) -> StudyState:
        state = self._core.studies.by_name.get(study)
        if state is None:
            raise OperatorError(f"there is no study {study}", remedy="see p2pfl-node study list")
        return state

    # --- storage -----------------------------------------------------------------------------------------------------

    def _remove_deleted(self) -> None:
        """Remove the records of deleted studies. An archived study keeps its failures, but no traceback."""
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
                self.store.set(start, site, FailureRecord(failure=record.failure))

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


def _find_revision(state: StudyState, digest: Digest) -> FailedRevision | None:
    """Return the latest revision with this digest; None if there is none. A withdrawal repeats an earlier digest."""
    numbers = [number for number, each in enumerate(state.revisions, start=1) if each.study.digest == digest]
    if not numbers:
        return None
    proposer = state.revisions[numbers[0] - 1].by
    return FailedRevision(number=numbers[-1], digest=digest, by=proposer)
