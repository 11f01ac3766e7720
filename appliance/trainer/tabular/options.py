"""Schema and validation of the tabular task's ``task.options``."""

from collections import Counter
from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from appliance.aggregation.column_statistics import MAX_COLUMNS
from appliance.common.config_errors import format_validation_error
from appliance.common.errors import OperatorError
from appliance.common.settings import Section
from appliance.common.text_sanitizing import escape_unprintable
from appliance.trainer.tabular.value_matching import normalize_value

_Values = Annotated[list[str], Meta(min_length=1, max_length=1000)]
MAX_TARGET = 1e15
"""Bound on the absolute value of a regression target. Larger values are usually placeholders for missing data."""
HashBuckets = Annotated[int, Meta(ge=2, le=4096)]


class Options(Section, frozen=True):
    """The table ``task.options`` of a study.

    Attributes:
        label: the target column.
        classes: the label's values; empty for regression.
        numbers: numeric columns. They are standardized with the mean and standard deviation over all sites.
        categories: categorical columns, each with either a list of values to one-hot encode or a number of hash
            buckets. No site needs to know all values.
        hidden: sizes of the hidden layers.
        held_out: the fraction of a site's rows used for validation, unless the site has a separate validation file.
        class_weights: each class's weight in the training loss, typically higher for rare classes.
        range: the minimum and maximum of the regression target. Values outside are clipped.
    """

    label: str
    classes: Annotated[list[str], Meta(min_length=2, max_length=256)] = msgspec.field(default_factory=list)
    numbers: Annotated[tuple[str, ...], Meta(max_length=MAX_COLUMNS)] = ()
    categories: dict[str, _Values | HashBuckets] = msgspec.field(default_factory=dict)
    hidden: Annotated[tuple[Annotated[int, Meta(ge=1, le=65_536)], ...], Meta(max_length=16)] = (64, 32)
    held_out: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    class_weights: list[Annotated[float, Meta(gt=0)]] | None = None
    range: tuple[float, float] | UnsetType = UNSET


def parse_options(options: Mapping[str, object]) -> Options:
    """Validate the options and return them as ``Options``. Raises OperatorError."""
    if not options:
        raise OperatorError("task.options: is missing; it must name the table's label and feature columns")
    content = _stringify_options(options)
    try:
        parsed = msgspec.convert(content, Options)
    except msgspec.ValidationError as error:
        raise OperatorError(f"task.options.{format_validation_error(error, content, Options)}") from None
    if not parsed.numbers and not parsed.categories:
        raise OperatorError("task.options: numbers and categories are missing; name at least one feature column")
    for key, names in (
        ("classes", parsed.classes),
        ("label, numbers and categories", [parsed.label, *parsed.numbers, *parsed.categories]),
        *((f"categories.{name}", values) for name, values in parsed.categories.items() if isinstance(values, list)),
    ):
        if duplicate := _first_duplicate(names):
            raise OperatorError(
                f"task.options.{escape_unprintable(key)}: {escape_unprintable(duplicate)} is listed twice"
            )
    if problem := _validate_regression_options(parsed):
        raise OperatorError(f"task.options.{problem}")
    if parsed.class_weights is not None and len(parsed.class_weights) != len(parsed.classes):
        raise OperatorError(f"task.options.class_weights: must be {len(parsed.classes)} numbers, one for each class")
    return parsed


def _validate_regression_options(options: Options) -> str:
    if not options.classes and options.class_weights is not None:
        return "class_weights: has no effect without classes; remove it, or name the classes of the label"
    if options.range is UNSET:
        return ""
    if options.classes:
        return "range: has no effect on classes; remove it, or remove classes for regression"
    if -MAX_TARGET <= options.range[0] < options.range[1] <= MAX_TARGET:
        return ""
    return "range: must be the minimum and maximum of the target, such as [0, 100000]"


def _first_duplicate(names: list[str]) -> str | None:
    """Return the first name that occurs more than once after normalization."""
    count = Counter(map(normalize_value, names))
    return next((name for name in names if count[normalize_value(name)] > 1), None) if len(count) < len(names) else None


def _stringify_options(options: Mapping[str, object]) -> dict[str, object]:
    """Convert class and category values to strings, so that ``classes = [0, 1]`` is accepted."""
    result = dict(options)
    if "classes" in result:
        result["classes"] = _stringify_values(result["classes"])
    categories = result.get("categories")
    if isinstance(categories, dict):
        result["categories"] = {name: _stringify_values(values) for name, values in categories.items()}
    return result


def _stringify_values(values: object) -> object:
    if not isinstance(values, list):
        return values
    return [str(value).lower() if isinstance(value, int | float) else value for value in values]
