"""What an analysis reveals, for the operator who approves it."""

from collections.abc import Iterable, Iterator

from appliance.analysis.statistics.disclosure import describe_totals, describe_where
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.versions import VERSION, find_version
from appliance.cli.shared.cohort_disclosure import find_cohort
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.config.task_types.registry import task_type
from appliance.protocol.settings import TaskSettings
from appliance.sdk.views.studies import StudyDetails


def disclosure_sections(details: StudyDetails, studies: Iterable[StudyDetails], site: NodeName) -> dict[str, list[str]]:
    """Return the lines that an approver must read, by heading."""
    task = details.study.task
    others = []
    for other in studies:
        cohort = find_cohort(other.study.task)
        trains_on_all_rows = other.study.kind.has_model and not (cohort and cohort.where)
        if trains_on_all_rows or other.study.name == details.study.name:
            continue
        if other.study.task.data == task.data:
            others.append(f"{other.study.name}: {_describe_rows(other.study.task)}; at {_describe_sites(other)}")

    sites = _describe_sites(details)
    if not details.view.includes(site):
        sites += "; this site contributes nothing, and need not approve"
    version = find_version(task, details.fingerprint) or VERSION
    return {
        "summed over": [sites],
        "rows": [_describe_rows(task)],
        "totals": _describe_totals(task, version),
        "seen by": list(_describe_audience(details)),
        "risks": list(_describe_risks(details)),
        "same data": others or ["no other analysis, unless it was deleted"],
    }


def _describe_sites(details: StudyDetails) -> str:
    view = details.view
    names = format_names(view.sites) if view.sites else "no site"
    is_fixed_from_start = bool(view.initial_sites or details.study.privacy.sites)
    has_run = bool(view.sums) or view.state == "finished"
    if is_fixed_from_start or has_run:
        return names
    return f"all members at the first sum, at present {names}"


def _describe_rows(task: TaskSettings) -> str:
    if cohort := find_cohort(task):
        return describe_where(cohort)
    if task_type(task).declares_totals:
        return "unknown, because its options are invalid"
    return f"those that the code of {task.name} selects"


def _describe_totals(task: TaskSettings, version: int) -> list[str]:
    if not task_type(task).declares_totals:
        return [
            "unknown: a plug-in can sum anything, even the values of a single row. Reviewing its code is the only "
            "control"
        ]
    try:
        options = parse_options(task.options, version)
        return [f"- {line}" for line in describe_totals(options)]
    except OperatorError as error:  # another site's software may have committed invalid options
        return [f"unknown, so refuse the study: {error}"]


def _describe_audience(details: StudyDetails) -> Iterator[str]:
    audience = "every member's node sees every total, not only the result"
    if details.study.privacy.sites:
        audience += ", also a member outside privacy.sites"
    yield audience
    yield "a count shown as <10 protects a publication; it hides nothing from members"


def _describe_risks(details: StudyDetails) -> Iterator[str]:
    if details.study.privacy.trusted_sites:
        yield "- trusted_sites: with one or two sites, the totals reveal a site's own sums"
    yield "- if only one site has rows in a group, the group's totals are that site's"
    yield "- a site that sends false numbers can falsify the result unnoticed"
    yield "- the difference between two studies is not protected: if their rows or sites differ little, it reveals them"
