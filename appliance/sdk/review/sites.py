"""Each site's decision on a study, and its participation."""

from collections.abc import Iterator
from typing import Literal

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.protocol.study import Study
from appliance.sdk.decisions import describe_notes, describe_variants
from appliance.sdk.views.review import Topic
from appliance.sdk.views.studies import StudyDetails

NOT_APPROVED = frozenset({"approval", "refused"})
"""The absence reasons of a site that has not approved a study."""
_TRAINING_STATE_TEXTS = {
    "training": "training",
    "finished": "finished training",
    "missing": "missing",
}
_EVALUATION_STATE_TEXTS = {**_TRAINING_STATE_TEXTS, "training": "evaluating", "finished": "finished evaluating"}
_ANALYSIS_STATE_TEXTS = {**_TRAINING_STATE_TEXTS, "training": "computing", "finished": "finished computing"}


def find_decision(details: StudyDetails, site: NodeName) -> Literal["approved", "refused"] | None:
    """Return a site's decision on a study that has started; None if it has made none."""
    view = details.view.sites.get(site)
    if details.view.proposal:
        return None
    if site in details.refused_by or (view is not None and view.absence == "refused"):
        return "refused"
    return "approved" if site in details.approved_by else None


def may_have_contributed(details: StudyDetails, site: NodeName) -> bool:
    """Return whether a site's data may be in a study's models or metrics, also if the site has been removed."""
    participation = details.view.participation
    past = participation.get(site)
    if past is not None and (past.present or past.unknown):
        return True

    lacks_early_rounds = any(other.since_round for other in participation.values())
    return lacks_early_rounds and any(revision.study.includes(site) for revision in details.revisions[:-1])


def describe_decision(details: StudyDetails, site: NodeName) -> str:
    """Return ``StudyReview.decision``. A proposal's state already has the decision."""
    view = details.view
    decision = find_decision(details, site)
    if decision is None:
        has_missed_it = view.state == "finished" and site in view.sites
        return "This site has not approved it." if has_missed_it else ""

    text = f"This site has {decision} {'the amendment' if details.is_amendment else 'it'}"
    if decision == "approved" and site in view.variant_sites:
        text += " as a variant"
    terms = details.terms.get(site)
    if terms is not None and terms.note:
        text += f'; its latest note is "{terms.note}"'
    return f"{text}."


def site_topics(details: StudyDetails, studies: list[StudyDetails]) -> Iterator[Topic]:
    """Yield each current and each former site of a study, their problems and decisions, and the study's notes."""
    view = details.view
    sites = [f"{site}: {_describe_site(details, site)}" for site in view.sites]
    for site, participation in view.participation.items():
        if site not in view.sites:
            state = "is not among the amendment's sites" if details.is_amendment else "has left"
            sites.append(f"{site}: {state}; {participation.text}")

    yield Topic("sites", sites)
    yield Topic("problems", [problem.what for problem in view.problems if problem.node is not None])
    yield Topic("decisions", list(describe_notes(details)))
    yield Topic("variants", list(describe_variants(details, studies)))
    yield Topic("notes", view.notes)


def describe_sites(details: StudyDetails) -> str:
    view = details.view
    if view.proposal:  # its view has only the proposing site
        named = details.study.privacy.sites
        return format_names(named) if named else "all members at its start"

    names = format_names(view.sites) if view.sites else "no site"
    is_fixed_from_start = bool(view.initial_sites or details.study.privacy.sites)
    has_run = bool(view.sums) or view.state == "finished"
    if is_fixed_from_start or has_run or details.study.kind.has_model:
        return names
    return f"all members at the first sum, at present {names}"


def _describe_site(details: StudyDetails, site: NodeName) -> str:
    """Return a site's decision, its current state, and its participation so far."""
    view = details.view.sites[site]
    past = details.view.participation.get(site)
    is_finished = details.view.state == "finished"

    parts = []
    if details.is_amendment:  # the participation is under the earlier settings, which have their own approvals
        parts.append(f"has {find_decision(details, site) or 'not decided on'} the amendment")
    elif view.absence in NOT_APPROVED:
        parts.append(view.reason)
    else:
        parts.append("approved as a variant" if site in details.view.variant_sites else "approved")
        is_in_past_text = is_finished and past is not None and view.absence in past.absences
        if view.reason and not is_in_past_text:
            parts.append(view.reason)
        elif not is_finished and view.state != "waiting":
            parts.append(_state_texts(details.study, site)[view.state])

    if past is not None:
        parts.append(past.text)
    if unit := details.privacy_units.get(site):
        parts.append(f"epsilon for each {unit}")
    return "; ".join(parts)


def _state_texts(settings: Study, site: NodeName) -> dict[str, str]:
    """Return the text for each ``SiteView.state``, in the words for a site's work in this study."""
    if not settings.kind.has_model:
        return _ANALYSIS_STATE_TEXTS
    if settings.trains_at(site) and not settings.is_evaluation_only:
        return _TRAINING_STATE_TEXTS
    return _EVALUATION_STATE_TEXTS
