"""The state of an analysis for display: its sites, and what it waits for."""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

from appliance.common.absence_reasons import ABSENCE_TEXTS, RESTORING_TEXT, Absence, format_names
from appliance.common.ids import NodeName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import StudyState
from appliance.node.status.formatting import pause_command
from appliance.node.status.study_findings import study_findings
from appliance.node.status.study_progress import describe_approvals, unapproved_sites, wait_command
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.studies import SiteView, StallView, StudyPhase, StudyView

_SITE_WIDE_REASONS = frozenset(
    ABSENCE_TEXTS[reason] for reason in ("down", "stopped", "unreachable", "disk", "storage", "trainer", "hours")
) | {RESTORING_TEXT}
"""The absences from one study's round that apply to every other study too."""


class _Wait(NamedTuple):
    """The ``text`` of an approved analysis, the study that runs instead, and the problem if that is a fault."""

    text: str
    ahead: tuple[StudyState, ...] = ()
    problems: tuple[ProblemView, ...] = ()


def analysis_view(
    core: NodeCore,
    state: StudyState,
    current: StudyState | None,
    round_sites: Mapping[NodeName, SiteView],
    wall_now: datetime,
    *,
    stall: StallView | None,
) -> StudyView:
    """Build the view of an analysis. ``current`` is the study whose turn it is, and ``round_sites`` are its sites."""
    members, progress, is_open = core.aggregator.membership.sites, state.progress.analysis, state.state == "open"
    names, needed = state.analysis_sites(members), core.required_sites(state)
    lacks = core.missing_approvals(state) if is_open else 0
    sites = _site_views(names, round_sites if is_open else {}, is_current=state is current)
    sites |= {} if progress.has_result else unapproved_sites(state, names)
    phase: StudyPhase = "waiting"
    ahead: Sequence[StudyState] = ()
    problems: Sequence[ProblemView] = study_findings(state, len(members))[0]
    if state.state != "open":
        phase, text = state.state, f"{state.state}: {state.state_reason}"
    elif needed > len(names):
        text = f"is waiting for more sites: it needs {needed}, but the cluster has {len(names)}"
    elif lacks:
        text = f"is waiting for approvals: it has {needed - lacks} of {needed}"
    else:
        phase = "training" if state is current else "waiting"
        text, ahead, problems = _describe_wait(state, sites, current, core.analysis_absences.get(state.digest, {}))
    return StudyView(
        name=state.study.name,
        state=phase,
        text=text,
        round=None if state.lineage.head is None else state.lineage.head.round,
        model=None,
        metrics=None,
        best=None,
        sites=sites,
        approvals="" if phase == "finished" else describe_approvals(sites),
        needs=needed,
        lacks=lacks,
        age_s=max(0.0, wall_now.timestamp() - state.started_at),
        cohort=list(names) if is_open else None,
        stall=None if problems else stall,
        rejection=core.rejections.repeated_reason(state),
        problems=[*problems],
        behind=[other.study.name for other in ahead],
        command=wait_command(state, ahead, names, lacks),
        is_analysis=True,
        sums=progress.sums,
        has_result=progress.has_result,
        has_failed=progress.has_failed,
    )


def _site_views(
    sites: Collection[NodeName], round_sites: Mapping[NodeName, SiteView], *, is_current: bool
) -> dict[NodeName, SiteView]:
    """Return the states of an open analysis's sites, from those in the cluster's current round."""
    views = {site: round_sites.get(site, SiteView("waiting")) for site in sites}
    return {
        site: view if is_current or view.reason in _SITE_WIDE_REASONS else SiteView("waiting")
        for site, view in views.items()
    }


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
    if missing := [f"{site} ({view.reason})" for site, view in sites.items() if view.state == "missing"]:
        return _Wait(f"is waiting for {format_names(missing)}")
    if current is state:
        return _Wait(f"is running: {next_sum}")
    if current is None or current.state != "open":
        return _Wait("is next")
    if state.lineage.head is not None:  # once it has begun, it gives up its turn only if it can't continue
        failed = [site for site, reason in absences.items() if reason in ("task", "privacy")]
        problems = () if absences and not failed else (_retry_problem(state, current, sites, failed),)
        return _Wait(f"is waiting to retry {next_sum}", (current,), problems)
    name = current.study.name
    text = f"is queued behind {name}" if current.study.is_analysis else f"is waiting for the end of a round of {name}"
    return _Wait("is next") if current.study.is_trial else _Wait(text, (current,))


def _retry_problem(
    state: StudyState, current: StudyState, sites: Collection[NodeName], failed: Collection[NodeName]
) -> ProblemView:
    name = state.study.name
    cause = f"the task of {format_names(failed)} failed" if failed else "a sum failed or missed rounds.deadline_s"
    slower = "" if failed else " If it shows no error, start the study with a longer deadline."
    return ProblemView(
        "analysis-interrupted",
        f"The analysis {name} was interrupted, and is retried later: {cause}.",
        f"The trainer's log on {format_names(failed or sites, 'or')} shows why. Correct it there, or stop {name}."
        f"{slower} To retry now, pause {current.study.name}.",
        pause_command([current.study.name]),
        study=name,
        on="any node",
        waits_for=sorted(failed),
    )
