"""What an analysis reveals, for the operator who approves it."""

from collections.abc import Iterable, Iterator

from appliance.analysis.statistics.disclosure import describe_totals, describe_where
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.versions import VERSION, find_version
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.config.task_types.registry import task_type
from appliance.protocol.settings import TaskSettings
from appliance.sdk.views.studies import StudyDetails


def disclosure_sections(details: StudyDetails, studies: Iterable[StudyDetails], site: NodeName) -> dict[str, list[str]]:
    """Return the lines that an approver must read, by heading."""
    task = details.study.task
    others = [
        f"{each.study.name}: {_describe_rows(each.study.task)}; at {_describe_sites(each)}"
        for each in studies
        if not each.study.kind.has_model and each.study.task.data == task.data and each.study.name != details.study.name
    ]
    outside = "" if details.view.includes(site) else "; this site contributes nothing, and need not approve"
    return {
        "summed over": [_describe_sites(details) + outside],
        "rows": [_describe_rows(task)],
        "totals": _describe_totals(task, find_version(task, details.fingerprint) or VERSION),
        "seen by": list(_describe_audience(details)),
        "risks": list(_describe_risks(details)),
        "same data": others or ["no other analysis, unless it was deleted"],
    }


def _describe_sites(details: StudyDetails) -> str:
    names = format_names(details.view.sites) if details.view.sites else "no site"
    is_fixed = (
        details.view.sums
        or details.view.initial_sites
        or details.study.privacy.sites
        or details.view.state == "finished"
    )
    return names if is_fixed else f"all members at the first sum, at present {names}"


def _describe_rows(task: TaskSettings) -> str:
    if not task_type(task).declares_totals:
        return f"those that the code of {task.name} selects"
    try:
        return describe_where(parse_options(task.options))
    except OperatorError:
        return "unknown, because its options are invalid"


def _describe_totals(task: TaskSettings, version: int) -> list[str]:
    if not task_type(task).declares_totals:
        return [
            "unknown: a plug-in can sum anything, even the values of a single row. Reviewing its code is the only "
            "control"
        ]
    try:
        return [f"- {line}" for line in describe_totals(parse_options(task.options, version))]
    except OperatorError as error:  # another site's software may have committed them
        return [f"unknown, so refuse the study: {error}"]


def _describe_audience(details: StudyDetails) -> Iterator[str]:
    outside = ", also a member outside privacy.sites" if details.study.privacy.sites else ""
    yield f"every member's node sees every total, not only the result{outside}"
    yield "a count shown as <10 protects a publication; it hides nothing from members"


def _describe_risks(details: StudyDetails) -> Iterator[str]:
    if details.study.privacy.trusted_sites:
        yield "- trusted_sites: with one or two sites, the totals reveal a site's own sums"
    yield "- if only one site has rows in a group, the group's totals are that site's"
    yield "- a site that sends false numbers can falsify the result unnoticed"
    yield "- the difference between two studies is not protected: if their rows or sites differ little, it reveals them"
