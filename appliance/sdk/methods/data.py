"""Describes a study's data: its cohort, its predictors and its split."""

from collections.abc import Iterator

from msgspec import UNSET
from msgspec.structs import replace

from appliance.analysis.statistics.conditions import describe_conditions
from appliance.common.absence_reasons import format_names
from appliance.protocol.expectations import Expectation
from appliance.protocol.study import Study
from appliance.sdk.views.methods import Fact, Predictor
from appliance.task_types.cohort_options import CohortOptions, describe_derived
from appliance.task_types.image_options import ImageOptions
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import Options, Split

_SEPARATE_FILE = ("Exception", "a site that has configured a separate validation set uses that set instead")


def table_cohort_facts(options: Options) -> Iterator[Fact]:
    """Yield the rows and the outcome of a tabular study, and the definitions of its derived columns."""
    cohort = options.cohort
    yield "Rows", describe_conditions(cohort.where) or "all rows"
    if cohort.per_person:
        yield "Persons", cohort.per_person.describe()
    yield "Left out", _describe_left_out(options)

    yield "Outcome", options.label
    if options.classes:
        yield "Classes", ", ".join(options.classes)
    if len(options.classes) == 2:
        yield "Event", f"{options.label} is {options.classes[1]}"
    if bounds := _describe_bounds(options):
        yield "Outcome clipped to", bounds

    for name in cohort.derived:
        yield "Derived column", f"{name} is {describe_derived(cohort, name)}"

    features = {*options.numbers, *options.categories}
    for name, expectation in (options.expect or {}).items():
        if name not in features:
            yield "Valid values", f"{name} {expectation.describe()}"


def _describe_left_out(options: Options) -> str:
    split = options.split or Split()
    required = [column for column in (options.label, split.group, split.time) if column]
    return f"rows without a value of {' or '.join(required)}"


def _describe_bounds(options: Options) -> str:
    low, high = options.bounds
    bounds = Expectation()
    if low is not None:
        bounds = replace(bounds, low=low)
    if high is not None:
        bounds = replace(bounds, high=high)
    return bounds.describe()


def predictors(options: Options) -> list[Predictor]:
    """Return the predictors in the study's order, numbers first."""
    cohort = options.cohort
    names = dict.fromkeys([*options.numbers, *options.categories])
    return [_predictor(name, options, cohort) for name in names]


def _predictor(name: str, options: Options, cohort: CohortOptions) -> Predictor:
    remarks = []
    if name in cohort.derived:
        remarks.append(f"derived: {describe_derived(cohort, name)}")
    if name in (options.optional or ()):
        remarks.append("a site may lack it")
    remark_text = "; ".join(remarks)

    encoding = options.categories.get(name)
    if isinstance(encoding, list):
        return Predictor(name=name, type="category", values=", ".join(encoding), remarks=remark_text)
    if isinstance(encoding, int):
        kind = "number or category" if name in options.numbers else "category"
        return Predictor(name=name, type=kind, values=f"any, hashed into {encoding} buckets", remarks=remark_text)

    expectations = options.expect or {}
    expectation = expectations.get(name, Expectation())
    return Predictor(
        name=name,
        type="number",
        unit=expectation.unit or "",
        values=replace(expectation, unit=UNSET).describe(),
        constraint=options.monotone.get(name, ""),
        remarks=remark_text,
    )


def table_split_facts(options: Options) -> Iterator[Fact]:
    """Yield how a tabular study divides each site's rows."""
    split = options.split or Split()
    yield "Validation set", _describe_validation_rows(split, options.held_out)

    if split.group:
        yield "Groups", f"rows with the same {split.group} stay on the same side"
    else:
        yield "Groups", "none, so several rows of one person can be on both sides"
    if split.fallback:
        yield "Fallback", f"a site without the column {split.group} splits without groups"

    if split.columns and split.may_use_columns:
        yield "Assigned by", f"the values of {', '.join(split.columns)}"
    if split.copies:
        sides = "stay on the same side" if split.copies == "together" else "are assigned independently"
        yield "Equal rows", sides
    yield _SEPARATE_FILE


def _describe_validation_rows(split: Split, held_out: float) -> str:
    units = "groups" if split.group else "rows"
    if not split.time:
        return f"about {_percent(held_out)} of each site's {units}, chosen pseudo-randomly"

    time = f"their earliest {split.time}" if split.group else split.time
    if split.start is UNSET:
        return f"about the latest {_percent(held_out)} of each site's {units}, by {time}"

    start = split.start if isinstance(split.start, str) else f"{split.start:.12g}"
    return f"each site's {units} with {time} from {start} on"


def image_cohort_facts(options: ImageOptions) -> Iterator[Fact]:
    """Yield the classes and the inputs of a study of images."""
    yield "Classes", ", ".join(options.classes)
    if len(options.classes) == 2:
        yield "Event", options.classes[1]
    yield "Predictors", f"images, resized to {options.size} by {options.size} pixels"


def image_split_facts(options: ImageOptions) -> Iterator[Fact]:
    """Yield how a study of images divides each site's images."""
    units = "groups" if options.group else "images"
    yield "Validation set", f"about {_percent(options.held_out)} of each site's {units}, chosen pseudo-randomly"
    if options.group:
        yield "Groups", f"images with the same identifier ({options.group}) stay on the same side"
    else:
        yield "Groups", "none, so several images of one person can be on both sides"
    yield _SEPARATE_FILE


def evaluation_facts(study: Study) -> Iterator[Fact]:
    """Yield the rows that a study without training evaluates."""
    if study.rounds.uses_unseen_rows:
        text = "every row that is known not to have trained the model; a site that can't tell uses its validation set"
        yield "Evaluated rows", text
    elif study.is_evaluation_only:
        yield "Evaluated rows", "only each site's validation set"


def site_split_facts(study: Study) -> Iterator[Fact]:
    """Yield the sites that never train."""
    if study.validation_sites:
        rows = "the rows that the task offers for validation"
        if task_type(study.task).source in ("table", "images"):
            rows = "all their rows without a split, or their separate validation data"
        if study.initial is not None:
            rows += ", except rows that trained the initial model"
        yield "Validation-only sites", f"{format_names(study.validation_sites)}, which evaluate {rows}"


def _percent(fraction: float) -> str:
    return f"{100 * fraction:.3g} %"
