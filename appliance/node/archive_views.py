"""Builds the view of an archived study. It ignores the current members, because they may have changed since."""

from datetime import datetime

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.federation.storage.study_archive import ArchiveItem
from appliance.federation.studies.archival import ArchivedStudy
from appliance.federation.studies.provenance import epsilon_note
from appliance.federation.studies.state import Origin
from appliance.node.status.model_views import evaluation_view, model_view
from appliance.node.status.privacy_views import guarantee_view, spent_epsilon
from appliance.node.status.site_participation import site_participation
from appliance.node.status.study_progress import unapproved_sites
from appliance.sdk.views.studies import SiteView, StudyView


def describe_cause(record: ArchivedStudy) -> str:
    """Return a text such as "deleted by alpine"."""
    return record.cause + ("" if record.by is None else f" by {record.by}")


def archived_view(name: str, item: ArchiveItem, origin: Origin, wall_now: datetime, history: VoterHistory) -> StudyView:
    state, lineage, analysis = item.state, item.state.lineage, item.state.progress.analysis
    has_model, cause = state.study.kind.has_model, describe_cause(item.record)
    sites = state.fixed_sites or sorted(state.approvals)
    text = f"archived: {cause}"
    if has_model and lineage.best is not None and not item.models.has(lineage.best[0].digest):
        text += "; this node lacks the best model"
    elif analysis.has_result and not item.models.has(lineage.models[-1].digest):
        text += "; this node lacks the result"
    guarantee = guarantee_view(state, origin, lineage.last_entry) if has_model else None
    return StudyView(
        name=name,
        state="finished",
        text=text,
        phrase=text,
        cause=f"it was {cause}",
        round=None if lineage.head is None else lineage.head.round,
        model=model_view(lineage.head, state, wall_now) if has_model and lineage.head is not None else None,
        metrics=None,
        best=evaluation_view(state, lineage.best),
        sites=dict.fromkeys(sites, SiteView("finished"))
        | ({} if analysis.has_result else unapproved_sites(state, sites)),
        watch=lineage.tracker.metric.name,
        better=lineage.tracker.metric.better,
        epsilon=spent_epsilon(state),
        guarantee=guarantee,
        epsilon_note=epsilon_note(state, origin) if guarantee else "",
        trained_rounds=state.trained_rounds if has_model else 0,
        max_rounds=state.study.rounds.last,
        is_analysis=not has_model,
        sums=analysis.sums,
        has_result=analysis.has_result,
        has_failed=analysis.has_failed,
        is_archived=True,
        participation=site_participation(state, sites, history) if has_model else {},
    )
