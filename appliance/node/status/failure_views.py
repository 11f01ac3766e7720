"""Adds to a study's view each site's last failure, and the named sites that have never trained."""

from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from appliance.common.absence_reasons import SITE_ABSENCE_TEXTS, format_names
from appliance.common.data_problems import DataProblem
from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.protocol.failure_reports import FailureRecord, SiteFailure
from appliance.protocol.model_metadata import ANALYSIS_ROUND, FINAL_EVALUATION, STATISTICS_ROUND
from appliance.sdk.views.failures import FailureView
from appliance.sdk.views.studies import StudyView

_PROBLEM_TEXTS: dict[DataProblem, str] = {
    "unknown-class": "a class that the study does not list",
    "missing-column": "a missing column",
    "unreadable-values": "unreadable values",
    "trained-rows": "too few validation rows that have not trained the initial model",
}


def with_failures(view: StudyView, state: StudyState, records: Mapping[NodeName, FailureRecord]) -> StudyView:
    failures = {}
    for site, record in sorted(records.items()):
        if record.failure is not None:
            failures[site] = _failure_view(view, state, record.failure, record)

    never_trained = _find_never_trained(view, state)
    warning = _describe_never_trained(view, never_trained)
    return replace(view, failures=failures, never_trained=never_trained, never_trained_warning=warning)


def _failure_view(view: StudyView, state: StudyState, failure: SiteFailure, record: FailureRecord) -> FailureView:
    revision = failure.revision
    has_own_code = state.study.task.code_digest is not None
    return FailureView(
        work=failure.work,
        round=failure.round or None,
        revision=revision.number,
        digest=revision.digest,
        proposed_by=revision.by,
        problem=failure.problem,
        exception=failure.exception,
        file=failure.file,
        line=failure.line,
        has_traceback=record.traceback is not None and record.traceback.revision.digest == revision.digest,
        can_release=has_own_code and state.study.privacy.epsilon is None and not view.is_archived,
        text=f"{_describe_cause(failure)}, in {_describe_work(failure, state)}",
    )


def _describe_cause(failure: SiteFailure) -> str:
    if failure.exception is None:
        return _PROBLEM_TEXTS.get(failure.problem, SITE_ABSENCE_TEXTS["task"])
    if not failure.file:
        return failure.exception
    return f"{failure.exception} in {failure.file}, line {failure.line}"


def _describe_work(failure: SiteFailure, state: StudyState) -> str:
    if failure.work == ANALYSIS_ROUND:
        work = "a sum"
    elif failure.work == STATISTICS_ROUND:
        work = "the statistics round"
    elif failure.round:
        work = f"round {failure.round:,}"
    elif failure.work == FINAL_EVALUATION and not state.study.is_evaluation_only:
        work = "the final evaluation"
    else:
        work = "the evaluation"

    number = failure.revision.number
    revisions = state.revisions
    if number > len(revisions) or revisions[number - 1].study.digest != failure.revision.digest:
        return f"{work} of an amendment that was withdrawn"
    if len(revisions) > 1:
        return f"{work} of revision {number}"
    return work


def _find_never_trained(view: StudyView, state: StudyState) -> list[NodeName]:
    """Return the sites that the current revision names for training, and that are certain to have no update in it."""
    study = state.study
    if not view.participation or study.is_evaluation_only:
        return []

    sites = []
    for site in sorted(study.privacy.sites or ()):
        past = view.participation.get(site)
        if past is None or not past.rounds:  # an amendment has added the site
            has_never_trained = view.state == "finished"
        else:
            has_never_trained = not (past.present or past.unknown or past.since_round)
        if has_never_trained and study.trains_at(site):
            sites.append(site)
    return sites


def _describe_never_trained(view: StudyView, sites: list[NodeName]) -> str:
    if not sites:
        return ""

    sites_by_reason: defaultdict[str, list[NodeName]] = defaultdict(list)
    for site in sites:
        past = view.participation.get(site)
        absences = {} if past is None else past.absences
        reason = "; ".join(SITE_ABSENCE_TEXTS[absence] for absence in absences)
        sites_by_reason[reason or "it had no round"].append(site)

    names = ", ".join(f"{format_names(group)} ({reason})" for reason, group in sites_by_reason.items())
    pronoun = "it" if len(sites) == 1 else "them"
    verb = "never trained" if view.state == "finished" else "trained in no round so far"
    return f"{names} {verb}, although the study names {pronoun}."
