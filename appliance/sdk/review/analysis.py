"""What an analysis reveals."""

from collections.abc import Iterable, Iterator

from appliance.analysis.statistics.disclosure import describe_risks, describe_totals
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.statistics.options import Options
from appliance.analysis.versions import VERSION, find_version
from appliance.common.errors import OperatorError
from appliance.common.small_counts import MIN_ROWS
from appliance.sdk.review.cohort import describe_rows, find_cohort
from appliance.sdk.review.sites import describe_sites
from appliance.sdk.views.review import Topic
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types.registry import task_type

_SEEN_BY_SITE_NAME = (
    "Members see whether this site takes part, and the kind of any problem with its data, such as a value that the "
    f"study does not list, or fewer than {MIN_ROWS} rows of a selected value. One row can cause that. They see neither "
    "the column nor the value."
)


def shared_totals(details: StudyDetails) -> list[Topic]:
    """Return which totals the sites add up, and who sees them."""
    return [
        Topic("totals", _describe_totals(details)),
        Topic("seen by", list(_describe_audience(details))),
        Topic("by site name", [_SEEN_BY_SITE_NAME]),
    ]


def analysis_risks(details: StudyDetails, studies: Iterable[StudyDetails]) -> list[Topic]:
    """Return what the totals can disclose, and the studies with which they can be compared."""
    others = list(_describe_comparable(details, studies))
    return [
        Topic("to privacy", list(_privacy_risks(details))),
        Topic("in its tables", _table_risks(details)),
        Topic("to the result", ["A site that sends false numbers can falsify the result unnoticed."]),
        Topic("same data", others),
    ]


def _describe_comparable(details: StudyDetails, studies: Iterable[StudyDetails]) -> Iterator[str]:
    for other in studies:
        if other.study.task.data != details.study.task.data or other.study.name == details.study.name:
            continue
        yield f"{other.study.name}: {describe_rows(other.study.task)}; at {describe_sites(other)}"


def analysis_options(details: StudyDetails) -> Options:
    task = details.study.task
    version = find_version(task, details.fingerprint) or VERSION
    return parse_options(task.options, version)


def _describe_totals(details: StudyDetails) -> list[str]:
    if not task_type(details.study.task).declares_totals:
        return [
            "Unknown: a plug-in can sum anything, even the values of a single row. Reviewing its code is the only "
            "control."
        ]
    try:
        return describe_totals(analysis_options(details))
    except OperatorError as error:  # another site's software may have committed invalid options
        return [f"Unknown, so refuse the study: {error}"]


def _table_risks(details: StudyDetails) -> list[str]:
    if not task_type(details.study.task).declares_totals:
        return []
    try:
        return describe_risks(analysis_options(details))
    except OperatorError:
        return ["Unknown, because the study's options are invalid."]


def _describe_audience(details: StudyDetails) -> Iterator[str]:
    yield "Every member's node sees every total, not only the result."
    if details.study.privacy.sites:
        yield "That includes members that take no part (outside privacy.sites)."
    if not details.study.privacy.trusted_sites:
        yield "Secure aggregation hides each site's part of a total, unless the other sites combine what they know."
    yield f"Members see all counts exactly, even a count of 1. Only the result shows a small count as <{MIN_ROWS}."


def _privacy_risks(details: StudyDetails) -> Iterator[str]:
    cohort = find_cohort(details.study.task)
    if cohort and not cohort.per_person:
        yield f"The study counts rows. If a person has several, the minimum of {MIN_ROWS} protects no person."
    if details.study.privacy.trusted_sites:
        yield "The study may run with one or two sites (trusted_sites). The totals then reveal a site's own sums."
    if cohort and cohort.where:
        yield "If the conditions select only one person, the totals show that person's values to the members."
    yield "If only one site has rows in a group, the group's totals are that site's."
    yield (
        f"The study can't differ from an earlier one by fewer than {MIN_ROWS} persons, or by one site, unless the "
        "sites concerned allow it. A combination of several studies can still reveal them."
    )
