"""Supplies the committed rounds to the ServerApp of each Flower study that this site has started.

The site's trainer runs the ServerApp. If that fails, or disagrees with a committed model, the study is paused.
"""

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from appliance.common.ids import NodeName
from appliance.common.problems import studies as table
from appliance.common.text_sanitizing import escape_unprintable
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.studies.state import StudyState
from appliance.node.handlers.operator_requests import RequestHandler
from appliance.node.status.problem_views import report
from appliance.protocol.metrics import ACCURACY, REPORTED_PROPORTIONS
from appliance.protocol.model_metadata import MAX_LOSS, GlobalModel, Metrics, SiteReport
from appliance.protocol.operator_requests import SetStudyState
from appliance.sdk.views.studies import StudyView
from appliance.site.work_orders import FollowedRound, FollowedStudy, ServerAppOutcome, SiteEvaluation
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import TRAINER_SERVICE_DIR
from appliance.task_types.registry import task_type

_MAGIC = b"p2pfl-node server apps 1\n"
_decoder = msgspec.msgpack.Decoder(dict[str, tuple[ServerAppOutcome, bool]])
_NOTES = {
    "agreed": "The ServerApp computes the study's model in every round. Its log and its files are in {}",
    "stopped": "The study ended before the ServerApp, whose models agree up to there. Its log is in {}",
    "failed": "The ServerApp stopped following the study, whose models may differ from Flower's: {}",
}
_ACCURACY_DIGITS = 12
"""Rounding to these restores an accuracy of 0, which a study stores as a tiny number."""

log = logging.getLogger(__name__)


class ServerAppHandler(Handler):
    """Durably stores each ServerApp's outcome, with whether it paused the study. Runs on the event loop."""

    def __init__(self, context: Context, requests: RequestHandler, path: Path) -> None:
        super().__init__(context)
        self._requests = requests
        self._path = path
        self._outcomes: dict[str, tuple[ServerAppOutcome, bool]] = read_or_default(
            default={}, path=path, magic=_MAGIC, decode=_decoder.decode
        )
        # A ServerApp that restarts needs all models again.
        self._core.retention.retains_all_models = self._needs_server_app

    @property
    def outcomes(self) -> Mapping[str, tuple[ServerAppOutcome, bool]]:
        """The outcomes by ``start_id``. A change replaces the mapping."""
        return self._outcomes

    def _needs_server_app(self, state: StudyState) -> bool:
        """Return whether this site must still run the study's ServerApp."""
        task = state.study.task
        node = self._core.node
        is_own_app = task_type(task).has_server_app and state.started_by == node
        is_pending = state.start not in self._outcomes
        if not is_own_app or not is_pending:
            return False

        is_approved = bool(state.approvals.get(node))
        return is_approved and not state.study.is_evaluation_only

    def list_server_apps(self) -> list[FollowedStudy]:
        """Return the studies whose ServerApp has not ended."""
        return [self._describe(state) for state in self._core.retention.studies_retained_in_full(self._core.studies)]

    def _describe(self, state: StudyState) -> FollowedStudy:
        """Return a study with the model and the metrics of each training round. Round 0 is the base of round 1."""
        round_by_version = dict(state.study_rounds())
        stored = self._core.stored
        reports = state.progress.sites.reports  # by the version that a round started from
        is_finished = state.state == "finished"

        rounds: list[FollowedRound] = []
        for model in state.lineage.models:
            number = round_by_version[model.version]
            if number is None:  # no training round has produced this model
                if len(rounds) > 1:
                    continue  # a rollback
                number = 0
            if number > len(rounds):
                break  # the lineage has dropped a round

            metrics = None
            evaluations = None
            is_evaluated = is_finished or model is not state.lineage.head
            if is_evaluated:
                metrics = _metrics_by_name(state.lineage.get_metrics(model.version))
                evaluations = _evaluations(_evaluation_reports(state, model))

            weights = None
            if training_reports := reports.get(model.version - 1):
                trained = state.study.of_training_sites(training_reports)
                weights = {site: report.samples for site, report in trained.items()}

            followed = FollowedRound(
                model=model.digest,
                is_stored=model.digest in stored,
                metrics=metrics,
                absent=tuple(sorted(model.absent)),
                weights=weights,
                evaluations=evaluations,
            )
            del rounds[number:]  # a later model replaces an earlier model of the same round
            rounds.append(followed)

        if len(rounds) == 1 and not is_finished:
            rounds = [replace(rounds[0], metrics=None, evaluations=None)]
        return FollowedStudy(
            study=state.study,
            id=state.start,
            is_finished=is_finished,
            rounds=rounds,
            sites=state.initial_sites,
        )

    async def on_outcome(self, outcome: ServerAppOutcome) -> None:
        """Store how a ServerApp has ended, and pause its study after a failure.

        Raises OperatorError if the study can't be paused at the moment.
        """
        states = {state.start: state for state in self._core.studies.by_name.values()}
        state = states.get(outcome.id)
        if state is None or not self._needs_server_app(state):
            return

        is_paused = False
        if outcome.kind == "failed":
            log.warning("study %s: %s", state.study.name, escape_unprintable(outcome.text))
            if state.state == "open" and outcome.may_pause is not False:
                await self._requests.submit(SetStudyState(study=state.study.name, to="pause"))
            current = self._core.studies.by_name.get(state.study.name, state)
            is_paused = current.state == "paused" and outcome.may_pause is not False

        # Drop the outcomes of deleted studies.
        outcomes = {study_id: record for study_id, record in self._outcomes.items() if study_id in states}
        outcomes[outcome.id] = (outcome, is_paused)
        await asyncio.to_thread(write_checksummed, self._path, _MAGIC, msgspec.msgpack.encode(outcomes))
        self._outcomes = outcomes

    def annotate(self, view: StudyView) -> StudyView:
        """Add the state of the ServerApp to a study's view."""
        state = self._core.studies.by_name[view.name]
        if self._needs_server_app(state):
            notes = list(view.notes)
            if state.state == "finished":
                notes.append("This site's trainer has not finished running the ServerApp.")
            return replace(view, server_app="running", notes=notes)

        study_id = state.start
        if study_id not in self._outcomes:
            return view

        outcome, has_paused = self._outcomes[study_id]
        lines = [outcome.text] if outcome.kind == "failed" else outcome.text.split("\n")
        text, *remarks = map(escape_unprintable, lines)
        if has_paused and state.state == "paused":
            problem = report(table.SERVER_APP_FAILED, study=view.name, reason=text)
            return replace(view, server_app="failed", problems=[*view.problems, problem])

        kind = "overruled" if has_paused else outcome.kind
        note = _NOTES[outcome.kind].format(text)
        if text.startswith(f"{TRAINER_SERVICE_DIR}/"):
            note += " (readable with sudo)"
        return replace(view, server_app=kind, notes=[*view.notes, note, *remarks])


def _evaluation_reports(state: StudyState, model: GlobalModel) -> Mapping[NodeName, SiteReport] | None:
    """Return the reports of the round that evaluated a model. A last model is not evaluated again if it is known."""
    reports = state.progress.sites.reports
    if model is not state.lineage.head:
        return reports.get(model.version)

    for earlier in reversed(state.lineage.models):
        if earlier.digest == model.digest and earlier.version in reports:
            return reports[earlier.version]
    return None


def _evaluations(reports: Mapping[NodeName, SiteReport] | None) -> dict[NodeName, SiteEvaluation | None] | None:
    """Return ``FollowedRound.evaluations``, given the reports of the round that evaluated the model."""
    if not reports:
        return None

    evaluations: dict[NodeName, SiteEvaluation | None] = dict.fromkeys(reports)
    for site, site_report in reports.items():
        if site_report.metrics is not None and site_report.metrics.samples:
            values = _reported_values(site_report.metrics)
            evaluations[site] = SiteEvaluation(samples=site_report.metrics.samples, metrics=values)
    return evaluations


def _reported_values(metrics: Metrics) -> dict[str, float]:
    """Return a site's metrics by name, without the values that its node has substituted for NaN or clipped."""
    values = {name: value for name, value in _metrics_by_name(metrics).items() if abs(value) < MAX_LOSS}
    if "accuracy" in values:
        values["accuracy"] = round(values["accuracy"], _ACCURACY_DIGITS)
        if "loss" not in values and not values["accuracy"]:  # a diverged model, whose accuracy may have been NaN
            del values["accuracy"]
    return values


def _metrics_by_name(metrics: Metrics | None) -> dict[str, float]:
    """Return the metrics that have a value, under the names with which a program reports them."""
    if metrics is None:
        return {}

    values = {name: getattr(metrics, field) for name, field in REPORTED_PROPORTIONS.items()}
    values["loss"] = metrics.loss
    values["accuracy"] = ACCURACY.get_value(metrics)
    values.update(metrics.own)
    return {name: value for name, value in values.items() if value is not None}
