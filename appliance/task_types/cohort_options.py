"""The keys ``where`` and ``derived`` of the task ``tabular``, which the code of ``statistics`` parses and evaluates.

An analysis declares each column as a number or a category. In training these lists name the features, so a column's
type follows from its use.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from appliance.aggregation.model_schema import Schema
from appliance.analysis.statistics.conditions import Range, Value, format_value
from appliance.analysis.statistics.option_parsing import parse_columns, parse_derived, parse_where
from appliance.analysis.statistics.options import Options
from appliance.common import toml_text
from appliance.common.errors import OperatorError
from appliance.tables.value_matching import listed_keys, normalize_value

CohortOptions = Options
"""The options of ``statistics`` without analyses: conditions, derived columns, and the columns that they read."""


def parse_cohort(
    where: Mapping[str, Any], derived: Mapping[str, Any], model: Schema, expected: Collection[str]
) -> CohortOptions:
    """Validate the two keys, and leave out the derived columns that nothing uses. Raises OperatorError.

    ``expected`` has the columns with a unit or a range, which makes them numbers.
    """
    used = {model.label, *model.numbers, *model.categories, *where}
    definitions = {name: parse_derived(name, entry) for name, entry in sorted(derived.items())}
    definitions = {name: definition for name, definition in definitions.items() if name in used}
    if not where and not definitions:
        return CohortOptions(numbers=[], categories={}, where={}, analyses=[])

    numbers = set[str]()
    categories = defaultdict[str, list[Value]](list)
    for definition in definitions.values():
        if definition.merge:
            categories[definition.of] += [value for group in definition.merge for value in group]
        else:
            numbers.update(definition.sources)

    for column, condition in parse_where(where, prefix="").items():
        if column in derived:
            continue
        if isinstance(condition, Range) or column in numbers or column in expected:
            numbers.add(column)
        else:
            _require_same_types(column, condition, merged=categories[column])
            categories[column] += condition

    declared = {}
    for column, values in categories.items():
        declared[column] = _distinct([*values, *_case_sensitive_values(column, model)])
    return parse_columns(sorted(numbers), declared, where, {name: derived[name] for name in definitions})


def _require_same_types(column: str, selected: Iterable[Value], merged: list[Value]) -> None:
    merged_texts = [format_value(value) for value in merged]
    for value in selected:
        text = format_value(value)
        if value not in merged and text in merged_texts:
            raise OperatorError(
                f'task.options.where.{column}: where and merge have both {text} and "{text}"', remedy="use one spelling"
            )


def _distinct(values: list[Value]) -> list[Value]:
    # Not a set: the values are not validated yet, and may be unhashable.
    return [value for index, value in enumerate(values) if values.index(value) == index]


def _listed_values(column: str, model: Schema) -> tuple[str, ...]:
    values = model.classes if column == model.label else model.categories.get(column, ())
    return () if isinstance(values, int) else values


def _case_sensitive_values(column: str, model: Schema) -> list[str]:
    """Return the values that the study lists in several cases, such as AA and Aa, which a condition must tell apart."""
    values = _listed_values(column, model)
    counts = Counter(map(normalize_value, values))
    return [value for value in values if counts[normalize_value(value)] > 1]


def source_columns(cohort: CohortOptions, columns: Iterable[str]) -> set[str]:
    """Return the columns of a site's table that are needed for some columns of a study."""
    return {source for column in columns for source in cohort.sources(column)}


def with_numbers(cohort: CohortOptions, columns: list[str]) -> CohortOptions:
    """Return a copy in which some categories are numbers."""
    categories = {column: values for column, values in cohort.categories.items() if column not in columns}
    return replace(cohort, numbers=[*cohort.numbers, *columns], categories=categories)


def describe_derived(cohort: CohortOptions, name: str) -> str:
    """Return a derived column's definition, with the names of its groups."""
    definition = cohort.derived[name]
    if definition.names:
        return f"{definition.describe()}, named {', '.join(definition.names)}"
    return definition.describe()


def derived_errors(cohort: CohortOptions, model: Schema) -> Iterator[str]:
    """Yield the reasons why the model can't use the derived columns."""
    features = [*model.numbers, *model.categories]
    for name, definition in cohort.derived.items():
        is_label = name == model.label
        is_number = name in model.numbers or (is_label and not model.classes)
        is_category = name in model.categories or (is_label and bool(model.classes))
        key = "classes" if is_label else f"categories.{name}"
        if not definition.values:
            if is_category:
                yield f"{key}: {name} is a number; to make it a category, add cuts to derived.{name}"
            continue

        values = [format_value(value) for value in cohort.levels(name)]
        lists_all = set(listed_keys(values)) <= set(listed_keys(_listed_values(name, model)))
        if is_number or (is_category and not lists_all):
            listing = toml_text.format_value(tuple(values))
            yield f"derived.{name}: is a category, so list its values: {key} = {listing}"

    label_sources = set(map(normalize_value, cohort.sources(model.label)))
    feature_sources = set(map(normalize_value, source_columns(cohort, features)))
    if label_sources <= feature_sources:
        sources = " and ".join(cohort.sources(model.label))
        yield f"derived: both the label and the features use {sources}, which leaks the label; remove such a feature"
