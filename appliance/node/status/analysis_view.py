"""The state of an analysis for display: its sites, and what it waits for."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from appliance.common.absence_reasons import Absence, format_names
from appliance.common.ids import NodeName
from appliance.common.problems import studies as table
from appliance.federation.studies.state import StudyState
from appliance.node.status.problem_views import report
from appliance.node.status.study_findings import pause_problems
from appliance.node.status.study_progress import (
    StudyContext,
    base_view,
    describe_missing,
    study_sites,
    unapproved_sites,
)
from appliance.protocol.stored_texts import parse_cause
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.studies import SiteView, StudyPhase, StudyView


class _Wait(NamedTuple):
    """The ``phrase`` of an approved analysis, the study that runs instead, and the problem if that is a fault."""

    phrase: str
    ahead: tuple[StudyState, ...] = ()
    problems: tuple[ProblemView, ...] = ()
    step: str = ""


def analysis_view(context: StudyContext, state: StudyState) -> StudyView:
    """Build the view of an analysis."""
    core, progress, is_open = context.core, state.progress.analysis, state.state == "open"
    names, needed = state.sites(core.aggregator.membership.sites), core.scheduler.sites_needed(state)
    sites = study_sites(names, context.sites if is_open else {}, is_current=state is context.current)
    sites |= {} if progress.has_result else unapproved_sites(state, names)
    phase: StudyPhase = "waiting"
    if state.state != "open":
        phase = state.state
        wait = _Wait(f"{phase}: {state.state_reason}", problems=(*pause_problems(state, table.ANALYSIS_PAUSED),))
    elif needed > len(names):
        wait = _Wait(f"waiting for more sites: it needs {needed}, but the cluster has {len(names)}")
    elif lacks := core.scheduler.missing_approvals(state):
        wait = _Wait(f"waiting for approvals: it has {needed - lacks} of {needed}")
    else:
        phase = "training" if state is context.current else "waiting"
        wait = _describe_wait(state, sites, context.current, core.analysis_absences.get(state.digest, {}))
    view = base_view(context, state, phase, wait.phrase, sites=sites, members=names, ahead=wait.ahead)
    return replace(
        view,
        step=wait.step,
        cause="" if is_open else parse_cause(state.state_reason),
        cohort=list(names) if is_open else None,
        stall=None if wait.problems else view.stall,
        problems=[*wait.problems],
        is_analysis=True,
        sums=progress.sums,
        has_result=progress.has_result,
        has_failed=progress.has_failed,
    )


def _describe_wait(
    state: StudyState,
    sites: Mapping[NodeName, SiteView],
    current: StudyState | None,
    absences: Mapping[NodeName, Absence],
) -> _Wait:
    """Describe an open analysis that its sites have approved.

    Args:
        current: the study whose turn it is.
        absences: those of the analysis's last turn; empty if this node has not seen it.
    """
    next_sum = f"sum {state.progress.analysis.sums + 1}"
    if missing := describe_missing(sites):
        return _Wait(missing)
    if current is state:
        return _Wait(f"running: {next_sum}", step=next_sum)
    if current is None or current.state != "open":
        return _Wait("next")
    if state.lineage.head is not None:  # once it has begun, it gives up its turn only if it can't continue
        failed = [site for site, reason in absences.items() if reason in ("task", "privacy")]
        problems = () if absences and not failed else (_retry_problem(state, current, sites, failed),)
        return _Wait(f"waiting to retry {next_sum}", (current,), problems)
    name = current.study.name
    is_queued = current.study.kind.runs_between_rounds
    phrase = f"queued behind {name}" if is_queued else f"waiting for the end of a round of {name}"
    return _Wait("next") if current.study.is_trial else _Wait(phrase, (current,))


def _retry_problem(
    state: StudyState, current: StudyState, sites: Collection[NodeName], failed: Collection[NodeName]
) -> ProblemView:
    return report(
        table.ANALYSIS_TASK_FAILED if failed else table.ANALYSIS_SUM_FAILED,
        study=state.study.name,
        waits_for=sorted(failed),
        failed=format_names(failed) if failed else "",
        sites=format_names(failed or sites, "or"),
        other=current.study.name,
    )
