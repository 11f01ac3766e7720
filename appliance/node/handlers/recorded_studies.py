"""Derives from the replicated state what a site's privacy ledgers and its records of trained samples must hold."""

from collections.abc import Iterable

from msgspec.structs import replace

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.ids import NodeName, Round, start_id
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.studies.index import Memo
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.past_members import PastMembers
from appliance.node.status.site_participation import round_outcomes, site_participation
from appliance.site.work_orders import RecordedStudy, WorkOrder, is_charged_to_ledger, is_served_by_own_program

_UNKNOWN_ROUND: Round = 0
"""The last round of a site that is assumed to have contributed, although no entry shows when."""


class RecordedStudies:
    """Finds the studies that a site's trainer accounts for. It caches the finished and the archived studies."""

    def __init__(self, site: NodeName, archive: StudyArchive) -> None:
        self._site = site
        self._archive = archive
        self._past = Memo[tuple[RecordedStudy, ...]]()

    def find(self, studies: Studies, members: frozenset[NodeName], history: VoterHistory) -> tuple[RecordedStudy, ...]:
        def summarize_past() -> tuple[RecordedStudy, ...]:
            archived = [item.state for item in self._archive.by_name(studies).values()]
            return find_recorded_studies(studies, [*studies.index.finished, *archived], self._site, members, history)

        stopped_sum = None  # a study can be stopped between its sum and its model
        if studies.masked_sum is not None and studies.masked_sum.study not in studies.index.unfinished:
            stopped_sum = studies.masked_sum

        inputs = studies.index, self._archive.keys(), members, history, stopped_sum
        past = self._past.get(summarize_past, inputs=inputs)
        return past + find_recorded_studies(studies, studies.unfinished(), self._site, members, history)


def find_recorded_studies(
    studies: Studies,
    states: Iterable[StudyState],
    site: NodeName,
    members: frozenset[NodeName],
    history: VoterHistory,
) -> tuple[RecordedStudy, ...]:
    """Return the ``states`` that a site's trainer accounts for, each with the least that the site has contributed."""
    masked_sum = studies.masked_sum
    records = []
    for state in states:
        if not is_charged_to_ledger(state.study) or not state.study.includes(site):
            continue

        if is_served_by_own_program(state.study, state.initial.task, is_starter=state.started_by == site):
            records.append(RecordedStudy.of_study(state.study, rounds=0, last_round=None))
            continue

        record = _summarize(state, site, members, history)
        if masked_sum is not None and state is studies.by_name.get(masked_sum.study):
            if site in masked_sum.members:
                record = replace(record, last_round=_first_attempt(state, masked_sum.round))
        records.append(record)
    return tuple(records)


def find_last_rounds(studies: Studies, order: WorkOrder, site: NodeName, history: VoterHistory) -> dict[str, Round]:
    """Return an order's ``last_rounds``."""
    starts = {start_id(order.study.first_digest, order.started_at), *order.origins}
    names = studies.index.names_by_start
    states = studies.select(names[start] for start in starts if start in names)

    last_rounds = {}
    for state in states.values():
        start = state.start
        if site not in state.approvals or not state.study.trains_at(site):
            continue
        if last_round := _find_last_round(state, site, PastMembers(history)):
            last_rounds[start] = last_round
    return last_rounds


def find_last_contribution(state: StudyState, site: NodeName, history: VoterHistory) -> Round:
    """Return the round that a site's record of a study's epsilons must reach; 0 if no entry shows a contribution."""
    return _find_last_round(state, site, PastMembers(history)) or 0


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


def _first_attempt(state: StudyState, round_: Round) -> Round:
    """Return the earliest round in which a site can have computed the update that a study has summed in ``round_``."""
    earlier = (entry.round for entry in reversed(state.lineage.entries) if entry.round < round_)
    return next(earlier, round_ - 1) + 1


def _find_last_round(state: StudyState, site: NodeName, past: PastMembers) -> Round | None:
    """Return the round that a site's records must reach; ``_UNKNOWN_ROUND`` if unsure, None without a contribution."""
    may_have_contributed = False
    for entry in reversed(state.lineage.entries):
        if not entry.updates or site in entry.absent:
            continue

        outcome = round_outcomes(state, entry, past).get(site)
        if outcome == "present":
            return _first_attempt(state, entry.round)
        has_anonymous_absence = entry.members > entry.updates + len(entry.absent)
        if outcome == "unknown" and has_anonymous_absence:
            may_have_contributed = True

    if not may_have_contributed:
        return None

    # Each of the rounds lacked an update from an unknown site. Assume that this site has contributed, unless it may
    # have yet to begin the study: its ledger would then seem incomplete, and bar it from training.
    may_yet_begin = not state.approvals[site] or state.state == "open"
    return None if may_yet_begin else _UNKNOWN_ROUND
