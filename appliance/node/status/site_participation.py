"""Derives from a study's lineage in which training rounds each site took part."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Literal
from weakref import WeakKeyDictionary

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.absence_reasons import OFFLINE_REASONS, PLANNED_ABSENCES, SiteAbsence
from appliance.common.ids import NodeName
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state import StudyState
from appliance.node.status.past_members import PastMembers
from appliance.protocol.model_metadata import GlobalModel
from appliance.sdk.views.studies import ParticipationView

RECENT_ROUNDS = 5
"""An outage or a lost update is a problem if it recurs within this many rounds."""
_OUTAGES = (*OFFLINE_REASONS, "trainer", "disk")
"""Status sees when these end. A rolling restart waits for that, and the next round may be hours away."""
_DECISIONS = (*PLANNED_ABSENCES, "approval")

_Outcome = Literal["present", "unknown", SiteAbsence]
_cache: WeakKeyDictionary[Lineage, tuple[object, dict[NodeName, ParticipationView]]] = WeakKeyDictionary()


def absences(state: StudyState, model: GlobalModel) -> dict[NodeName, SiteAbsence]:
    """Return an entry's absences for display. The log has one reason for undecided sites and for those that refused."""
    return {
        site: "refused" if reason == "approval" and state.approvals.get(site) is False else reason
        for site, reason in model.absent.items()
    }


def site_participation(
    state: StudyState, members: Collection[NodeName], history: VoterHistory | None = None
) -> dict[NodeName, ParticipationView]:
    """Return the participation of each site of a training round, also if it has left. It is counted once per commit."""
    key = state.lineage.next_version, frozenset(members), dict(state.approvals), history
    if state.lineage not in _cache or _cache[state.lineage][0] != key:
        _cache[state.lineage] = key, _count(state, frozenset(members), PastMembers(history))
    return _cache[state.lineage][1]


def missing_updates(state: StudyState) -> int:
    """Return the number of updates that the latest round lacked without naming their sites, if that has recurred."""
    missing = [max(0, model.members - model.updates - len(model.absent)) for model in _recent_rounds(state)]
    return missing[0] if any(missing[1:]) else 0


def _left_out(state: StudyState, site: NodeName, recent: list[GlobalModel]) -> SiteAbsence | None:
    """Return the reason why the latest round lacked a site, unless the site decided so or it was a single outage."""
    latest, *earlier = (None if model.absent.get(site) in _DECISIONS else model.absent.get(site) for model in recent)
    return latest if state.approvals.get(site) and (latest not in _OUTAGES or any(earlier)) else None


def _recent_rounds(state: StudyState) -> list[GlobalModel]:
    return [model for model, _ in islice(_training_rounds(state), RECENT_ROUNDS)]


def _training_rounds(state: StudyState) -> Iterator[tuple[GlobalModel, int]]:
    """Yield the entry and number of each training round, newest first, back to the last gap in the lineage."""
    rounds = zip(reversed(state.lineage.models), state.study_rounds(), strict=True)
    for age, (model, (_, number)) in enumerate(rounds, 1):
        if model.version != state.lineage.next_version - age:
            return
        if number is not None and model.updates:
            yield model, number


def _count(state: StudyState, members: frozenset[NodeName], past: PastMembers) -> dict[NodeName, ParticipationView]:
    counts: defaultdict[NodeName, Counter[_Outcome]] = defaultdict(Counter)
    groups: dict[object, list[GlobalModel]] = {}  # a long study has few distinct rounds, and each is evaluated once
    first_round = 1
    for model, number in _training_rounds(state):
        joined = sum(since <= model.round for since in state.progress.joined.values())
        key = model.members, model.updates, joined, state.cohorts.get(model.base or ""), *model.absent.items()
        groups.setdefault((key, past.positions_in_term(model.term)), []).append(model)
        first_round = number
    for models in groups.values():
        for site, outcome in round_outcomes(state, models[0], past).items():
            counts[site][outcome] += len(models)
    is_complete, recent = len(state.lineage.models) == state.lineage.next_version, _recent_rounds(state)

    def view(site: NodeName) -> ParticipationView:
        missed = {
            reason: count
            for reason, count in counts[site].most_common()
            if reason != "present" and reason != "unknown"  # noqa: PLR1714 - mypy narrows the type only this way
        }
        return ParticipationView(
            rounds=counts[site].total(),
            present=counts[site]["present"],
            unknown=counts[site]["unknown"],
            absences=missed,
            left_out=_left_out(state, site, recent) if site in members else None,
            since_round=None if is_complete else first_round,
            trains=state.study.trains_at(site),
        )

    return {site: view(site) for site in sorted(counts)}


def round_outcomes(state: StudyState, model: GlobalModel, past: PastMembers) -> dict[NodeName, _Outcome]:
    """Return the outcome of one round for its sites. An entry names the absent sites, but only counts the others."""
    joined = (site for site, since in state.progress.joined.items() if since <= model.round)
    sites = {*state.initial_sites, *joined} if state.initial_sites else {*state.approvals, *model.absent}
    others, cohort = sites - model.absent.keys(), set(state.cohorts.get(model.base or "", ())) - model.absent.keys()
    outcomes: dict[NodeName, _Outcome] = {site: why for site, why in absences(state, model).items() if site in sites}
    if len(cohort) == model.updates:
        outcomes.update(dict.fromkeys(cohort, "present"))
        return outcomes

    unnamed = model.members - len(model.absent)
    has_all_updates = model.updates >= unnamed
    # A removal leaves a surplus. Before protocol 3 a later admission does too.
    has_surplus = len(others) > unnamed
    for site in others:
        was_member = past.was_member(site, state, model) if has_surplus else True
        if was_member and has_all_updates:
            outcomes[site] = "present"
        elif was_member is not False:
            outcomes[site] = "unknown"
    return outcomes
