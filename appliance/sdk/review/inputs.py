"""What a study computes, and from which rows and columns, according to its options."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from msgspec import UNSET

from appliance.analysis.statistics.conditions import describe_conditions
from appliance.analysis.statistics.disclosure import describe_where
from appliance.analysis.statistics.methods import Method, Regression, columns_by_key, outcome_column
from appliance.analysis.statistics.options import Options
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.expectations import Expectation, describe_expectations
from appliance.protocol.study import Study
from appliance.sdk.review.analysis import analysis_options
from appliance.sdk.review.findings import LocalFindings
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types import tabular_options
from appliance.task_types.cohort_options import describe_derived
from appliance.task_types.image_options import parse_image_options
from appliance.task_types.registry import task_type


@dataclass(frozen=True, slots=True, kw_only=True)
class Inputs:
    """A study's use of a dataset. The texts quote its author, and are not escaped.

    Attributes:
        goal: what the study predicts or computes.
        columns: everything that the study reads of a row, with the columns that only select or split the rows.
        values: how columns are derived, limited to a range or hashed; empty if none is.
        uses_identifier: whether the study uses the values of the persons' identifier as data.
        has_site_estimates: whether an analysis releases results by site.
        error: why the options are invalid; otherwise empty.
    """

    goal: str
    rows: str
    columns: str
    values: str = ""
    uses_identifier: bool = False
    has_site_estimates: bool = False
    error: str = ""


def find_inputs(details: StudyDetails, site: NodeName, local: LocalFindings) -> Inputs:
    study = details.study
    if not study.task.is_built_in:
        return Inputs(goal="what its code decides", rows="any that its code reads", columns="any that its code reads")

    kind = task_type(study.task)
    try:
        if kind.declares_totals:
            return _analysis_inputs(analysis_options(details), local.identifier)
        if kind.has_feature_columns:
            return _table_inputs(study, site, local)
        if kind.source == "images":
            return _image_inputs(study, site, local)
    except OperatorError as error:  # another site's software may have committed invalid options
        return Inputs(goal="unknown", rows="unknown", columns="unknown", error=str(error))

    goal = f"the digit in an image, with the neural network {study.task.name}"
    return Inputs(goal=goal, rows="all images", columns="each image and its class")


def _table_inputs(study: Study, site: NodeName, local: LocalFindings) -> Inputs:
    options = tabular_options.parse_options(study.task.options)
    cohort = options.cohort
    split = options.split or tabular_options.Split()
    model = "boosted trees" if study.kind.sums_histograms else "a neural network"

    used = _sources(cohort, [options.label, *options.numbers, *options.categories])
    selecting = _sources(cohort, cohort.where)
    splitting = [name for name in (split.group, split.time, *(split.columns or ())) if name]
    columns = _describe_columns({"": used, "to select rows": selecting, "for the split": splitting}, local.identifier)

    values = list(_describe_values(cohort, options.expect or {}))
    if hashed := [name for name, encoding in options.categories.items() if isinstance(encoding, int)]:
        values.append(f"any text in {', '.join(hashed)} is used, as a hash")

    held_out = f"about {100 * options.held_out:g} %"
    if split.start is not UNSET:
        held_out = f"{split.time} from {split.start}"
    return Inputs(
        goal=f"{options.label}, with {model}",
        rows=f"{describe_where(cohort)}; {_describe_validation(study, site, held_out, local)}",
        columns=columns,
        values="; ".join(values),
        uses_identifier=_has_identifier([*used, *selecting], [local.identifier]),
    )


def _image_inputs(study: Study, site: NodeName, local: LocalFindings) -> Inputs:
    options = parse_image_options(study.task)
    goal = f"an image's class ({', '.join(options.classes)}), with {options.architecture}"
    if options.weights:
        goal += f" from the pretrained weights {options.weights}"

    by_purpose = {"": ["each image", "its path", options.label or "its class"]}
    if options.group:
        by_purpose["for the split"] = [options.group]

    validation = _describe_validation(study, site, f"about {100 * options.held_out:g} %", local)
    return Inputs(goal=goal, rows=f"all images; {validation}", columns=_describe_columns(by_purpose, local.identifier))


def _analysis_inputs(options: Options, identifier: str | None) -> Inputs:
    rows = [describe_where(options)]
    for analysis in options.analyses:
        if analysis.where:
            rows.append(f"in {analysis.name}, only {describe_conditions(analysis.where)}")
        if analysis.require:
            rows.append(f"in {analysis.name}, only rows that have {', '.join(analysis.require)}")

    used = _sources(options, [*options.numbers, *options.categories, *options.where])
    by_purpose = {"": used}
    identifiers = [identifier]
    if person := options.per_person:
        by_purpose["to select rows"] = [name for name in (person.id, person.order) if name]
        identifiers.append(person.id)

    tables = dict.fromkeys(_describe_table(analysis) for analysis in options.analyses)
    return Inputs(
        goal="; ".join(tables),
        rows="; ".join(rows),
        columns=_describe_columns(by_purpose, identifier),
        values="; ".join(_describe_values(options, options.expect)),
        uses_identifier=_has_identifier(used, identifiers),
        has_site_estimates=any(isinstance(each, Regression) and each.site_estimates for each in options.analyses),
    )


def _describe_table(analysis: Method) -> str:
    text = analysis.method
    if isinstance(analysis, Regression):
        text += " regression"
    if outcome := outcome_column(analysis):
        text += f" of {outcome}"
    if by := columns_by_key(analysis).get("by"):
        text += f" by {by}"
    return text


def _describe_validation(study: Study, site: NodeName, held_out: str, local: LocalFindings) -> str:
    if study.rounds.uses_unseen_rows:
        return "it evaluates those that did not train the model"
    if site in study.validation_sites:
        return _describe_validation_only(local)

    if local.validation_location is None:
        held_out += " or any held_out data of this site"
    elif local.validation_location:
        held_out = local.validation_location

    if study.is_evaluation_only:
        return f"it evaluates the validation set ({held_out})"
    return f"{held_out} for validation"


def _describe_validation_only(local: LocalFindings) -> str:
    if local.validation_location:
        return f"this site trains on none, and evaluates all of {local.validation_location}"

    text = "this site trains on none, and evaluates all of them"
    if local.validation_location is None:
        text += ", or its held_out data if it has any"
    return text


def _sources(cohort: Options, columns: Iterable[str]) -> list[str]:
    return [source for column in columns for source in cohort.sources(column)]


def _describe_columns(by_purpose: Mapping[str, list[str]], identifier: str | None) -> str:
    """Name each column once, with its first purpose."""
    named = set[str]()
    parts = []
    for purpose, columns in by_purpose.items():
        if names := [name for name in dict.fromkeys(columns) if name not in named]:
            parts.append(f"{', '.join(names)} {purpose}".rstrip())
            named.update(names)

    if identifier is None:
        parts.append("any identifier, to recognize persons")
    elif identifier and identifier not in named:
        parts.append(f"{identifier} to recognize persons")
    return "; ".join(parts) or "none"


def _describe_values(cohort: Options, expectations: Mapping[str, Expectation]) -> Iterator[str]:
    for name in cohort.derived:
        yield f"{name} is {describe_derived(cohort, name)}"
    if ranges := {name: expected for name, expected in expectations.items() if expected.has_range}:
        yield f"valid ranges: {describe_expectations(ranges)}"


def _has_identifier(columns: Iterable[str], identifiers: Iterable[str | None]) -> bool:
    declared = {name.casefold() for name in identifiers if name}
    return any(name.casefold() in declared for name in columns)
