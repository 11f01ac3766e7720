"""Derives from a study's lineage in which training rounds each site took part."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Literal
from weakref import WeakKeyDictionary

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.absence_reasons import OFFLINE_REASONS, PLANNED_ABSENCES, SiteAbsence
from appliance.common.ids import NodeName, Version
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state import StudyState
from appliance.node.status.past_members import PastMembers
from appliance.node.status.revision_history import approvals_in, is_training_site
from appliance.protocol.model_metadata import GlobalModel
from appliance.sdk.views.studies import ParticipationView

RECENT_ROUNDS = 5
"""An outage or a lost update is a problem if it recurs within this many rounds."""
_OUTAGES = (*OFFLINE_REASONS, "trainer", "disk")
"""The absences whose end the status shows at once. They count as a problem of a past round only if they recur, because
a rolling restart waits until the status has no problems, and the next round may be hours away."""
_DELIBERATE_ABSENCES = (*PLANNED_ABSENCES, "approval")

_Outcome = Literal["present", "unknown", SiteAbsence]
_cache: WeakKeyDictionary[Lineage, tuple[object, dict[NodeName, ParticipationView]]] = WeakKeyDictionary()


def absences(state: StudyState, model: GlobalModel) -> dict[NodeName, SiteAbsence]:
    """Return an entry's absences for display. Unlike the log, they tell undecided sites from sites that refused."""
    reasons: dict[NodeName, SiteAbsence] = {}
    for site, reason in model.absent.items():
        has_refused = reason == "approval" and approvals_in(state, model.round).get(site) is False
        reasons[site] = "refused" if has_refused else reason
    return reasons


def site_participation(
    state: StudyState, members: Collection[NodeName], history: VoterHistory | None = None
) -> dict[NodeName, ParticipationView]:
    """Return each site's participation in the training rounds, also if the site has left.

    The result is cached until the lineage, the members, the approvals, the settings or the voter history change.
    """
    key = state.lineage.next_version, frozenset(members), dict(state.approvals), state.digest, history
    if state.lineage in _cache:
        cached_key, cached_views = _cache[state.lineage]
        if cached_key == key:
            return cached_views

    views = _participation_views(state, frozenset(members), PastMembers(history))
    _cache[state.lineage] = key, views
    return views


def participation_in_model(
    state: StudyState, version: Version, history: VoterHistory | None
) -> dict[NodeName, ParticipationView]:
    """Return each site's participation in the rounds that a version results from; empty if the lineage lacks them."""
    versions = state.lineage.contributing_versions(version)
    return _participation_views(state, frozenset(), PastMembers(history), versions)


def missing_updates(state: StudyState) -> int:
    """Return the number of updates that the latest round lacked from sites that it does not list as absent.

    The result is 0 unless another recent round lacked updates in the same way.
    """
    missing = []
    for model in _recent_rounds(state):
        expected = model.members - len(model.absent)
        missing.append(max(0, expected - model.updates))
    if not missing:
        return 0

    latest, *earlier = missing
    return latest if any(earlier) else 0


def _left_out_reason(state: StudyState, site: NodeName, recent: list[GlobalModel]) -> SiteAbsence | None:
    """Return the reason why the latest round lacked a site, unless the site decided so or it was a single outage."""
    latest_reason, *earlier_reasons = [model.absent.get(site) for model in recent]
    if latest_reason in _DELIBERATE_ABSENCES or not state.approvals.get(site):
        return None

    has_recurred = any(reason is not None and reason not in _DELIBERATE_ABSENCES for reason in earlier_reasons)
    if latest_reason in _OUTAGES and not has_recurred:
        return None
    return latest_reason


def _recent_rounds(state: StudyState) -> list[GlobalModel]:
    return [model for model, _ in islice(training_rounds(state), RECENT_ROUNDS)]


def training_rounds(state: StudyState) -> Iterator[tuple[GlobalModel, int]]:
    """Yield the entry and number of each training round, newest first, back to the last gap in the lineage."""
    rounds = zip(reversed(state.lineage.models), state.study_rounds(), strict=True)
    expected_version = state.lineage.next_version
    for model, (_, number) in rounds:
        expected_version -= 1
        if model.version != expected_version:
            return
        if number is not None and model.updates:
            yield model, number


def participation_key(state: StudyState, model: GlobalModel) -> object:
    """Return a value that is equal for rounds with the same ``round_outcomes``, given the same voters."""
    joined = sum(1 for since in state.progress.joined.values() if since <= model.round)
    cohort = state.cohorts.get(model.base or "")
    absent = tuple(model.absent.items())
    return model.study_digest, model.members, model.updates, joined, cohort, absent


def _participation_views(
    state: StudyState, members: frozenset[NodeName], past: PastMembers, versions: Collection[Version] | None = None
) -> dict[NodeName, ParticipationView]:
    # Group the rounds that must have the same outcomes. A long study has few groups, and each is evaluated once.
    groups: dict[object, list[GlobalModel]] = {}
    first_round = 1
    for model, number in training_rounds(state):
        if versions is not None and model.version not in versions:
            continue

        key = participation_key(state, model), past.positions_in_term(model.term)
        groups.setdefault(key, []).append(model)
        first_round = number  # the oldest round comes last

    counts: defaultdict[NodeName, Counter[_Outcome]] = defaultdict(Counter)
    for models in groups.values():
        outcomes = round_outcomes(state, models[0], past)
        for site, outcome in outcomes.items():
            counts[site][outcome] += len(models)

    is_complete = len(state.lineage.models) == state.lineage.next_version
    recent = _recent_rounds(state)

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
            left_out=_left_out_reason(state, site, recent) if site in members else None,
            since_round=None if is_complete else first_round,
            trains=is_training_site(state, site),
        )

    return {site: view(site) for site in sorted(counts)}


def round_outcomes(state: StudyState, model: GlobalModel, past: PastMembers) -> dict[NodeName, _Outcome]:
    """Return the outcome of one round for its sites. An entry names the absent sites, but only counts the others."""
    if named_sites := state.study_in(model.round).privacy.sites:
        sites = set(named_sites)
    elif state.progress.members:
        joined = [site for site, since in state.progress.joined.items() if since <= model.round]
        sites = {*state.progress.members, *joined}
    else:
        sites = {*approvals_in(state, model.round), *model.absent}
    absent = absences(state, model)
    outcomes: dict[NodeName, _Outcome] = {site: reason for site, reason in absent.items() if site in sites}

    cohort = state.cohorts.get(model.base or "", ())
    present_cohort = set(cohort) - model.absent.keys()
    if len(present_cohort) == model.updates:
        outcomes.update(dict.fromkeys(present_cohort, "present"))
        return outcomes

    others = sites - model.absent.keys()
    expected_updates = model.members - len(model.absent)
    has_all_updates = model.updates >= expected_updates
    # A removal leaves more sites than the entry counts. Before protocol 3 a later admission does too.
    has_surplus = len(others) > expected_updates
    for site in others:
        was_member: bool | None = True
        if has_surplus:
            was_member = past.was_member(site, state, model)

        if was_member is None:
            outcomes[site] = "unknown"
        elif was_member:
            outcomes[site] = "present" if has_all_updates else "unknown"
    return outcomes
