"""Keeps each site's last failure with its study, and delivers the tracebacks that this site's operator releases.

A traceback goes only to its recipients.
"""

from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, NodeName, StudyName
from appliance.common.shell import format_command
from appliance.federation.runtime.handler import Context
from appliance.federation.runtime.job_dependencies import FailedWork
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.studies.state import StudyState
from appliance.node.handlers.bundles import BundleHandler
from appliance.node.handlers.record_store import RecordStore
from appliance.node.handlers.site_records import RecordHandler, record_digest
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

_decoder = msgspec.msgpack.Decoder(dict[NodeName, FailureRecord])


class FailureHandler(RecordHandler[FailureRecord]):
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
        super().__init__(context, RecordStore(directory, _decoder), archive)
        self._take_failed_work = take_failed_work
        self._bundles = bundles

    def tick(self) -> None:
        for failed in self._take_failed_work():
            self._record(failed)
        super().tick()

    def find_record(self, state: StudyState, site: NodeName) -> FailureRecord:
        """Return a site's record, which is empty if there is none."""
        return self.store.get(state.start, site) or FailureRecord()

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

        record = self.find_record(state, self._core.node)
        self._set_own(state, replace(record, failure=failure))

    async def release(self, study: StudyName, started_at: float, traceback: ReleasedTraceback) -> None:
        """Store a traceback, and send it to its recipients as soon as they are up. Raises OperatorError."""
        state = self._require_state(study)
        if state.started_at != started_at:
            raise OperatorError(f"the study {study} was deleted, and another one with its name was started")
        if state.study.privacy.epsilon is not None:
            raise OperatorError(f"{study} is a private study: {PRIVATE_REFUSAL}")

        record = self.find_record(state, self._core.node)
        self._set_own(state, replace(record, traceback=traceback))
        await self._write()

    def _send_report(self, peer: NodeName, start: str, record: FailureRecord) -> None:
        self._mesh.send(peer, FailureReport(start=start, record=record))

    def _for_peer(self, record: FailureRecord, peer: NodeName) -> FailureRecord:
        return record.for_site(peer)

    def _for_archive(self, record: FailureRecord) -> FailureRecord:
        return FailureRecord(failure=record.failure)

    # --- the peers' records ------------------------------------------------------------------------------------------

    def on_message(self, peer: NodeName, message: FailureReport | FailureAck) -> None:
        """Raises RemoteError."""
        if isinstance(message, FailureReport):
            self._on_report(peer, message)
        else:
            self._on_ack(peer, message.start, message.digest)

    def _on_report(self, peer: NodeName, report: FailureReport) -> None:
        record = report.record
        if record != record.for_site(self._core.node):
            raise RemoteError("failure report: its traceback is for other sites")

        if report.start not in self._core.studies.index.names_by_start:
            return  # this node's log is behind, or the study was deleted
        self.store.set(report.start, peer, record)

        # The peer repeats its report, so a later copy finds the record on the disk.
        if self.store.is_durable(report.start, peer):
            self._mesh.send(peer, FailureAck(start=report.start, digest=record_digest(record)))

    def traceback(self, study: StudyName, site: NodeName) -> ReleasedTraceback:
        """Return the traceback that a site has released to this one. Raises OperatorError if there is none."""
        state = self._require_state(study)
        traceback = self.find_record(state, site).traceback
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


def _find_revision(state: StudyState, digest: Digest) -> FailedRevision | None:
    """Return the latest revision with this digest; None if there is none. A withdrawal repeats an earlier digest."""
    numbers = [number for number, each in enumerate(state.revisions, start=1) if each.study.digest == digest]
    if not numbers:
        return None
    proposer = state.revisions[numbers[0] - 1].by
    return FailedRevision(number=numbers[-1], digest=digest, by=proposer)
