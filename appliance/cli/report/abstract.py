"""Selects the facts of a study's methods that the first page of its report has."""

from collections.abc import Iterator, Sequence

from appliance.cli.shared.summary_output import format_training_rows
from appliance.sdk.compare.differences import shorten
from appliance.sdk.methods.revisions import describe_script
from appliance.sdk.views.methods import Fact, Methods
from appliance.sdk.views.studies import StudyDetails
from appliance.sdk.views.summary import ResultSummary

_MAX_NAMES = 30
"""A longer list of predictors or classes could push the performance off the page."""
_MAX_SCRIPT_LENGTH = 400


def abstract_facts(details: StudyDetails, methods: Methods, summary: ResultSummary) -> Iterator[Fact]:
    """Yield the outcome, the model, the predictors, the cohort and the split, as far as the study declares them."""
    cohort = dict(methods.cohort)
    if outcome := cohort.get("Event") or cohort.get("Outcome"):
        yield "Outcome", outcome
    if len(details.classes) > 2:
        yield "Classes", _list_names(details.classes)
    if script := describe_script(details.study):
        yield "Script", shorten(script, _MAX_SCRIPT_LENGTH)
    else:
        yield "Model", dict(methods.model)["Type"]

    names = [predictor.name for predictor in methods.predictors]
    if predictors := _list_names(names) or cohort.get("Predictors"):
        yield "Predictors", predictors

    selection = [cohort[label] for label in ("Rows", "Persons") if label in cohort]
    yield "Cohort", "; ".join([f"dataset {details.study.task.data}", *selection])
    if rows := _count_training_rows(details, summary):
        yield "Training rows", format_training_rows(rows, details.view)

    split = dict(methods.split)
    yield "Validation", split.get("Evaluated rows") or split["Validation set"]
    if groups := split.get("Groups"):
        yield "Groups", groups
    if sites := split.get("Validation-only sites"):
        yield "Validation only", sites


def _list_names(names: Sequence[str]) -> str:
    text = ", ".join(names[:_MAX_NAMES])
    if len(names) > _MAX_NAMES:
        text += f", and {len(names) - _MAX_NAMES:,} more"
    return text


def _count_training_rows(details: StudyDetails, summary: ResultSummary) -> int:
    """Return the rows that have trained the best model; 0 if any site's are unknown."""
    view = details.view
    if details.study.is_evaluation_only or view.best is None or view.site_results_version != view.best.version:
        return 0

    trained = {part.site for part in summary.sites if part.trained}
    if not trained.issubset(view.site_results):
        return 0
    return sum(result.samples for result in view.site_results.values())
