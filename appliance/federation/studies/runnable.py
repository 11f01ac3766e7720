"""Whether a study has the approvals that its rounds need. ``members`` are the voters and the demoted members."""

from collections.abc import Collection

from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies


def sites_needed(state: StudyState, members: Collection[NodeName]) -> int:
    """Return the number of training sites that a study needs."""
    study = state.study
    if study.kind.needs_all_sites:
        return max(len(state.sites(members)), study.privacy.min_updates)

    training_sites = study.training_sites(state.initial_sites or members)
    return study.updates_needed(len(training_sites), is_variant=state.is_variant)


def missing_approvals(state: StudyState, members: Collection[NodeName]) -> int:
    """Return the number of further sites that must approve a study, or decide on it, before it can train."""
    training_sites = state.study.training_sites(state.sites(members))
    approvers = state.approvers(training_sites)
    undecided = state.undecided_sites(members)

    shortfall = sites_needed(state, members) - len(approvers)
    return max(len(undecided), shortfall)


def is_runnable(studies: Studies, state: StudyState, members: Collection[NodeName]) -> bool:
    """Return whether a study is open and approved, and awaits no site's agreement to a repeated sum."""
    if state.state != "open" or state.awaits_initial_model or missing_approvals(state, members):
        return False
    return not studies.awaits_agreement(state, members)


def can_advance(
    studies: Studies, state: StudyState, members: Collection[NodeName], unable: Collection[NodeName]
) -> bool:
    """Return whether a study's next round can close without the sites in ``unable``."""
    approvers = state.approvers(state.sites(members))
    able = approvers.intersection(members).difference(unable)
    return studies.build_plan(state).can_close_with(able, members)
