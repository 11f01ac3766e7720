"""The state of an analysis for display: its sites, and what it waits for."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from appliance.common.absence_reasons import Absence, format_names
from appliance.common.data_problems import TABLE_FAILURES
from appliance.common.ids import NodeName
from appliance.common.problems import studies as table
from appliance.federation.studies import runnable
from appliance.federation.studies.state import StudyState
from appliance.node.status.problem_views import report
from appliance.node.status.study_findings import pause_problems
from appliance.node.status.study_progress import (
    UPGRADE_PHRASE,
    StudyContext,
    base_view,
    describe_missing,
    find_conflict,
    study_sites,
    unapproved_sites,
)
from appliance.protocol.stored_texts import parse_cause
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import NodeView
from appliance.sdk.views.studies import SiteView, StudyPhase, StudyView


class _Wait(NamedTuple):
    """What an analysis is doing or waiting for.

    Attributes:
        phrase, step: the values of the ``StudyView`` fields with these names.
        ahead: the study that runs instead of the analysis, if any.
        problems: the problem that causes the wait; empty if the wait is normal.
    """

    phrase: str
    ahead: tuple[StudyState, ...] = ()
    problems: tuple[ProblemView, ...] = ()
    step: str = ""


def analysis_view(context: StudyContext, state: StudyState, nodes: Mapping[NodeName, NodeView]) -> StudyView:
    """Build the view of an analysis."""
    core = context.core
    progress = state.progress.analysis
    is_open = state.state == "open"
    names = state.sites(core.aggregator.membership.sites)
    needed = runnable.sites_needed(state, core.membership.sites)

    round_sites = context.sites if is_open else {}
    sites = study_sites(names, round_sites, is_current=state is context.current)
    if not progress.has_result:
        sites |= unapproved_sites(state, names)

    phase: StudyPhase = "waiting"
    if state.state != "open":
        phase = state.state
        problems = tuple(pause_problems(state, table.ANALYSIS_PAUSED))
        wait = _Wait(phrase=f"{phase}: {state.state_reason}", problems=problems)
    elif context.is_upgrade_blocked:
        wait = _Wait(UPGRADE_PHRASE)
    elif needed > len(names):
        wait = _Wait(f"waiting for more sites: it needs {needed}, but the cluster has {len(names)}")
    elif missing_approvals := runnable.missing_approvals(state, core.membership.sites):
        approvals = needed - missing_approvals
        wait = _Wait(f"waiting for approvals: it has {approvals} of {needed}")
    else:
        if state is context.current:
            phase = "training"
        sites |= _unready_sites(state, sites, nodes)
        round_ = core.board.rounds.get(state.study.name)
        absences = {} if round_ is None else core.membership.absent(round_)
        wait = _describe_wait(state, sites, context.current, absences)
        if conflict := find_conflict(context, state):
            holder, phrase = conflict
            wait = _Wait(phrase=phrase, ahead=(holder,))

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


def _describe_wait(
    state: StudyState,
    sites: Mapping[NodeName, SiteView],
    current: StudyState | None,
    absences: Mapping[NodeName, Absence],
) -> _Wait:
    """Describe an open analysis that its sites have approved.

    Args:
        current: the study whose turn it is.
        absences: the sites that were absent in the analysis's last turn; empty if this node has not seen that turn.
    """
    next_sum = f"sum {state.progress.analysis.sums + 1}"
    if missing := describe_missing(sites):
        return _Wait(missing)
    if current is state:
        return _Wait(phrase=f"running: {next_sum}", step=next_sum)
    if current is None or current.state != "open":
        return _Wait("next")

    has_begun = state.lineage.head is not None
    if has_begun:  # an analysis that has begun gives up its turn only if it can't continue
        phrase = f"waiting to retry {next_sum}"
        failed = [site for site, reason in absences.items() if reason in ("task", "privacy")]
        if absences and not failed:
            return _Wait(phrase=phrase, ahead=(current,))
        problem = _retry_problem(state, current, sites, failed)
        return _Wait(phrase=phrase, ahead=(current,), problems=(problem,))

    if current.study.is_trial:
        return _Wait("next")
    if current.study.kind.runs_between_rounds:
        return _Wait(phrase=f"queued behind {current.study.name}", ahead=(current,))
    return _Wait(phrase=f"waiting for the end of a round of {current.study.name}", ahead=(current,))


def _retry_problem(
    state: StudyState, current: StudyState, sites: Collection[NodeName], failed: Collection[NodeName]
) -> ProblemView:
    """Report that an analysis must retry a sum. ``failed`` is empty if no site is known to be the cause."""
    problem = table.ANALYSIS_TASK_FAILED if failed else table.ANALYSIS_SUM_FAILED
    return report(
        problem,
        study=state.study.name,
        waits_for=sorted(failed),
        failed=format_names(failed) if failed else "",
        sites=format_names(failed or sites, "or"),
        other=current.study.name,
    )
