"""The cohort and the derived columns of a training study, for the operator who approves it or exports its model."""

from collections.abc import Iterable

from appliance.analysis.statistics import option_parsing
from appliance.analysis.statistics.disclosure import describe_where
from appliance.analysis.statistics.options import MIN_ROWS
from appliance.common.errors import OperatorError
from appliance.config import tabular_options
from appliance.config.cohort_options import CohortOptions, describe_derived
from appliance.config.task_types.registry import task_type
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study

_DIFFERENCE_WARNING = (
    "two close cohorts reveal their difference: if the rows or groups of two studies differ in a few patients, "
    "comparing their results reveals these patients. A study of all rows is a cohort too"
)


def find_cohort(task: TaskSettings) -> CohortOptions | None:
    """Return the cohort of a built-in study of a table; None for another study, or if its options are invalid."""
    try:
        if task_type(task).has_feature_columns:
            return tabular_options.parse_options(task.options).cohort
        if task_type(task).declares_totals:
            return option_parsing.parse_options(task.options)
    except OperatorError:
        pass  # the review's check of the columns reports the error
    return None


def cohort_sections(study: Study, studies: Iterable[Study]) -> dict[str, list[str]]:
    """Return the lines of a review by heading; nothing if no study of the dataset selects or groups its rows."""
    cohort = find_cohort(study.task)
    if cohort is None:
        return {}

    others = {}
    for other in studies:
        other_cohort = find_cohort(other.task)
        if other_cohort is not None and other.task.data == study.task.data and other.name != study.name:
            others[other.name] = other_cohort
    if not cohort.derived and not any(each.where for each in (cohort, *others.values())):
        return {}

    sections = {"cohort": [describe_where(cohort)]}
    if cohort.where:
        sections["cohort"].append(f"a site takes part only with {MIN_ROWS} such rows, and as many in each class")
    if cohort.derived:
        sections["derived"] = [f"{name} is {describe_derived(cohort, name)}" for name in cohort.derived]
    if others:
        sections["same data"] = [f"{name}: {describe_where(other)}" for name, other in others.items()]
    sections["warning"] = [_DIFFERENCE_WARNING]
    return sections


def export_notes(task: TaskSettings) -> list[str]:
    """Return what the user of an exported model must know about its rows and inputs."""
    cohort = find_cohort(task)
    if cohort is None:
        return []

    notes = []
    if cohort.where:
        notes.append(f"The model was trained on a cohort, which the file does not check: {describe_where(cohort)}.")
    if cohort.derived:
        notes.append(f"The file does not derive {', '.join(cohort.derived)}; read_features computes its inputs.")
    return notes
