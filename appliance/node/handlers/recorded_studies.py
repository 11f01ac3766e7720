"""Derives from the replicated state what a site's privacy ledgers must hold, for ``WorkOrder.recorded_studies``."""

from collections.abc import Iterable

from msgspec.structs import replace

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.ids import NodeName, Round
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.past_members import PastMembers
from appliance.node.status.site_participation import round_outcomes, site_participation
from appliance.site.work_orders import RecordedStudy, is_charged_to_ledger, is_served_by_own_program


def find_recorded_studies(
    studies: Studies,
    archived: Iterable[StudyState],
    site: NodeName,
    members: frozenset[NodeName],
    history: VoterHistory,
) -> tuple[RecordedStudy, ...]:
    """Return the studies that a site's trainer accounts for, each with the least that the site has contributed."""
    masked_sum = studies.masked_sum
    records = []
    for state in (*studies.by_name.values(), *archived):
        if not is_charged_to_ledger(state.study) or not state.study.includes(site):
            continue

        if is_served_by_own_program(state.study, state.initial.task, is_starter=state.started_by == site):
            records.append(RecordedStudy.of_study(state.study, rounds=0, last_round=None))
            continue

        record = _summarize(state, site, members, history)
        if masked_sum is not None and state is studies.by_name.get(masked_sum.study):
            if site in masked_sum.members:
                record = replace(record, last_round=masked_sum.round)
        records.append(record)
    return tuple(records)


def _summarize(state: StudyState, site: NodeName, members: frozenset[NodeName], history: VoterHistory) -> RecordedStudy:
    if site not in state.approvals:
        return RecordedStudy.of_study(state.study, rounds=0, last_round=None)

    sites = state.sites(members)
    participation = site_participation(state, sites, history).get(site)
    rounds = 0
    if participation is not None and participation.trains:
        rounds = participation.present

    last_round = _find_last_round(state, site, PastMembers(history))
    return RecordedStudy.of_study(state.study, rounds=rounds, last_round=last_round)


def _find_last_round(state: StudyState, site: NodeName, past: PastMembers) -> Round | None:
    """Return the latest round to which a site has contributed; 0 if its number is unknown, None if there is none."""
    may_have_contributed = False
    for entry in reversed(state.lineage.entries):
        if not entry.updates or site in entry.absent:
            continue

        outcome = round_outcomes(state, entry, past).get(site)
        if outcome == "present":
            return entry.round
        has_anonymous_absence = entry.members > entry.updates + len(entry.absent)
        if outcome == "unknown" and has_anonymous_absence:
            may_have_contributed = True

    if not may_have_contributed:
        return None

    # Each round lacked an anonymous update. That counts against a site, unless it could bar one that has yet to begin.
    may_yet_begin = not state.approvals[site] or state.state == "open"
    return None if may_yet_begin else 0
