"""Builds the view of an archived study. It ignores the current members, because they may have changed since."""

from datetime import datetime

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.federation.storage.study_archive import ArchiveItem
from appliance.federation.studies.archival import ArchivedStudy
from appliance.federation.studies.provenance import epsilon_note
from appliance.federation.studies.state import Origin
from appliance.node.status.analysis_view import as_training
from appliance.node.status.data_views import with_data
from appliance.node.status.model_views import evaluation_view, model_view
from appliance.node.status.privacy_views import guarantee_view, spent_epsilon
from appliance.node.status.site_participation import site_participation
from appliance.node.status.study_findings import is_without_metrics
from appliance.node.status.study_progress import unapproved_sites
from appliance.sdk.views.studies import SiteView, StudyView


def describe_cause(record: ArchivedStudy) -> str:
    """Return a text such as "deleted by alpine"."""
    if record.by is None:
        return record.cause
    return f"{record.cause} by {record.by}"


def _describe_missing_file(item: ArchiveItem) -> str:
    """Return "the best model" or "the result" if the archive lacks that file, and otherwise ""."""
    state = item.state
    lineage = state.lineage
    if state.study.kind.has_model and lineage.best is not None:
        best, _ = lineage.best
        if not item.models.has(best.digest):
            return "the best model"

    if state.progress.analysis.has_result and not item.models.has(lineage.models[-1].digest):
        return "the result"
    return ""


def archived_view(name: str, item: ArchiveItem, origin: Origin, wall_now: datetime, history: VoterHistory) -> StudyView:
    state = item.state
    lineage = state.lineage
    analysis = state.progress.analysis
    has_model = state.study.kind.has_model

    cause = describe_cause(item.record)
    text = f"archived: {cause}"
    if missing := _describe_missing_file(item):
        text += f"; this node lacks {missing}"

    guarantee = None
    latest_model = None
    if has_model:
        guarantee = guarantee_view(state, origin, lineage.last_entry)
        if lineage.head is not None:
            latest_model = model_view(lineage.head, state, wall_now)

    sites = state.fixed_sites or sorted(state.approvals)
    site_views = dict.fromkeys(sites, SiteView(state="finished"))
    if not analysis.has_result:
        site_views |= unapproved_sites(state, sites)

    view = StudyView(
        name=name,
        state="finished",
        text=text,
        phrase=text,
        cause=f"it was {cause}",
        round=None if lineage.head is None else lineage.head.round,
        model=latest_model,
        metrics=None,
        best=evaluation_view(state, lineage.best),
        sites=site_views,
        watch=lineage.tracker.metric.name,
        better=lineage.tracker.metric.better,
        epsilon=spent_epsilon(state),
        has_program_epsilon=state.has_program_epsilon,
        is_without_metrics=is_without_metrics(state),
        guarantee=guarantee,
        epsilon_note=epsilon_note(state, origin) if guarantee else "",
        trained_rounds=state.trained_rounds if has_model else 0,
        max_rounds=state.study.rounds.last,
        is_analysis=not has_model,
        sums=analysis.sums,
        has_result=analysis.has_result,
        has_failed=analysis.has_failed,
        is_archived=True,
        revision=len(state.revisions),
        participation=site_participation(state, sites, history) if has_model else {},
    )
    return as_training(view, state) if state.study.is_summing else with_data(view, state)
