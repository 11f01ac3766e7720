"""The key ``task.options.trees.monotone``: which constraints trees can guarantee, and what they mean."""

from collections.abc import Iterator, Mapping

from appliance.aggregation.model_schema import Schema
from appliance.protocol.tree_settings import Direction
from appliance.tables.value_matching import normalize_value
from appliance.task_types.cohort_options import CohortOptions


def monotone_errors(monotone: Mapping[str, Direction], model: Schema, cohort: CohortOptions) -> Iterator[str]:
    """Yield the reasons why trees with these columns can't guarantee the constraints."""
    if monotone and len(model.classes) > 2:
        yield "trees.monotone: needs two classes or a regression, because more classes have no order; remove it"

    for name in monotone:
        key = f"trees.monotone.{name}"
        if name in model.numbers:
            if dependent := _dependent_features(name, model, cohort):
                yield (
                    f"{key}: {name} can't change without {' or '.join(dependent)}, which could reverse its effect; "
                    "keep only one of the features that come from the same column"
                )
        elif name in model.categories:
            yield f"{key}: a category has no order; remove the constraint, or list the column only in numbers"
        else:
            yield f"{key}: is not a feature; name a column of numbers, in the same spelling"


def _dependent_features(name: str, model: Schema, cohort: CohortOptions) -> list[str]:
    """Return the other features that share a table's column with a feature; empty if it has a column of its own."""
    sources = set(map(normalize_value, cohort.sources(name)))
    unshared = set(sources)
    dependent = []
    for other in sorted({*model.numbers, *model.categories} - {name}):
        shared = sources.intersection(map(normalize_value, cohort.sources(other)))
        if shared:
            dependent.append(other)
            unshared -= shared
    return [] if unshared else dependent


def describe_constraints(monotone: Mapping[str, Direction], model: Schema) -> list[str]:
    """Return a sentence for each constraint, without a full stop."""
    if model.classes:
        prediction = f"the probability of {model.label} = {model.classes[-1]}"
    else:
        prediction = f"the predicted mean of {model.label}"

    verbs = {"increasing": "falls", "decreasing": "rises"}
    return [f"as {name} rises, {prediction} never {verbs[direction]}" for name, direction in monotone.items()]
