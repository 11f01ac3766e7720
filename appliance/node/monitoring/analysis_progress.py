"""The state of an analysis for display: its sites, and what it waits for."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from appliance.common.absence_reasons import ABSENCE_TEXTS, format_names
from appliance.common.ids import NodeName
from appliance.operator.views import SiteView, StallView
from appliance.rounds.study_state import StudyState
from appliance.rounds.study_state_machine import Studies

_SITE_WIDE_REASONS = frozenset(
    ABSENCE_TEXTS[reason] for reason in ("down", "stopped", "unreachable", "disk", "storage", "trainer", "hours")
)
"""The absences from one study's round that apply to every other study too."""


class AnalysisWait(NamedTuple):
    """The ``text`` of an approved analysis, and the study that it could overtake if that were paused."""

    text: str
    ahead: list[StudyState]


def latest_training(studies: Studies) -> StudyState | None:
    """Return the study that trained most recently. Unlike ``Studies.current``, it is never an analysis."""
    if studies.current is None or not studies.current.study.is_analysis:
        return studies.current
    entries = [each.lineage.last_entry for each in studies.by_name.values() if not each.study.is_analysis]
    newest = max(filter(None, entries), key=lambda entry: entry.round, default=None)
    return None if newest is None else studies.by_name[newest.study]


def analysis_site_views(
    sites: Collection[NodeName], round_sites: Mapping[NodeName, SiteView], *, is_current: bool
) -> dict[NodeName, SiteView]:
    """Return the states of an open analysis's sites, from those in the cluster's current round."""
    views = {site: round_sites.get(site, SiteView("waiting")) for site in sites}
    return {
        site: view if is_current or view.reason in _SITE_WIDE_REASONS else SiteView("waiting")
        for site, view in views.items()
    }


def describe_analysis(
    state: StudyState, sites: Mapping[NodeName, SiteView], current: StudyState | None, stall: StallView | None
) -> AnalysisWait:
    """Describe an open analysis that its sites have approved. ``current`` is the study whose turn it is."""
    next_sum = f"sum {state.progress.analysis.sums + 1}"
    if missing := [f"{site} ({view.reason})" for site, view in sites.items() if view.state == "missing"]:
        return AnalysisWait(f"is waiting for {format_names(missing)}", [])
    if current is state:
        return AnalysisWait(f"is running: {next_sum}", [])
    if stall is not None and stall.waits_for:
        return AnalysisWait(f"is waiting to retry {next_sum} with {format_names(stall.waits_for)}", [])
    if current is None or current.state != "open" or current.study.is_trial:
        return AnalysisWait("is next", [])
    name = current.study.name
    text = f"is queued behind {name}" if current.study.is_analysis else f"is waiting for the end of a round of {name}"
    return AnalysisWait(text, [current])
