"""Schema and validation of the tabular task's ``task.options``."""

from collections import Counter
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from appliance.aggregation.column_statistics import MAX_COLUMNS
from appliance.aggregation.model_schema import Schema
from appliance.common.config_errors import format_validation_error
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Section
from appliance.protocol.tree_settings import TreeSettings
from appliance.tables.value_matching import listed_keys, normalize_value

_Values = Annotated[list[str], Meta(min_length=1, max_length=1000)]
MAX_TABLE_CLASSES = 256
MAX_TARGET = 1e15
"""Bound on the absolute value of a regression target. Larger values are usually placeholders for missing data."""
_ColumnName = Annotated[str, Meta(min_length=1)]
_SECONDS_PER_DAY = 86_400
HashBuckets = Annotated[int, Meta(ge=2, le=4096)]


class Bounds(Section, frozen=True):
    """The bounds of a regression target, either of which may be absent."""

    min: float | UnsetType = UNSET
    max: float | UnsetType = UNSET


class Split(Section, frozen=True):
    """The rule that assigns rows to the validation set.

    Attributes:
        group: a column, such as a patient's ID. Rows with the same value stay on the same side.
        time: a column of dates or numbers. The latest rows, or groups, form the validation set.
        start: the time at which the validation set begins. The default follows from ``Options.held_out``.
    """

    group: _ColumnName | UnsetType = UNSET
    time: _ColumnName | UnsetType = UNSET
    start: str | float | UnsetType = UNSET

    @property
    def start_time(self) -> float | None:
        """``start`` as a number; a date counts in days since 1970. Raises ValueError."""
        if not isinstance(self.start, str):
            return None if self.start is UNSET else self.start
        if self.start.isdigit():  # ISO 8601 would read 20240101 as a date, but a table has it as a number
            return float(self.start)
        moment = datetime.fromisoformat(self.start)
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() / _SECONDS_PER_DAY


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
        range: the minimum and maximum of the regression target. Targets and predictions are clipped to it.
        split: how rows are assigned to the validation set. By default, each row is assigned on its own.
        model: ``trees`` selects gradient-boosted trees, with the settings ``trees``. The default is a network.
        unlisted_buckets: the number of hash buckets for the values that a category's list lacks. The default is one.
        calibrate: whether a network's prediction interval is calibrated on the validation rows.
        optional: feature columns that a site's table may lack. All their values are then missing.
        reader: the version of the rules for reading tables. Without it, they are those of version 0.3.
    """

    label: str
    classes: Annotated[list[str], Meta(min_length=2, max_length=MAX_TABLE_CLASSES)] = msgspec.field(
        default_factory=list
    )
    numbers: Annotated[tuple[str, ...], Meta(max_length=MAX_COLUMNS)] = ()
    categories: dict[str, _Values | HashBuckets] = msgspec.field(default_factory=dict)
    hidden: Annotated[tuple[Annotated[int, Meta(ge=1, le=65_536)], ...], Meta(max_length=16)] = (64, 32)
    held_out: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    class_weights: list[Annotated[float, Meta(gt=0)]] | None = None
    # Later options must default to UNSET: the encoded options determine the task's fingerprint.
    range: tuple[float, float] | Bounds | UnsetType = UNSET
    split: Split | UnsetType = UNSET
    model: Literal["trees"] | UnsetType = UNSET
    trees: TreeSettings | UnsetType = UNSET
    unlisted_buckets: HashBuckets | UnsetType = UNSET
    calibrate: bool | UnsetType = UNSET
    optional: tuple[str, ...] | UnsetType = UNSET
    reader: Literal[2] | UnsetType = UNSET

    @property
    def untyped(self) -> list[str]:
        """The columns that are both numeric and hashed: each value counts as a number if it is one."""
        return [name for name in self.numbers if isinstance(self.categories.get(name), int)]

    @property
    def typed_numbers(self) -> list[str]:
        """The columns that hold only numbers."""
        untyped = set(self.untyped)
        return [name for name in self.numbers if name not in untyped]

    @property
    def code_counts(self) -> list[int]:
        """The number of codes of each categorical feature, including 0 for a missing value."""
        unlisted = self.unlisted_buckets or 1
        return [1 + (each if isinstance(each, int) else len(each) + unlisted) for each in self.categories.values()]

    @property
    def layer_widths(self) -> list[int]:
        """The sizes of a network's encoded input, its hidden layers and its output."""
        numeric = 3 * len(self.numbers)  # the value, its logarithm, and whether it is missing
        one_hot = sum(count - 1 for count in self.code_counts)
        outputs = len(self.classes) or 3  # regression has the mean and two quantiles
        return [numeric + one_hot, *self.hidden, outputs]

    @property
    def bounds(self) -> tuple[float | None, float | None]:
        """The min and max of the regression target; None where there is no bound."""
        if isinstance(self.range, Bounds):
            low, high = self.range.min, self.range.max
            return None if low is UNSET else low, None if high is UNSET else high
        return self.range or (None, None)

    @property
    def schema(self) -> Schema:
        """The schema of the models that these options define."""
        categories = {name: each if isinstance(each, int) else tuple(each) for name, each in self.categories.items()}
        has_lists = any(isinstance(each, tuple) for each in categories.values())
        unlisted = (self.unlisted_buckets or 1) if has_lists else 1
        return Schema(self.label, self.numbers, categories, tuple(self.classes), unlisted)

    @property
    def protocol_2_keys(self) -> list[str]:
        """The options in use that the trainers of version 0.2 can't read."""
        return ["range"] * isinstance(self.range, Bounds) + ["split"] * (self.split is not UNSET)

    @property
    def protocol_3_keys(self) -> list[str]:
        """The options in use that the trainers of version 0.3 can't read."""
        keys = ("model", "trees", "unlisted_buckets", "calibrate", "optional", "reader")
        untyped = [f"categories.{escape_unprintable(name)}, which is in numbers too," for name in self.untyped]
        lists = {"classes": self.classes, **{f"categories.{name}": each for name, each in self.categories.items()}}
        cased = [
            f"{escape_unprintable(key)}, whose values differ only in case,"
            for key, values in lists.items()
            if isinstance(values, list) and len({*map(normalize_value, values)}) < len(values)
        ]
        return [key for key in keys if getattr(self, key) is not UNSET] + untyped + cased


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
        ("label, numbers and categories", [parsed.label, *parsed.typed_numbers, *parsed.categories]),
        ("numbers", parsed.untyped),
        *((f"categories.{name}", values) for name, values in parsed.categories.items() if isinstance(values, list)),
    ):
        if duplicate := _first_duplicate(names, ignores_case=key.startswith(("label", "numbers"))):
            raise OperatorError(
                f"task.options.{escape_unprintable(key)}: {escape_unprintable(duplicate)} is listed twice"
            )
    if (
        problem := _validate_model(parsed, options)
        or _validate_regression_options(parsed)
        or _validate_split(parsed, options)
    ):
        raise OperatorError(f"task.options.{problem}")
    if parsed.class_weights is not None and len(parsed.class_weights) != len(parsed.classes):
        raise OperatorError(f"task.options.class_weights: must be {len(parsed.classes)} numbers, one for each class")
    if unknown := set(parsed.optional or ()) - {*parsed.numbers, *parsed.categories}:
        raise OperatorError(f"task.options.optional: {escape_unprintable(min(unknown))} is not a feature column")
    return parsed


def _validate_model(options: Options, given: Mapping[str, object]) -> str:
    if options.model == "trees":
        return next(
            (f"{key}: has no effect on trees; remove it" for key in ("hidden", "calibrate") if key in given), ""
        )
    if options.trees is not UNSET:
        return 'trees: has no effect on a network; remove it, or set model = "trees"'
    if options.classes and options.calibrate is not UNSET:
        return "calibrate: has no effect on classes; remove it, or remove classes for regression"
    return ""


def _validate_regression_options(options: Options) -> str:
    if not options.classes and options.class_weights is not None:
        return "class_weights: has no effect without classes; remove it, or name the classes of the label"
    if options.range is UNSET:
        return ""
    if options.classes:
        return "range: has no effect on classes; remove it, or remove classes for regression"
    low, high = options.bounds
    given = [bound for bound in (low, high) if bound is not None]
    if given and max(map(abs, given)) <= MAX_TARGET and (len(given) == 1 or given[0] < given[1]):
        return ""
    return "range: must be the minimum and maximum of the target, such as [0, 100000], or one bound: { min = 0 }"


def _validate_split(options: Options, given: Mapping[str, object]) -> str:
    split = options.split
    if split is UNSET:
        return ""
    if split.time is UNSET and (split.group is UNSET or split.start is not UNSET):
        return 'split: must name a column, such as { group = "patient" } or { time = "admitted" }; start needs time'
    if normalize_value(options.label) in {normalize_value(name) for name in (split.group, split.time) if name}:
        return "split: can't use the label; name a column of identifiers or of times"
    try:
        has_start = split.start_time is not None
    except ValueError:
        return 'split.start: must be a number, or a date in quotes such as "2024-01-01"'
    return "held_out: has no effect with split.start; remove one of them" if has_start and "held_out" in given else ""


def find_privacy_conflict(options: Options) -> str:
    """Return the reason why these options can't be used with differential privacy; empty if they can."""
    if not options.classes and None in options.bounds:
        return (
            "task.options.range: regression with privacy.epsilon needs both bounds of the target, "
            "such as range = [0, 100000]; choose them without looking at the data"
        )
    # The guarantee holds only if no row can move other rows between the training set and the validation set.
    if options.split and options.split.time and (options.split.group or options.split.start is UNSET):
        return "task.options.split: with privacy.epsilon, a split by time needs start, and can't have a group"
    return ""


def _first_duplicate(names: list[str], *, ignores_case: bool) -> str | None:
    """Return the first name that occurs more than once after normalization."""
    keys = [*map(normalize_value, names)] if ignores_case else listed_keys(names)
    count = Counter(keys)
    return next((name for name, key in zip(names, keys, strict=True) if count[key] > 1), None)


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
