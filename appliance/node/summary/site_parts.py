"""Determines which sites trained and evaluated a study's best model, and which of them are external to it."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.absence_reasons import SITE_ABSENCE_TEXTS, format_names
from appliance.common.ids import NodeName
from appliance.federation.studies.ancestry import may_have_selected
from appliance.federation.studies.best_model import EvaluatedModel
from appliance.federation.studies.state import StudyState
from appliance.node.status.past_members import PastMembers
from appliance.node.status.revision_history import evaluating_revision, is_training_site
from appliance.node.status.site_participation import participation_in_model, round_outcomes
from appliance.sdk.views.data import DataView
from appliance.sdk.views.studies import ParticipationView, StudyView
from appliance.sdk.views.summary import Role, SitePart

_NO_METRICS = "it has too few validation rows{hint}, or reported no metrics"
_NOT_IN_ROUND = "it was not in the round"
_NOT_IN_REVISION = "it was not a site of that revision"

_Evaluation = tuple[bool | None, str]
"""The fields ``evaluated`` and ``reason`` of a ``SitePart``."""


def site_parts(
    view: StudyView, state: StudyState, best: EvaluatedModel, history: VoterHistory | None
) -> list[SitePart]:
    """Return the part of each site that belongs to the study, or has ever taken part in it."""
    participation = participation_in_model(state, best.version, history)
    is_initial_model = best.digest == state.initial.digest or best.version <= state.untrained_versions
    if not participation and not is_initial_model:
        participation = view.participation  # a long lineage has dropped the best model's rounds

    evaluations = _evaluations(state, best, history)
    evaluating_study = evaluating_revision(state, best.version).study

    parts = []
    for site in sorted({*view.sites, *participation, *(evaluations or ())}):
        trained, training = _training(view, state, site, participation.get(site))
        evaluated: bool | None = None
        reason = ""
        if evaluations is not None:
            default_reason = _NOT_IN_ROUND if evaluating_study.includes(site) else _NOT_IN_REVISION
            evaluated, reason = evaluations.get(site, (False, default_reason))

        role = _find_role(view, state, site)
        part = SitePart(site=site, role=role, trained=trained, training=training, evaluated=evaluated, reason=reason)
        parts.append(part)
    return parts


def _find_role(view: StudyView, state: StudyState, site: NodeName) -> Role:
    study = state.study
    if not study.is_evaluation_only and (is_training_site(state, site) or may_have_selected(state, site)):
        return "internal"
    if study.initial is None:
        return "external"

    data = view.data
    if site in data.known_trained_sites or site in data.known_selecting_sites:
        return "internal"
    if data.trained_sites is None or data.selecting_sites is None:
        return "unknown"
    return "external"


def _training(
    view: StudyView, state: StudyState, site: NodeName, past: ParticipationView | None
) -> tuple[bool | None, str]:
    """Return the fields ``trained`` and ``training`` of a ``SitePart``."""
    if state.study.is_evaluation_only:
        if site in view.data.known_trained_sites:
            return True, "trained in an earlier study"
        if view.data.trained_sites is not None:
            return False, "did not train"
        if view.data.begins_with_file:
            return None, "did not train in this cluster"
        return None, "unknown"
    if not is_training_site(state, site):
        return False, "validation only"
    if past is None:
        return False, "trained in no round"
    if past.present:
        return True, past.text
    if past.unknown or past.since_round:
        return None, past.text
    return False, past.text


def _evaluations(
    state: StudyState, best: EvaluatedModel, history: VoterHistory | None
) -> dict[NodeName, _Evaluation] | None:
    """Return the outcome for each site of the round that evaluated the best model; None if the round is unknown."""
    evaluations: dict[NodeName, _Evaluation] = {}
    entry = state.lineage.get_successor(best.version)
    has_round = entry is not None and entry.updates > 0
    if entry is not None and has_round:
        for site, outcome in round_outcomes(state, entry, PastMembers(history)).items():
            if outcome == "present":
                evaluations[site] = True, ""
            elif outcome == "unknown":
                evaluations[site] = None, ""
            else:
                evaluations[site] = False, SITE_ABSENCE_TEXTS[outcome]

    reports = state.progress.sites.reports.get(best.version, {})
    for site, report in reports.items():
        if report.metrics is not None and report.metrics.samples:
            evaluations[site] = True, ""
        else:
            evaluations[site] = False, _NO_METRICS.format(hint=state.study.validation_minimum_hint)

    if not has_round and not reports:
        return None
    return evaluations


def describe_participation(parts: list[SitePart], view: StudyView, state: StudyState) -> dict[str, str]:
    """Return ``ResultSummary.participation``."""
    training = []
    if not state.study.is_evaluation_only:
        training.append(_describe_sites({part.site: part.trained for part in parts}))
    if state.study.initial is not None:
        training.append(f"before this study: {_describe_earlier_sites(view.data)}")

    lines = {"trained": "; ".join(training)}
    lines["evaluated"] = _describe_sites({part.site: part.evaluated for part in parts})

    missing = _describe_missing(parts, state)
    if missing:
        lines["missing"] = missing
    return lines


def _describe_earlier_sites(data: DataView) -> str:
    known = data.known_trained_sites
    if data.begins_with_file:
        names = format_names(known) if known else "no site"
        return f"{names} in this cluster; the first model's training is unknown"
    if not known:
        return "unknown"
    return format_names(known) if data.trained_sites else f"{format_names(known)}, and possibly others"


def _describe_sites(has_taken_part: Mapping[NodeName, bool | None]) -> str:
    """Return a text such as "3 of 5 sites: east, north and south; unknown for west"."""
    known = [site for site, answer in has_taken_part.items() if answer]
    unknown = [site for site, answer in has_taken_part.items() if answer is None]
    if not known:
        return f"unknown for {format_names(unknown)}" if unknown else "no site"

    noun = "site" if len(has_taken_part) == 1 else "sites"
    text = f"{len(known)} of {len(has_taken_part)} {noun}: {format_names(known)}"
    if unknown:
        text = f"at least {text}; unknown for {format_names(unknown)}"
    return text


def _describe_missing(parts: Iterable[SitePart], state: StudyState) -> str:
    """Name the sites that should have trained or evaluated the model, but did not. Equal reasons are given once."""
    sites_by_gap: defaultdict[str, list[NodeName]] = defaultdict(list)
    for part in parts:
        should_train = is_training_site(state, part.site) and not state.study.is_evaluation_only
        has_not_trained = should_train and part.trained is False
        has_not_evaluated = part.evaluated is False

        if has_not_trained and has_not_evaluated:
            sites_by_gap[f"from training and evaluation ({part.reason})"].append(part.site)
        elif has_not_evaluated:
            sites_by_gap[f"from the evaluation ({part.reason})"].append(part.site)
        elif has_not_trained:
            sites_by_gap[f"from training ({part.training})"].append(part.site)
    return "; ".join(f"{format_names(sites)}, {gap}" for gap, sites in sites_by_gap.items())
