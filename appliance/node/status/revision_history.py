"""Finds the revision to which a round or a site of an amended study belongs."""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from operator import attrgetter

from appliance.common.ids import NodeName, Round, Version
from appliance.federation.studies.revisions import Revision
from appliance.federation.studies.state import StudyState


def revision_number(state: StudyState, round_: Round) -> int:
    """Return the number of the revision that was in force in a round, which is counted across all studies."""
    return bisect_right(state.progress.amendments.revisions, round_, key=attrgetter("first_round")) or 1


def approvals_in(state: StudyState, round_: Round) -> Mapping[NodeName, bool]:
    """Return the sites' latest decisions on the revision of a round."""
    number = revision_number(state, round_)
    revisions = state.progress.amendments.revisions
    if number >= len(revisions):
        return state.approvals
    return revisions[number - 1].approvals


def find_refusing_sites(state: StudyState, number: int) -> list[NodeName]:
    """Return the value of ``RevisionView.refused_by``."""
    revision = state.revisions[number - 1]
    later = state.revisions[number:]
    approvals = revision.approvals if later else state.approvals
    refusing = {site for site in revision.study.privacy.sites or () if approvals.get(site) is False}
    if not refusing:
        return []

    # A site that leaves counts as refusing all revisions, so only the lineage shows whether it had taken part.
    first_version = revision.base_version + 1
    if first_version < state.lineage.next_version and state.lineage.get(first_version) is None:
        return []

    entries = state.lineage.entries
    start = bisect_left(entries, revision.first_round, key=attrgetter("round"))
    for entry in entries[start:]:
        if not refusing or (later and entry.round >= later[0].first_round):
            break
        if entry.updates:
            refusing.intersection_update(entry.absent)
    return sorted(refusing)


def evaluating_revision(state: StudyState, version: Version) -> Revision:
    """Return the revision under which the sites have evaluated a version, or will."""
    successor = state.lineage.get_successor(version)
    if successor is None:
        return state.revisions[-1]
    return state.revisions[revision_number(state, successor.round) - 1]


def is_training_site(state: StudyState, site: NodeName) -> bool:
    """Return False if a site has only ever been a validation-only site, even if an amendment has removed it."""
    studies = [revision.study for revision in state.revisions if revision.study.includes(site)]
    return not studies or any(study.trains_at(site) for study in studies)


def find_metric_breaks(state: StudyState) -> dict[Version, int]:
    """Return the value of ``DataView.amended_at``."""
    breaks = {}
    for number, revision in enumerate(state.revisions, start=1):
        if revision.outdates_metrics:
            breaks[revision.base_version] = number
    return breaks
