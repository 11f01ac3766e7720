"""The allow-list of the settings in which a variant may differ from its original. The node and the trainer apply it."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import DataName
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_unprintable
from appliance.consent.argument_rules import validate_allowed, validate_arguments
from appliance.consent.privacy_limit import find_budget
from appliance.protocol.approval_terms import AllowedArguments
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.protocol.tree_settings import TreeSettings
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import Options, parse_options

MAX_LEARNING_RATE_FACTOR = 10
MAX_EPOCHS_FACTOR = 4
_ROUNDING_TOLERANCE = 1 + 1e-9
_LABELS = ("name", "description")
_EXPANDED_TABLES = (
    "task",
    "task.options",
    "task.options.trees",
    "training",
    "rounds",
    "aggregation",
    "delivery",
    "privacy",
)


@dataclass(frozen=True, slots=True)
class Bound:
    """The values that a variant may give a hyperparameter.

    Attributes:
        text: follows "must be" in a message. ``{}`` stands for the original's value.
        allows: takes the original's value and the variant's.
    """

    text: str
    allows: Callable[[Any, Any], bool]


def _is_no_longer(original: int | None, variant: int | None) -> bool:
    """Compare two limits on the number of rounds. None is no limit, and 0 would make the study an evaluation."""
    if not variant:
        return False
    return original is None or variant <= original


def _is_no_larger(original: Sequence[int], variant: Sequence[int]) -> bool:
    """Compare the hidden layers of two networks. With more units, fewer rows activate each of them."""
    if len(variant) > len(original):
        return False
    return all(width <= limit for width, limit in zip(variant, original, strict=False))


_ANY = Bound(text="any value", allows=lambda _original, _variant: True)
_NO_LONGER = Bound(text="from 1 to {}", allows=_is_no_longer)

HYPERPARAMETERS: dict[str, Bound] = {
    # With very large steps, the last batch alone would decide an update.
    "training.learning_rate": Bound(
        text=f"at most {MAX_LEARNING_RATE_FACTOR} times {{}}",
        allows=lambda original, variant: variant <= MAX_LEARNING_RATE_FACTOR * original * _ROUNDING_TOLERANCE,
    ),
    "training.epochs": Bound(
        text=f"at most {MAX_EPOCHS_FACTOR} times {{}}",
        allows=lambda original, variant: variant <= MAX_EPOCHS_FACTOR * original,
    ),
    # With fewer steps, fewer rows would decide an update.
    "training.steps": Bound(
        text=f"between 1 and {MAX_EPOCHS_FACTOR} times {{}}",
        allows=lambda original, variant: original <= variant <= MAX_EPOCHS_FACTOR * original,
    ),
    "training.weight_decay": Bound(text="at most {}", allows=lambda original, variant: variant <= original),
    "training.input_l1": Bound(text="at most {}", allows=lambda original, variant: variant <= original),
    # Any other larger size could leave a single row in an epoch's last batch.
    "training.batch_size": Bound(text="a multiple of {}", allows=lambda original, variant: variant % original == 0),
    "training.seed": _ANY,
    "rounds.last": _NO_LONGER,
    "rounds.patience": _NO_LONGER,
    "task.options.hidden": Bound(text="no deeper and no wider than {}", allows=_is_no_larger),
    "task.options.trees.learning_rate": _ANY,  # ``TreeSettings`` bounds it
    "task.options.trees.max_depth": Bound(text="at most {}", allows=lambda original, variant: variant <= original),
    "task.options.trees.l2": Bound(text="at least {}", allows=lambda original, variant: variant >= original),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """How a study differs from an original: the allowed changes, and the reasons why it is not a variant."""

    changes: list[str]
    errors: list[str]


def has_arguments(study: Study) -> bool:
    """Return whether a study carries a script with a command line, so that its variants would be a sweep."""
    return bool(task_type(study.task).script_arguments)


def find_original_error(study: Study) -> str:
    """Return why no approval can cover a study's variants; otherwise an empty string."""
    is_training = study.kind.has_model and not study.is_evaluation_only
    if not is_training or not (study.task.is_built_in or has_arguments(study)):
        return "only a training with a built-in task, or with a bundled script that has arguments, can have variants"
    if study.amends:
        return "it is amended, and a variant would start over"
    if not study.privacy.sites:
        return "it lacks privacy.sites, which study new --all-sites writes"
    if has_arguments(study) and study.privacy.epsilon is not None:
        return "each variant would spend privacy.epsilon again, and a dataset's budget does not add up scripts"

    try:
        task_type(study.task).validate(study)
    except OperatorError as error:
        return escape_unprintable(str(error))
    if task_type(study.task).has_feature_columns and "split" not in study.task.options:
        return "it lacks task.options.split, so other features would select other training rows"
    return ""


def find_allowed_error(study: Study, allowed: AllowedArguments | None) -> str:
    """Return why these allowed arguments, or their absence, do not suit an original; otherwise an empty string."""
    arguments = task_type(study.task).script_arguments
    if not arguments:
        return "a built-in task has no arguments; remove --allow" if allowed else ""
    if not allowed:
        return "a script's variants need a list of allowed values, such as --allow=--lr=0.1,0.03"

    try:
        validate_allowed(arguments, allowed)
    except OperatorError as error:
        return escape_unprintable(str(error))
    return ""


def find_budget_error(study: Study, datasets: Mapping[DataName, Data], *, lists_directories: bool = True) -> str:
    """Return an error if nothing would limit the total privacy loss of a study's variants; else an empty string."""
    name = study.task.data
    if study.privacy.epsilon is None or find_budget(name, datasets, lists_directories=lists_directories):
        return ""
    return f"each variant spends privacy.epsilon again, so set a budget in node.toml: [data.{name}] epsilon"


def compare_settings(original: Study, study: Study, allowed: AllowedArguments | None = None) -> Comparison:
    """Compare a study with an original. Either may come from another member, and have any options."""
    if error := find_original_error(original) or find_allowed_error(original, allowed):
        return Comparison(changes=[], errors=[error])
    if type(task_type(study.task)) is not type(task_type(original.task)):
        return Comparison(changes=[], errors=[f"the task must stay {task_type(original.task).noun}"])

    try:
        task_type(study.task).validate(study)
        if allowed:
            return _compare_scripts(original, study, allowed)
        if task_type(original.task).has_feature_columns:
            return _compare_tabular(original, study)
    except OperatorError as invalid:
        return Comparison(changes=[], errors=[escape_unprintable(str(invalid))])
    return _compare_keys(original, study)


def _compare_scripts(original: Study, study: Study, allowed: AllowedArguments) -> Comparison:
    before = task_type(original.task).script_arguments or []
    after = task_type(study.task).script_arguments or []
    options = {**study.task.options, "arguments": before}
    comparison = _compare_keys(original, replace(study, task=replace(study.task, options=options)))

    if after != before:
        change = f"its arguments are {format_command(after)} instead of {format_command(before)}"
        comparison.changes.append(escape_unprintable(change))
    try:
        validate_arguments(before, after, allowed)
    except OperatorError as error:
        comparison.errors.append(escape_unprintable(str(error)))
    return comparison


def _compare_keys(original: Study, study: Study) -> Comparison:
    expected = dict(_flatten(msgspec.to_builtins(original)))
    actual = dict(_flatten(msgspec.to_builtins(study)))

    comparison = Comparison(changes=[], errors=[])
    for key in expected | actual:
        before = _format(expected.get(key))
        after = _format(actual.get(key))
        if key in _LABELS or before == after:
            continue

        bound = _find_bound(key, original)
        if bound is None or key not in expected or key not in actual:
            comparison.errors.append(f"{escape_unprintable(key)} must stay the same")
        elif bound.allows(expected[key], actual[key]):
            comparison.changes.append(f"{key} is {after} instead of {before}")
        else:
            comparison.errors.append(f"{key} must be {bound.text.format(before)}")
    return comparison


def _find_bound(key: str, original: Study) -> Bound | None:
    """Return the values that the variants of a study may give a key; None if it must stay the same."""
    if not original.task.is_built_in and not key.startswith("rounds."):
        return None  # a script gives these keys their meaning, so no bound is known to be safe
    if key.startswith("task.options.") and not task_type(original.task).has_feature_columns:
        return None
    if key == "rounds.patience" and original.rounds.last is not None:
        return _ANY  # ``rounds.last`` already limits the number of sums
    return HYPERPARAMETERS.get(key)


def _flatten(table: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        key = prefix + name
        if isinstance(value, dict) and key in _EXPANDED_TABLES:
            yield from _flatten(value, prefix=f"{key}.")
        else:
            yield key, value


def _format(value: object) -> str:
    """Return a value's canonical text. Unlike ``==``, it tells true from 1."""
    if value is None:
        return "unset"
    return msgspec.json.encode(value, order="sorted").decode()


def _compare_tabular(original: Study, study: Study) -> Comparison:
    before = parse_options(original.task.options)
    after = parse_options(study.task.options)
    features = {*after.numbers, *after.categories}
    original_features = {*before.numbers, *before.categories}
    if added := features - original_features:
        return Comparison(changes=[], errors=[f"it adds the feature {escape_unprintable(min(added))}"])

    expected = _with_options(original, _restrict(before, features))
    actual = _with_options(study, _restrict(after, features))
    comparison = _compare_keys(expected, actual)
    if not comparison.errors and not _reads_cohort_alike(before, after):
        comparison.errors.append("it drops a feature that decides how task.options.where or derived reads a column")

    if dropped := original_features - features:
        if original.privacy.epsilon is not None and _changes_copies(before, dropped):
            comparison.errors.append("it drops a feature outside task.options.split.columns, which changes the split")
        names = escape_unprintable(", ".join(sorted(dropped)))
        comparison.changes.append(f"it does not use {names}")
    return comparison


def _changes_copies(options: Options, dropped: set[str]) -> bool:
    """Return whether a private study would number a row's copies differently. It tells them apart by their features."""
    split = options.split
    if not split or split.copies != "separate":
        return False
    return not dropped.issubset(split.columns or ())


def _restrict(options: Options, features: set[str]) -> Options:
    """Return the options in a canonical form, with only these features and the entries that they need."""
    numbers = tuple(sorted(features.intersection(options.numbers)))
    categories = {name: encoding for name, encoding in options.categories.items() if name in features}
    restricted = replace(options, numbers=numbers, categories=categories, reader=UNSET)  # ``reader`` has no effect
    if not numbers:
        restricted = replace(restricted, numeric_bins=UNSET)

    cohort = restricted.cohort
    read_columns = {options.label, *features, *cohort.numbers}
    derived = options.derived or {}
    expect = options.expect or {}
    monotone = {name: direction for name, direction in options.monotone.items() if name in features}
    return replace(
        restricted,
        optional=tuple(sorted(features.intersection(options.optional or ()))),
        derived={name: entry for name, entry in derived.items() if name in cohort.derived},
        expect={name: entry for name, entry in expect.items() if name in read_columns},
        trees=replace(options.trees or TreeSettings(), monotone=monotone or UNSET),
        unlisted_buckets=restricted.columns.unlisted_buckets,
    )


def _with_options(study: Study, options: Options) -> Study:
    task = replace(study.task, options=msgspec.to_builtins(options))
    return replace(study, task=task)


def _reads_cohort_alike(original: Options, variant: Options) -> bool:
    """Return whether conditions match the same cells. A feature can make a column numeric, or case-sensitive."""
    before = original.cohort
    after = variant.cohort
    if not set(after.numbers) <= set(before.numbers):
        return False
    return all(before.categories.get(column) == values for column, values in after.categories.items())
