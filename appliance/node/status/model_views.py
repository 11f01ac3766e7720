"""Builds the views of models, of their evaluations, and of a lineage."""

from collections.abc import Collection
from datetime import datetime
from itertools import islice

from msgspec.structs import replace

from appliance.common.absence_reasons import SITE_ABSENCE_TEXTS
from appliance.common.ids import Digest, Version
from appliance.federation.storage.evaluations import LocalEvaluation
from appliance.federation.studies.provenance import epsilon_note
from appliance.federation.studies.state import Origin, StudyState
from appliance.node.status.privacy_views import (
    guarantee_view,
    local_metrics,
    pooled_metrics,
)
from appliance.node.status.revision_history import revision_number
from appliance.node.status.site_participation import absences
from appliance.node.status.site_results import round_results
from appliance.protocol.metric_noise import Margins
from appliance.protocol.metrics import ACCURACY
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.sdk.views.models import Coverage, EvaluationView, LineageEntry, LocalEvaluationView, ModelView


def model_view(head: GlobalModel, state: StudyState, wall_now: datetime) -> ModelView:
    accuracy = None
    loss = None
    metrics = state.lineage.tracker.get_metrics(head.digest)
    if metrics is not None:
        displayed, _ = pooled_metrics(state, head, metrics)
        accuracy = ACCURACY.get_value(displayed)
        loss = displayed.loss

    age_s = max(0.0, wall_now.timestamp() - head.committed_at)
    return ModelView(
        version=head.version,
        digest=head.digest,
        accuracy=accuracy,
        loss=loss,
        committed_s=age_s,
        rolled_back_to=head.rolled_back_to,
        because=head.because,
    )


def evaluation_view(state: StudyState | None, evaluated: tuple[GlobalModel, Metrics] | None) -> EvaluationView | None:
    if evaluated is None:
        return None
    model, metrics = evaluated
    displayed, margins = pooled_metrics(state, model, metrics)
    view = EvaluationView(version=model.version, metrics=displayed, margins=margins)
    if state is None:
        return view
    return replace(view, coverage=_find_coverage(state, model), has_small_class=_has_small_class(state, model))


def _has_small_class(state: StudyState, model: GlobalModel) -> bool:
    is_binary = state.initial.classes == 2 and not state.initial.is_multi_label
    if not is_binary or state.study.privacy.epsilon is not None:
        return False
    reports = state.progress.sites.reports.get(model.version, {})
    return any(report.metrics is not None and report.metrics.f1 is None for report in reports.values())


def _find_coverage(state: StudyState, model: GlobalModel) -> Coverage:
    entry = state.lineage.get_successor(model.version) or model
    reports = state.progress.sites.reports.get(model.version)
    if reports:
        sites = sum(1 for report in reports.values() if report.metrics is not None and report.metrics.samples)
    else:
        present = entry.updates or entry.members - len(entry.absent)
        records = state.progress.data.sites
        without_rows = {site for site, record in records.items() if record.state.lacks_validation}
        sites = present - len(without_rows - entry.absent.keys())

    if sites <= 1:
        return "one"
    return "some" if sites < entry.members else "all"


def local_evaluation_view(state: StudyState | None, evaluation: LocalEvaluation | None) -> LocalEvaluationView | None:
    if state is None or evaluation is None:
        return None

    versions = {model.digest: model.version for model in state.lineage.models}
    gain = evaluation.gain
    if gain is not None and gain.model in versions:
        return LocalEvaluationView(version=versions[gain.model], metrics=gain.together, gain=gain)

    version = versions.get(evaluation.model)
    if version is None:
        return None  # the evaluation is from a deleted study of the same name
    metrics, margins = local_metrics(state, evaluation.metrics)
    return LocalEvaluationView(version=version, metrics=metrics, margins=margins)


def lineage_view(
    state: StudyState,
    origin: Origin,
    stored: Collection[Digest],
    limit: int,
    evaluation: LocalEvaluation | None,
    *,
    version: Version | None = None,
) -> list[LineageEntry]:
    """Return the latest ``limit`` models of a lineage in their operator API form; 0 returns all.

    With ``version``, return only that one of them.
    """
    if state.study.is_summing:
        return []

    local_metrics_by_model = {} if evaluation is None else evaluation.answers
    models = state.lineage.models[-limit:]  # a limit of 0 slices from the start
    has_model = state.study.kind.has_model
    study_rounds = {}
    if has_model:
        newest_rounds = islice(state.study_rounds(), len(models))
        study_rounds = dict(newest_rounds)
    if version is not None:
        models = [model for model in models if model.version == version]

    def entry(model: GlobalModel) -> LineageEntry:
        metrics = state.lineage.get_metrics(model.version)
        margins: Margins = {}
        if metrics is not None:
            metrics, margins = pooled_metrics(state, model, metrics)

        site_metrics = local_metrics_by_model.get(model.digest)
        site_margins: Margins = {}
        if site_metrics is not None:
            site_metrics, site_margins = local_metrics(state, site_metrics)

        guarantee = guarantee_view(state, origin, model)
        epsilon = None
        if guarantee is not None and guarantee.epsilon:
            epsilon = guarantee.epsilon

        absent = {}
        if has_model:
            absent = {site: SITE_ABSENCE_TEXTS[reason] for site, reason in absences(state, model).items()}

        return LineageEntry(
            study=model.study,
            version=model.version,
            round=model.round,
            term=model.term,
            leader=model.leader,
            digest=model.digest,
            base=model.base,
            members=model.members,
            updates=model.updates,
            samples=model.samples,
            metrics=metrics,
            margins=margins,
            absent=absent,
            committed_at=model.committed_at,
            duration_s=model.duration_s,
            rolled_back_to=model.rolled_back_to,
            because=model.because,
            task=model.task,
            here=model.digest in stored,
            epsilon=epsilon,
            guarantee=guarantee,
            epsilon_spent=model.epsilon or None,
            epsilon_note=epsilon_note(state, origin) if guarantee else "",
            answer=site_metrics,
            answer_margins=site_margins,
            sites=round_results(state, model.version),
            training_s=model.times.training_s if model.times else None,
            transfer_s=model.times.transfer_s if model.times else None,
            waiting_s=model.waiting_s,
            study_round=study_rounds.get(model.version),
            revision=revision_number(state, model.round),
            study_digest=state.study_in(model.round).digest,
        )

    return [entry(model) for model in models]
