"""Asks the trainer to train finished studies alone, and shares each site's gain (``privacy.site_gains``)."""

import math
from pathlib import Path

import msgspec
from msgspec.structs import replace

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, NodeName, Version
from appliance.federation.runtime.handler import Context
from appliance.federation.storage.evaluations import EvaluationStore, LocalEvaluation
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.studies.endings import find_ending, is_training_site
from appliance.federation.studies.state import StudyState
from appliance.node.handlers.record_store import RecordStore
from appliance.node.handlers.site_records import RecordHandler, record_digest
from appliance.protocol.gain_reports import Figures, GainAck, GainRecord, GainReport
from appliance.protocol.model_metadata import Metrics
from appliance.site.alone_orders import AloneOrder, AloneResult

_decoder = msgspec.msgpack.Decoder(dict[NodeName, GainRecord])


class GainHandler(RecordHandler[GainRecord]):
    """Runs on the event loop."""

    def __init__(
        self, context: Context, directory: Path, *, evaluations: EvaluationStore, archive: StudyArchive
    ) -> None:
        super().__init__(context, RecordStore(directory, _decoder), archive)
        self._evaluations = evaluations

    # --- this site's records -----------------------------------------------------------------------------------------

    def list_orders(self) -> list[AloneOrder]:
        """Return an order for each study that lacks this site's figures, oldest first."""
        orders = [self._find_order(state) for state in self._core.studies.index.finished]
        return [order for order in orders if order is not None]

    def _find_order(self, state: StudyState) -> AloneOrder | None:
        node = self._core.node
        ending = find_ending(state)
        if ending is None or not is_training_site(state, node):
            return None

        record = self.store.get(state.start, node)
        if record is not None and record.ending != ending:  # an amendment has extended the study since
            record = None
        if record is not None and record.state != "failed":
            return None

        base = None if state.study.initial is None else state.initial.digest
        return AloneOrder(
            ending=ending,
            study=state.study,
            started_at=state.started_at,
            site=node,
            rounds=state.trained_rounds,
            base=base,
            awaits_base=base is not None and not self._models.has(base),
            has_failed=record is not None,
        )

    def expects_work(self) -> bool:
        """Return whether an open study that has begun may give this site work at any moment."""
        node = self._core.node
        for state in self._core.studies.unfinished():
            takes_part = state.approvals.get(node) and state.study.includes(node)
            if state.state == "open" and state.lineage.head is not None and takes_part:
                return True
        return False

    async def on_result(self, result: AloneResult) -> None:
        """Store the trainer's result durably, with the metrics of the study's own models. Raises OperatorError."""
        orders = {order.ending: order for order in self.list_orders()}
        order = orders.get(result.record.ending)
        if order is None:
            raise OperatorError("this site no longer trains that study alone")

        state = self._core.studies.by_name[order.study.name]
        self._set_own(state, complete_record(result, state, self._evaluations.get(order.study.name)))
        await self._write()

    def _is_current(self, start: str, record: GainRecord) -> bool:
        studies = self._core.studies
        name = studies.index.names_by_start[start]
        return record.ending == find_ending(studies.by_name[name])

    def _send_report(self, peer: NodeName, start: str, record: GainRecord) -> None:
        self._mesh.send(peer, GainReport(start=start, record=record))

    # --- the peers' records ------------------------------------------------------------------------------------------

    def on_message(self, peer: NodeName, message: GainReport | GainAck) -> None:
        """Raises RemoteError."""
        if isinstance(message, GainReport):
            self._on_report(peer, message)
        else:
            self._on_ack(peer, message.start, message.digest)

    def _on_report(self, peer: NodeName, report: GainReport) -> None:
        name = self._core.studies.index.names_by_start.get(report.start)
        if name is None:
            return  # this node's log is behind, or the study was deleted
        privacy = self._core.studies.by_name[name].study.privacy
        record = report.record
        if not privacy.shares_site_gains:
            raise RemoteError("gain report: its study has no privacy.site_gains")
        if record.state == "done" and record.samples < privacy.validation_minimum:
            raise RemoteError("gain report: it has too few samples")
        if not self._is_current(report.start, record):
            return  # one of the two logs is behind; if it is this node's, a later copy of the report is accepted

        # A site that was restored from an older backup may be unable to compute its figures again.
        known = self.store.get(report.start, peer)
        has_figures = known is not None and known.ending == record.ending and known.state == "done"
        if not has_figures:
            self.store.set(report.start, peer, record)

        # The peer repeats its report, so a later copy finds the record on the disk.
        if self.store.is_durable(report.start, peer):
            self._mesh.send(peer, GainAck(start=report.start, digest=record_digest(record)))


def complete_record(result: AloneResult, state: StudyState, evaluation: LocalEvaluation | None) -> GainRecord:
    """Add the global and the personalized model, with only those metrics that the site may share of training alone.

    All three are on the same rows, so the same rules on small classes hold for them.
    """
    record = result.record
    head = state.lineage.head
    if record.alone is None or evaluation is None or head is None:
        return record

    model = evaluation.model
    metrics = evaluation.metrics
    personalized = None
    gain = evaluation.gain
    if gain is not None and gain.model == head.digest:
        personalized = gain.own
        if model != gain.model:  # this site has missed the final evaluation
            model = gain.model
            metrics = gain.together

    if not _is_last_model(state, model):  # this site has missed the last rounds, or was restored from an older backup
        return record
    if not _has_same_rows(result, metrics):
        return GainRecord(ending=record.ending, state="other rows")

    watched = state.study.rounds.monitored_metric
    shareable = record.alone
    version = _find_version(state, model)
    record = replace(record, version=version, global_model=Figures.of_metrics(metrics, watched).limited_to(shareable))
    if personalized is None:
        return record
    return replace(record, personalized=Figures.of_metrics(personalized, watched).limited_to(shareable))


def _is_last_model(state: StudyState, model: Digest) -> bool:
    """A study that has ended without a final evaluation has last evaluated the model before its head."""
    entry = state.lineage.last_entry
    return entry is not None and model in (entry.digest, entry.base)


def _find_version(state: StudyState, model: Digest) -> Version | None:
    """Return the first version with a model. The entry of a final evaluation repeats the model before it."""
    return next((entry.version for entry in state.lineage.models if entry.digest == model), None)


def _has_same_rows(result: AloneResult, metrics: Metrics) -> bool:
    """Return False if the counts show that the script has chosen another validation set than in the study."""
    if metrics.samples not in (result.record.samples, result.reported_samples):
        return False
    return metrics.usual is None or result.majority is None or math.isclose(metrics.usual, result.majority)
