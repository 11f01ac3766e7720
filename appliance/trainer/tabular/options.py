"""What a study says about a table's columns: the table ``task.options`` of its file."""

from collections import Counter
from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from appliance.aggregation.column_statistics import MOST_COLUMNS
from appliance.common.errors import OperatorError
from appliance.common.settings import Section
from appliance.common.text_sanitizing import shown
from appliance.common.validation_errors import describe
from appliance.trainer.tabular.value_matching import plain

_Values = Annotated[list[str], Meta(min_length=1, max_length=1000)]
LARGEST = 1e15
"""The largest amount, positive or negative. A larger number stands for something else, such as a missing value."""
Shared = Annotated[int, Meta(ge=2, le=4096)]


class Options(Section, frozen=True):
    """The table ``task.options`` of a study.

    Attributes:
        label: the column that the model predicts from the others.
        classes: the label's values; empty: the label is an amount.
        numbers: columns of numbers. They are scaled by the mean and the spread over all sites.
        categories: all other columns, each with a list of values that get an input of their own, or with a number of
            inputs that all values share. So no site needs to know all values.
        hidden: sizes of the hidden layers.
        held_out: the share of a site's rows that are held out, if the site has no separate file for them.
        class_weights: how much a row of each class counts in training: more for a rare class.
        range: the least and the largest amount. An amount outside counts as the nearer of the two.
    """

    label: str
    classes: Annotated[list[str], Meta(min_length=2, max_length=256)] = msgspec.field(default_factory=list)
    numbers: Annotated[tuple[str, ...], Meta(max_length=MOST_COLUMNS)] = ()
    categories: dict[str, _Values | Shared] = msgspec.field(default_factory=dict)
    hidden: Annotated[tuple[Annotated[int, Meta(ge=1, le=65_536)], ...], Meta(max_length=16)] = (64, 32)
    held_out: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    class_weights: list[Annotated[float, Meta(gt=0)]] | None = None
    range: tuple[float, float] | UnsetType = UNSET


def parse(options: Mapping[str, object]) -> Options:
    """Return the typed options. Raises OperatorError."""
    if not options:
        raise OperatorError("task.options: is missing; it says which columns of a table to learn from")
    content = _with_texts(options)
    try:
        found = msgspec.convert(content, Options)
    except msgspec.ValidationError as error:
        raise OperatorError(f"task.options.{describe(error, content, Options)}") from None
    if not found.numbers and not found.categories:
        raise OperatorError("task.options: numbers and categories are missing: from which columns is to be learned?")
    for key, names in (
        ("classes", found.classes),
        ("label, numbers and categories", [found.label, *found.numbers, *found.categories]),
        *((f"categories.{name}", values) for name, values in found.categories.items() if isinstance(values, list)),
    ):
        if twice := _twice(names):
            raise OperatorError(f"task.options.{shown(key)}: {shown(twice)} is there twice")
    if problem := _problem_with_amounts(found):
        raise OperatorError(f"task.options.{problem}")
    if found.class_weights is not None and len(found.class_weights) != len(found.classes):
        raise OperatorError(f"task.options.class_weights: must be {len(found.classes)} numbers, one for each class")
    return found


def _problem_with_amounts(options: Options) -> str:
    if not options.classes and options.class_weights is not None:
        return "class_weights: has no effect without classes; remove it, or name the classes of the label"
    if options.range is UNSET:
        return ""
    if options.classes:
        return "range: has no effect on classes; remove it, or remove classes if the label is an amount"
    if -LARGEST <= options.range[0] < options.range[1] <= LARGEST:
        return ""
    return "range: must be the least and the largest amount, such as [0, 100000]"


def _twice(names: list[str]) -> str | None:
    """Return the first name that occurs twice, as ``plain`` compares names."""
    count = Counter(map(plain, names))
    return next((name for name in names if count[plain(name)] > 1), None) if len(count) < len(names) else None


def _with_texts(options: Mapping[str, object]) -> dict[str, object]:
    """Return the options with classes and categories as texts: people write ``classes = [0, 1]``."""
    found = dict(options)
    if "classes" in found:
        found["classes"] = _texts(found["classes"])
    categories = found.get("categories")
    if isinstance(categories, dict):
        found["categories"] = {name: _texts(values) for name, values in categories.items()}
    return found


def _texts(values: object) -> object:
    if not isinstance(values, list):
        return values
    return [str(value).lower() if isinstance(value, int | float) else value for value in values]
