"""Shows whose agreement a study needs, because its sum would differ from an earlier one by only that site."""

import dataclasses
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.repeated_sums import Exposure
from appliance.federation.studies.state import StudyState
from appliance.sdk.views.studies import ExposureView, StudyView


def with_exposures(view: StudyView, state: StudyState, core: NodeCore) -> StudyView:
    """Add the sites that an approved study waits for, and show it as waiting if only their decision is missing."""
    if state.state != "open" or view.lacks or not core.studies.may_repeat_sum(state):
        return view
    plan = core.studies.build_plan(state)
    if not plan.comparisons:
        return view

    members = core.aggregator.membership.sites
    approvers = state.approvers(state.sites(members))
    is_held = core.studies.awaits_agreement(state, members)
    able = approvers if is_held or not plan.uses_secagg else _present_sites(view)
    exposures = _views(plan.find_exposures(plan.expected_cohort(able, members), members))

    # An approving site that the sum would lack is only absent, and the study continues when it returns.
    deciding = [each for each in exposures if not each.is_left_out or each.site not in approvers]
    if not deciding:
        return replace(view, exposures=exposures)

    name = state.study.name
    sites = [each.site for each in deciding]
    can_agree = members.issuperset(sites)
    phrase = f"waiting for {format_names(sites)} to agree, because {deciding[0].reason}"
    if refusing := [site for site in sites if state.approvals.get(site) is False]:
        phrase += f"; refused by {format_names(refusing)}"
    return replace(
        view,
        exposures=exposures,
        state="waiting",
        phrase=phrase,
        text=f"is {phrase}",
        step="",
        left_s=None,
        lacks=len(sites),
        awaits_approval=can_agree,
        undecided=sites if can_agree else [],
        command=f"p2pfl-node study approve {name}" if can_agree else f"p2pfl-node study stop {name}",
    )


def find_own_exposure(view: StudyView, state: StudyState, core: NodeCore) -> ExposureView | None:
    """Return what the study would reveal about this site even after its approval; None if nothing.

    A study's sums may have the sites that are present now, or all that have not refused it.
    """
    if state.state == "finished":
        return None
    plan = core.studies.build_plan(state)
    if not plan.comparisons:
        return None

    node = core.node
    members = core.aggregator.membership.sites
    sites = state.sites(members)
    joining = {node}.intersection(sites).difference(state.approvers(sites))
    willing = {site for site in sites if state.approvals.get(site, True)}
    plan = dataclasses.replace(plan, refused=plan.refused - joining)

    for able in (_present_sites(view), willing):
        cohort = plan.expected_cohort({*able, *joining}, members)
        for exposure in _views(plan.find_exposures(cohort, members)):
            if exposure.site == node:
                return exposure
    return None


def _present_sites(view: StudyView) -> Collection[NodeName]:
    return [site for site, site_view in view.sites.items() if site_view.state != "missing"]


def _views(exposures: Iterable[Exposure]) -> list[ExposureView]:
    """Return one view for each exposed site, which names the earlier study of its first exposure."""
    by_site: dict[NodeName, list[Exposure]] = {}
    for exposure in exposures:
        by_site.setdefault(exposure.site, []).append(exposure)

    views = []
    for site, found in sorted(by_site.items()):
        first = found[0]
        contents = sorted({each.earlier.content for each in found})
        views.append(
            ExposureView(site=site, study=first.earlier.study, is_left_out=first.is_left_out, contents=[*contents])
        )
    return views
