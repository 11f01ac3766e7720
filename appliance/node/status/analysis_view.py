"""The state of an analysis for display: its sites, and what it waits for."""

from collections.abc import Mapping

from msgspec.structs import replace

from appliance.common.data_problems import TABLE_FAILURES
from appliance.common.ids import NodeName
from appliance.common.problems import studies as table
from appliance.federation.studies import runnable
from appliance.federation.studies.state import StudyState
from appliance.node.status.formatting import describe_busy_sites
from appliance.node.status.study_findings import pause_problems
from appliance.node.status.study_progress import (
    STARTING_PHRASE,
    UPGRADE_PHRASE,
    StudyContext,
    base_view,
    describe_conflict,
    describe_missing,
    unapproved_sites,
)
from appliance.protocol.stored_texts import parse_cause
from appliance.sdk.views.status import NodeView
from appliance.sdk.views.studies import SiteView, StudyPhase, StudyView


def analysis_view(context: StudyContext, state: StudyState, nodes: Mapping[NodeName, NodeView]) -> StudyView:
    """Build the view of an analysis."""
    core = context.core
    progress = state.progress.analysis
    is_open = state.state == "open"
    names = state.sites(core.aggregator.membership.sites)
    needed = runnable.sites_needed(state, core.membership.sites)

    round_sites = context.sites.get(state.study.name, {})
    sites = {site: round_sites.get(site, SiteView("waiting")) for site in names}
    if not progress.has_result:
        sites |= unapproved_sites(state, names)

    phase: StudyPhase = "waiting"
    step = ""
    problems = []
    if state.state != "open":
        phase = state.state
        phrase = f"{phase}: {state.state_reason}"
        problems = list(pause_problems(state, table.ANALYSIS_PAUSED))
    elif context.is_upgrade_blocked:
        phrase = UPGRADE_PHRASE
    elif state.awaits_initial_model:
        phrase = f"waiting for {state.started_by} to create the initial model from the totals"
    elif needed > len(names):
        phrase = f"waiting for more sites: it needs {needed}, but the cluster has {len(names)}"
    elif missing_approvals := runnable.missing_approvals(state, core.membership.sites):
        phrase = f"waiting for approvals: it has {needed - missing_approvals} of {needed}"
    else:
        sites |= _unready_sites(state, sites, nodes)
        phrase = describe_conflict(core, state) or describe_missing(sites)
        if state.lineage.head is None:
            phrase = phrase or STARTING_PHRASE
        elif state.study.name not in core.board.conflicts:
            phase = "training"

    if not phrase:
        step = f"sum {progress.sums + 1}"
        phrase = f"summing before its loop: {step}" if state.study.is_summing else f"running: {step}"
        if busy := describe_busy_sites(sites):
            phrase += f"; {busy}"

    view = base_view(context, state, phase, phrase, sites=sites, members=names)
    view = replace(
        view,
        step=step,
        cause="" if is_open else parse_cause(state.state_reason),
        cohort=list(names) if is_open else None,
        problems=problems,
        is_analysis=True,
        sums=progress.sums,
        has_result=progress.has_result,
        has_failed=progress.has_failed,
    )
    return as_training(view, state) if state.study.is_summing else view


def as_training(view: StudyView, state: StudyState) -> StudyView:
    """Return the view of a script's sums as that of a training that has no model yet."""
    study = state.study.as_approved
    sites = dict(view.sites)
    for site in filter(study.includes, study.validation_sites):
        sites[site] = SiteView("waiting")
    return replace(
        view,
        sites=sites | unapproved_sites(state, sites.keys() - view.sites.keys()),
        is_analysis=False,
        is_summing=True,
        has_result=False,
        watch=study.rounds.watch,
        better=study.rounds.monitored_metric.better,
        max_rounds=study.rounds.last,
        only_judges=study.is_evaluation_only,
        validation_only=list(study.validation_sites),
        named_sites=sorted(study.privacy.sites or ()),
    )


def _unready_sites(
    state: StudyState, sites: Mapping[NodeName, SiteView], nodes: Mapping[NodeName, NodeView]
) -> dict[NodeName, SiteView]:
    """Return the sites whose data does not suit the analysis. They are also missing between its attempts."""
    unready = {}
    for site, view in sites.items():
        problem = nodes.get(site, NodeView()).readiness_problems.get(state.study.name)
        if view.absence is None and problem in TABLE_FAILURES:
            unready[site] = SiteView.missing("task")
    return unready
