"""Finds the script arguments and the settings in which studies differ."""

import contextlib
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence

import msgspec
from msgspec import UNSET

from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Training
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options

Differences = dict[str, dict[str, str]]
"""For each argument or setting, the text of its value by study."""

_GIVEN = "given"
_NOT_GIVEN = "not given"
_NOT_SET = "not set"
_NOT_USED = "not used"
_DEFAULT = "default"
_ARGUMENTS_KEY = "task.options.arguments"
_REVISION_KEY = "revision"
_IGNORED_KEYS = ("name", "description", "amends", "trial")
_OPTION = re.compile(r"-(?![\d.]|$)")
"""Matches the start of an option, but not of a negative number."""
_ASSIGNMENT = re.compile(r"[+~]*[A-Za-z_][\w./]*=")
"""Matches the start of an argument in Hydra's form."""
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
_SHORT_DIGEST_LENGTH = len("sha256:") + 12
_MAX_LISTED_ITEMS = 5
_MAX_VALUE_LENGTH = 200


def find_differences(studies: Mapping[str, Study]) -> Differences:
    """Return the arguments that differ, and then the settings. All texts are printable."""
    differences = _argument_differences(studies) | _setting_differences(studies)

    printable = {}
    for key, texts in differences.items():
        printable[escape_unprintable(key)] = {name: escape_unprintable(text) for name, text in texts.items()}
    return printable


def describe_differences(differences: Differences, name: str) -> str:
    """Return the values that one study states, such as "--lr 0.1, training.seed 2"; empty without any difference."""
    if differences.get(_REVISION_KEY, {}).get(name) == "1":  # the study was never amended
        differences = {key: texts for key, texts in differences.items() if key != _REVISION_KEY}

    parts = []
    for key, texts in differences.items():
        if texts[name] == _GIVEN:
            parts.append(key)
        elif texts[name] not in (_NOT_GIVEN, _NOT_SET, _NOT_USED, _DEFAULT):
            parts.append(f"{key} {shorten(texts[name], _MAX_VALUE_LENGTH)}")
    if differences and not parts:
        return "defaults"
    return ", ".join(parts)


def select_differences(differences: Differences, names: Collection[str]) -> Differences:
    """Return the arguments and settings that differ among some of the studies."""
    return {key: texts for key, texts in differences.items() if len({texts[name] for name in names}) > 1}


def shorten(text: str, length: int) -> str:
    if len(text) <= length:
        return text
    return text[: length - 3] + "..."


def _argument_differences(studies: Mapping[str, Study]) -> Differences:
    lines = {name: task_type(study.task).script_arguments for name, study in studies.items()}
    parsed = {name: _parse_arguments(words) for name, words in lines.items() if words is not None}
    keys = dict.fromkeys(key for arguments in parsed.values() for key in arguments)

    differences = {}
    for key in keys:
        texts = dict.fromkeys(studies, _NOT_USED)
        for name, arguments in parsed.items():
            texts[name] = arguments.get(key, _NOT_GIVEN)
        if len(set(texts.values())) > 1:
            differences[key] = texts

    # Only the script knows whether the order and the form of its arguments matter.
    distinct_lines = {tuple(words) for words in lines.values() if words is not None}
    if len(distinct_lines) > 1 and not differences:
        differences["arguments"] = {name: format_command(words or []) for name, words in lines.items()}
    return differences


def _parse_arguments(words: Sequence[str]) -> dict[str, str]:
    """Return the text of each option's values. The words after an option are taken for its values."""
    values: dict[str, list[str]] = {}
    current = "positional arguments"
    awaits_value = False
    for word in words:
        name, has_value, value = word.partition("=")
        is_assignment = _ASSIGNMENT.match(word) is not None and not awaits_value
        if _OPTION.match(word) or is_assignment:
            current = name
            awaits_value = not has_value
            values.setdefault(current, [])
            if has_value:
                values[current].append(value)
        else:
            awaits_value = False
            values.setdefault(current, []).append(word)
    return {name: format_command(given) or _GIVEN for name, given in values.items()}


def _setting_differences(studies: Mapping[str, Study]) -> Differences:
    settings = {name: _effective_settings(study) for name, study in studies.items()}
    _separate_features(studies, settings)
    declared_keys = {name: task_type(study.task).key_rules().keys() for name, study in studies.items()}

    differences = {}
    for key in sorted({key for values in settings.values() for key in values}):
        texts = _format_values({name: values[key] for name, values in settings.items() if key in values})
        for name, study in studies.items():
            if _is_unused(study, key, is_stated=name in texts):
                texts[name] = _NOT_USED
            elif name not in texts:
                texts[name] = _DEFAULT if key in declared_keys[name] else _NOT_SET

        if len(set(texts.values())) > 1:
            differences[key] = {name: texts[name] for name in studies}
    return differences


def _effective_settings(study: Study) -> dict[str, object]:
    """Return a study's settings by dotted key, with the defaults of a tabular task's options."""
    task = task_type(study.task)
    tables = msgspec.to_builtins(study)
    for key in _IGNORED_KEYS:
        tables.pop(key, None)
    tables[_REVISION_KEY] = study.revision

    if task.has_feature_columns:
        with contextlib.suppress(OperatorError, msgspec.ValidationError):  # another member's study can be invalid
            options = msgspec.to_builtins(parse_options(study.task.options))
            if study.kind.sums_histograms:
                options["trees"] = msgspec.to_builtins(study.tree_settings)
            tables["task"]["options"] = options

    settings = dict(_flatten(tables, prefix=""))
    if task.script_arguments is not None:
        settings.pop(_ARGUMENTS_KEY, None)
    return settings


def _separate_features(studies: Mapping[str, Study], settings: Mapping[str, dict[str, object]]) -> None:
    """Give tabular studies the key ``features``, and keep the settings only of the features that all of them have."""
    features = {}
    for name, study in studies.items():
        if task_type(study.task).has_feature_columns:
            with contextlib.suppress(OperatorError):
                options = parse_options(study.task.options)
                features[name] = sorted({*options.numbers, *options.categories})
    if not features:
        return

    sets = [set(columns) for columns in features.values()]
    optional = set.union(*sets) - set.intersection(*sets)
    for name, columns in features.items():
        values = settings[name]
        values["features"] = columns
        numbers = parse_options(studies[name].task.options).numbers
        values["task.options.numbers"] = [column for column in numbers if column not in optional]
        for column in optional:
            values.pop(f"task.options.categories.{column}", None)


def _flatten(table: Mapping[str, object], prefix: str) -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flatten(value, prefix=f"{prefix}{name}.")
        elif value is not None:
            yield f"{prefix}{name}", value


def _is_unused(study: Study, key: str, *, is_stated: bool) -> bool:
    """Return whether a key does not describe a study, although it may have a default value there."""
    task = task_type(study.task)
    section, _, name = key.partition(".")
    if section == "training":
        if task.runs_program:  # a program has its own hyperparameters, unless its author has set these for it
            return not is_stated or getattr(study.training, name) == getattr(Training(), name, UNSET)
        return study.kind.sums_histograms or study.is_evaluation_only

    if task.has_feature_columns and key.startswith("task.options."):
        option = ".".join(key.split(".")[:3])
        return option not in task.key_rules()
    return False


def _format_values(values: Mapping[str, object]) -> dict[str, str]:
    """Return the text of each study's value. Of long lists of names, such as features, only the omissions are shown."""
    texts = {name: _format_value(value) for name, value in values.items()}

    lists = {}
    for name, value in values.items():
        if not isinstance(value, list | tuple) or not all(isinstance(item, str) for item in value):
            return texts
        lists[name] = value

    items = dict.fromkeys(item for value in lists.values() for item in value)
    distinct_sets = {frozenset(value) for value in lists.values()}
    shows_every_difference = len(distinct_sets) == len(set(texts.values())) > 1
    if len(items) <= _MAX_LISTED_ITEMS or not shows_every_difference:
        return texts

    for name, value in lists.items():
        present = set(value)
        omitted = [item for item in items if item not in present]
        if not omitted:
            texts[name] = f"all {len(items):,}"
        elif len(omitted) < len(present):
            texts[name] = f"without {', '.join(omitted)}"
    return texts


def _format_value(value: object) -> str:
    if isinstance(value, str) and _DIGEST.fullmatch(value):
        return value[:_SHORT_DIGEST_LENGTH]
    return json.dumps(value, ensure_ascii=False)
