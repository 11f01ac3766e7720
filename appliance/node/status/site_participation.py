"""Derives from a study's lineage in which training rounds each site took part."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from typing import Literal
from weakref import WeakKeyDictionary

from appliance.common.absence_reasons import PLANNED_ABSENCES, SiteAbsence
from appliance.common.ids import NodeName
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel
from appliance.sdk.views.studies import ParticipationView

_Outcome = Literal["present", "unknown", SiteAbsence]
_cache: WeakKeyDictionary[Lineage, tuple[object, dict[NodeName, ParticipationView]]] = WeakKeyDictionary()


def absences(state: StudyState, model: GlobalModel) -> dict[NodeName, SiteAbsence]:
    """Return an entry's absences for display. The log has one reason for undecided sites and for those that refused."""
    return {
        site: "refused" if reason == "approval" and state.approvals.get(site) is False else reason
        for site, reason in model.absent.items()
    }


def site_participation(state: StudyState, members: Collection[NodeName]) -> dict[NodeName, ParticipationView]:
    """Return the participation of each member that was a site in a training round. It is counted once per commit."""
    key = state.lineage.next_version, frozenset(members), dict(state.approvals)
    if state.lineage not in _cache or _cache[state.lineage][0] != key:
        _cache[state.lineage] = key, _count(state, frozenset(members))
    return _cache[state.lineage][1]


def missing_updates(state: StudyState) -> int:
    """Return the number of updates that the latest training round lacked without naming their sites."""
    model, _ = next(_training_rounds(state), (None, 0))
    return 0 if model is None else max(0, model.members - model.updates - len(model.absent))


def _training_rounds(state: StudyState) -> Iterator[tuple[GlobalModel, int]]:
    """Yield the entry and number of each training round, newest first, back to the last gap in the lineage."""
    rounds = zip(reversed(state.lineage.models), state.study_rounds(), strict=True)
    for age, (model, (_, number)) in enumerate(rounds, 1):
        if model.version != state.lineage.next_version - age:
            return
        if number is not None and model.updates:
            yield model, number


def _count(state: StudyState, members: frozenset[NodeName]) -> dict[NodeName, ParticipationView]:
    counts: defaultdict[NodeName, Counter[_Outcome]] = defaultdict(Counter)
    groups: dict[object, list[GlobalModel]] = {}  # a long study has few distinct rounds, and each is evaluated once
    first_round = 1
    for model, number in _training_rounds(state):
        joined = sum(since <= model.round for since in state.progress.joined.values())
        key = model.members, model.updates, joined, state.cohorts.get(model.base or ""), *model.absent.items()
        groups.setdefault(key, []).append(model)
        first_round = number
    outcomes = [(_outcomes(state, models[0], members), len(models)) for models in groups.values()]
    for by_site, rounds in outcomes:
        for site, outcome in by_site.items():
            counts[site][outcome] += rounds
    is_complete = len(state.lineage.models) == state.lineage.next_version

    def view(site: NodeName) -> ParticipationView:
        missed = {reason: n for reason, n in counts[site].most_common() if reason != "present" and reason != "unknown"}  # noqa: PLR1714
        latest = outcomes[0][0].get(site)
        # A missing approval is the site's own decision, and a problem of its own while it lasts.
        is_planned = latest in (*PLANNED_ABSENCES, "approval") or not state.approvals.get(site)
        return ParticipationView(
            rounds=counts[site].total(),
            present=counts[site]["present"],
            unknown=counts[site]["unknown"],
            absences=missed,
            left_out=next((reason for reason in missed if reason == latest and not is_planned), None),
            since_round=None if is_complete else first_round,
            trains=state.study.trains_at(site),
        )

    return {site: view(site) for site in sorted(members & counts.keys())}


def _outcomes(state: StudyState, model: GlobalModel, members: frozenset[NodeName]) -> dict[NodeName, _Outcome]:
    """Return the outcome of one round for its sites. An entry names the absent sites, but only counts the others."""
    joined = (site for site, since in state.progress.joined.items() if since <= model.round)
    sites = {*state.initial_sites, *joined} if state.initial_sites else {*state.approvals, *model.absent}
    others, cohort = sites - model.absent.keys(), set(state.cohorts.get(model.base or "", ())) - model.absent.keys()
    # A removal leaves a surplus. Before protocol 3 a later admission does too, and the two can't be told apart.
    has_surplus = len(others & members if state.initial_sites else others) > model.updates
    outcome: _Outcome = "present"
    if len(cohort) == model.updates:
        others = cohort
    elif model.members - model.updates > len(model.absent) or has_surplus:
        outcome = "unknown"  # an anonymous update is missing, or one of these sites was no member then
    absent = {site: reason for site, reason in absences(state, model).items() if site in sites}
    return {**dict.fromkeys(others, outcome), **absent}
