"""Builds the views of models, of their evaluations, and of a lineage."""

from collections.abc import Collection
from datetime import datetime
from itertools import islice

from appliance.common.absence_reasons import SITE_ABSENCE_TEXTS
from appliance.common.ids import Digest
from appliance.federation.storage.evaluations import LocalEvaluation
from appliance.federation.studies.provenance import epsilon_note
from appliance.federation.studies.state import Origin, StudyState
from appliance.node.status.privacy_views import (
    guarantee_view,
    local_metrics,
    pooled_metrics,
)
from appliance.node.status.site_participation import absences
from appliance.node.status.site_results import site_results
from appliance.protocol.metrics import ACCURACY
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.sdk.views.models import EvaluationView, LineageEntry, LocalEvaluationView, ModelView


def model_view(head: GlobalModel, state: StudyState, wall_now: datetime) -> ModelView:
    if (metrics := state.lineage.tracker.get_metrics(head.digest)) is not None:
        metrics, _ = pooled_metrics(state, head, metrics)
    accuracy, loss = (None, None) if metrics is None else (ACCURACY.get_value(metrics), metrics.loss)
    age_s = max(0.0, wall_now.timestamp() - head.committed_at)
    return ModelView(head.version, head.digest, accuracy, loss, age_s, head.rolled_back_to, head.because)


def evaluation_view(state: StudyState | None, evaluated: tuple[GlobalModel, Metrics] | None) -> EvaluationView | None:
    return None if evaluated is None else EvaluationView(evaluated[0].version, *pooled_metrics(state, *evaluated))


def local_evaluation_view(state: StudyState | None, evaluation: LocalEvaluation | None) -> LocalEvaluationView | None:
    if state is None or evaluation is None:
        return None
    versions = {model.digest: model.version for model in state.lineage.models}
    if evaluation.gain is not None and evaluation.gain.model in versions:
        return LocalEvaluationView(versions[evaluation.gain.model], evaluation.gain.together, evaluation.gain)
    version = versions.get(evaluation.model)
    if version is None:
        return None  # the evaluation is from a deleted study of the same name
    metrics, margins = local_metrics(state, evaluation.metrics)
    return LocalEvaluationView(version, metrics, margins=margins)


def lineage_view(
    state: StudyState, origin: Origin, stored: Collection[Digest], limit: int, evaluation: LocalEvaluation | None
) -> list[LineageEntry]:
    """Return the latest ``limit`` models of a lineage in their operator API form; 0 returns all."""
    answers = {} if evaluation is None else evaluation.answers
    models, has_model = state.lineage.models[-limit:], state.study.kind.has_model
    study_rounds = dict(islice(state.study_rounds(), len(models))) if has_model else {}

    def entry(model: GlobalModel) -> LineageEntry:
        metrics, answer = state.lineage.get_metrics(model.version), answers.get(model.digest)
        metrics, margins = (None, {}) if metrics is None else pooled_metrics(state, model, metrics)
        answer, answer_margins = (None, {}) if answer is None else local_metrics(state, answer)
        guarantee = guarantee_view(state, origin, model)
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
            absent={site: SITE_ABSENCE_TEXTS[why] for site, why in absences(state, model).items()} if has_model else {},
            committed_at=model.committed_at,
            duration_s=model.duration_s,
            rolled_back_to=model.rolled_back_to,
            because=model.because,
            task=model.task,
            here=model.digest in stored,
            epsilon=None if guarantee is None else guarantee.epsilon or None,
            guarantee=guarantee,
            epsilon_spent=model.epsilon or None,
            epsilon_note=epsilon_note(state, origin) if guarantee else "",
            answer=answer,
            answer_margins=answer_margins,
            sites=site_results(state, model.version),
            training_s=model.times.training_s if model.times else None,
            transfer_s=model.times.transfer_s if model.times else None,
            waiting_s=model.waiting_s,
            study_round=study_rounds.get(model.version),
        )

    return [entry(model) for model in models]
