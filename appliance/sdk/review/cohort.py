"""The rows and the columns that a study of a table uses."""

from collections.abc import Iterable, Iterator

from appliance.analysis.statistics import option_parsing
from appliance.analysis.statistics.disclosure import describe_where
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.small_counts import MIN_ROWS
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.methods.data import evaluation_facts, site_split_facts, table_split_facts
from appliance.sdk.views.review import Topic
from appliance.task_types import tabular_options
from appliance.task_types.cohort_options import CohortOptions
from appliance.task_types.monotone_constraints import describe_constraints
from appliance.task_types.registry import task_type

_DIFFERENCE_WARNING = (
    "Two close cohorts reveal their difference: if the rows or groups of two studies differ in a few patients, "
    "comparing their results reveals these patients. A study of all rows is a cohort too."
)


def find_cohort(task: TaskSettings) -> CohortOptions | None:
    """Return the cohort of a built-in study of a table; None for another study, or if its options are invalid."""
    kind = task_type(task)
    try:
        if kind.has_feature_columns:
            return tabular_options.parse_options(task.options).cohort
        if kind.declares_totals:
            return option_parsing.parse_options(task.options)
    except OperatorError:
        pass  # the review's check of the columns reports the error
    return None


def table_topics(study: Study, site: NodeName) -> Iterator[Topic]:
    """Yield the details that the summary omits for a built-in model of a table; nothing for another study."""
    if not task_type(study.task).has_feature_columns:
        return
    try:
        options = tabular_options.parse_options(study.task.options)
        cohort = options.cohort
    except OperatorError as error:  # another site's software may have committed invalid options
        yield Topic("warning", [f"The study's options are invalid, so refuse it: {error}"])
        return

    rows = []
    if cohort.where and study.rounds.uses_unseen_rows:
        rows.append(
            f"A site shares metrics only with {MIN_ROWS} selected rows. Unless the model was trained on this "
            "cohort, it needs as many in each class."
        )
    elif cohort.where:
        rows.append(f"A site takes part only with at least {MIN_ROWS} selected rows, and as many in each class.")
    yield Topic("cohort", rows)

    facts = list(evaluation_facts(study))
    if site not in study.validation_sites:
        facts.extend(table_split_facts(options))
    facts.extend(site_split_facts(study))
    yield Topic("split", [f"{name}: {text}" for name, text in facts])

    if cohort.derived:  # the summary lists their sources instead
        yield Topic("predictors", [", ".join([*options.numbers, *options.categories])])
    if study.kind.sums_histograms:
        yield Topic("monotone", describe_constraints(options.monotone, options.columns))


def cohort_risks(study: Study, studies: Iterable[Study]) -> list[Topic]:
    """Return the dataset's other studies, after a warning if any study selects its rows or this one groups them."""
    others = [other for other in studies if other.task.data == study.task.data and other.name != study.name]
    cohort = find_cohort(study.task)
    selects_rows = cohort is not None and bool(cohort.where or cohort.derived)
    rows = []
    for other in others:
        other_cohort = find_cohort(other.task)
        selects_rows |= other_cohort is not None and bool(other_cohort.where)
        rows.append(f"{other.name}: {_describe_cohort(other.task, other_cohort)}")

    same_data = Topic("same data", rows)
    if cohort is not None and selects_rows:
        return [Topic("by comparison", [_DIFFERENCE_WARNING]), same_data]
    return [same_data]


def describe_rows(task: TaskSettings) -> str:
    return _describe_cohort(task, find_cohort(task))


def _describe_cohort(task: TaskSettings, cohort: CohortOptions | None) -> str:
    if cohort:
        return describe_where(cohort)

    kind = task_type(task)
    if kind.declares_totals:
        return "unknown, because its options are invalid"
    if kind.runs_program:
        return "the rows that its code selects"
    return f"the rows that the code of {task.name} selects"
