"""Drafts a study of the task ``tabular`` from the tables of one site or more."""

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import MAX_COLUMNS
from appliance.cli.jobs.job import Caller
from appliance.cli.scaffold.all_sites import infer_columns
from appliance.cli.scaffold.columns import FEATURE_KINDS, MIN_VALUE_ROWS, Column, Kind
from appliance.cli.scaffold.draft import Draft, short_path
from appliance.cli.scaffold.draft_job import DraftJob
from appliance.cli.scaffold.feature_choice import FeatureChoices, choose_features
from appliance.cli.scaffold.label import Label, infer_label
from appliance.cli.scaffold.leakage import leaks_label
from appliance.cli.scaffold.split_choice import SplitChoices, SplitDraft, draft_split
from appliance.cli.scaffold.study_text import Target, comment, pair, render
from appliance.common.errors import OperatorError
from appliance.config.tabular_options import MAX_TARGET
from appliance.config.template import Value
from appliance.protocol.settings import Data, Training
from appliance.protocol.study_validation import MAX_STUDY_BYTES
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys

_MAX_OPTIONS_BYTES = MAX_STUDY_BYTES - 2048
"""Leaves room for the study's other settings."""
_MIN_BUCKETS = 16
_MAX_BUCKETS = 256
_UNLISTED_BUCKETS = 32
_TREE_BUCKETS = 1024
"""Each bucket is an input of a network, but an empty one costs trees almost nothing."""
_MAX_PRINTED_NAMES = 12
_BINARY = 2
_NUMERIC = (Kind.NUMBER, Kind.DATE, Kind.UNTYPED)
_CATEGORICAL = (Kind.CATEGORY, Kind.UNTYPED)
_SMALL_TABLE_ROWS = 100
_NO_CODE = -1
_TRAINING_BY_ROWS = (
    (1000, Training(learning_rate=0.002, epochs=5, batch_size=32)),
    (10_000, Training(learning_rate=0.002, epochs=2, batch_size=32)),
    (100_000, Training(learning_rate=0.002, epochs=1, batch_size=64)),
)
"""The settings for tables below each size, so that a round has enough steps. Coarse, because all members read them."""
_LARGE_TABLE_TRAINING = Training(batch_size=256)


@dataclass(frozen=True, slots=True)
class TableChoices:
    """The user's choices for a study from a table.

    Attributes:
        classes: all classes in order; empty to infer them.
        is_regression: whether the label is a number to predict; None to infer that.
        hash_categories: whether to list no category's values.
        has_trees: whether the model is gradient-boosted trees instead of a network.
    """

    label: str
    classes: Sequence[str] = ()
    is_regression: bool | None = None
    hash_categories: bool = False
    has_trees: bool = False
    features: FeatureChoices = dataclasses.field(default_factory=FeatureChoices)
    split: SplitChoices = dataclasses.field(default_factory=SplitChoices)


class TableDraftJob(DraftJob, frozen=True):
    choices: TableChoices

    def run(self, _: Caller) -> Draft:
        data, *others = self.datasets
        return draft_from_table(self.name, data, self.choices, self.target, others)


def draft_from_table(
    name: str, data: Data, choices: TableChoices, target: Target, others: Sequence[Data] = ()
) -> Draft:
    """Draft a study that predicts the label, from this site's table and any of other sites. Raises OperatorError."""
    assert data.path is not None  # noqa: S101 - a table source always has a path
    has_trees = choices.has_trees
    if has_trees and not target.has_protocol_3:
        raise OperatorError("--model trees needs protocol 3; upgrade all nodes, and run p2pfl-node member finalize")

    mapping = ColumnMapping(data).with_rules(is_legacy=not target.has_protocol_3)
    table = Table(data.path, mapping=mapping)
    label_in_file = table.column_name_in_file(choices.label)
    label_name = mapping.name_in_study(label_in_file)
    other_tables, read_warnings = _read_others(others, label_name, is_legacy=mapping.is_legacy)
    tables = [table, *other_tables]
    label = infer_label(
        table, label_in_file, label_name, choices.classes, is_regression=choices.is_regression, others=other_tables
    )

    known_sites = max(len(tables), data.shards)
    expected_sites = max(target.members, 2)  # a single node drafts for larger clusters
    is_complete = known_sites >= expected_sites
    columns = infer_columns(tables, is_complete=is_complete, has_protocol_3=target.has_protocol_3)
    split = draft_split(tables, columns, label_name, choices.split, target)
    columns = choose_features(tables, split.mark_group(columns), label_name, choices.features)
    if choices.hash_categories:
        columns = [dataclasses.replace(column, values=[]) for column in columns]
    columns = _fit_size_limit(columns, label, split, has_trees=has_trees)

    features = _select(columns, *FEATURE_KINDS)
    if not features:
        problem = f"{data.path} has no usable column besides {label.name}"
        if reasons := _explain_unusable(table, columns):
            problem += f" ({reasons})"
        raise OperatorError(problem)
    leaks = _find_leaks(tables, features, label)

    rows = table.num_rows // data.shards
    task = _render_task(label, columns, leaks, rows, target, has_trees=has_trees) + split.render()
    training = None if has_trees else _choose_training(rows)
    watch = _choose_metric(label, has_trees=has_trees)
    text = render(name, task, training, watch, target, is_binary=len(label.classes) == 2)

    report = [
        *_report(tables, label, columns),
        ("split", split.description),
        ("model", _describe_model(target, has_trees=has_trees)),
    ]
    _dismiss_number_warnings(tables, columns)
    warnings = [
        *_table_warnings(table, other_tables),
        *read_warnings,
        *_spelling_warnings(table, label, features),
        *_warnings(label, columns, leaks, target),
        *split.warnings,
    ]
    return Draft(text=text, report=report, warnings=warnings, copied=_copied_values(label, features, choices))


def _explain_unusable(table: Table, columns: Sequence[Column]) -> str:
    """Return why no column is a feature; "" if there is nothing to say."""
    reasons = [f"{kind}: {format_columns(left_out)}" for kind, left_out in _left_out(columns)]
    reasons += [warning_line(warning) for warning in table.warnings]
    return "; ".join(reasons)


def _choose_training(rows: int) -> Training:
    for limit, training in _TRAINING_BY_ROWS:
        if rows < limit:
            return training
    return _LARGE_TABLE_TRAINING


def _choose_metric(label: Label, *, has_trees: bool) -> str:
    if not label.classes:
        return "R2"
    return "loss" if has_trees else "auroc"


def _describe_model(target: Target, *, has_trees: bool) -> str:
    if has_trees:
        return "gradient-boosted trees"
    if target.has_protocol_3:
        return "a neural network; --model trees is more accurate on most tables"
    return "a neural network"


def _copied_values(label: Label, features: Sequence[Column], choices: TableChoices) -> dict[str, list[str]]:
    """Return the values that the study file copies from the tables, by column."""
    copied = {}
    if label.classes and not choices.classes:
        copied[label.name] = label.classes
    for column in features:
        if column.values:
            copied[column.name] = column.values
    return copied


def _read_others(others: Sequence[Data], label: str, *, is_legacy: bool) -> tuple[list[Table], list[str]]:
    """Return the tables that can be read and have the label, and a warning for each of the rest."""
    tables = []
    warnings = []
    for data in others:
        assert data.path is not None  # noqa: S101 - a table source always has a path
        try:
            mapping = ColumnMapping(data).with_rules(is_legacy=is_legacy)
            table = Table(data.path, mapping=mapping)
            table.column_name_in_file(label)  # raises if the table lacks the label
            tables.append(table)
        except OperatorError as error:
            warnings.append(f"the study may not suit another site: {error}")
    return tables, warnings


def _select(columns: Iterable[Column], *kinds: Kind) -> list[Column]:
    return [column for column in columns if column.kind in kinds]


def _left_out(columns: Sequence[Column]) -> Iterator[tuple[Kind, list[Column]]]:
    """Yield the columns that are no features, grouped by their kind."""
    for kind in Kind:
        columns_of_kind = _select(columns, kind)
        if columns_of_kind and kind not in FEATURE_KINDS:
            yield kind, columns_of_kind


def format_columns(columns: Sequence[Column]) -> str:
    """Return the names of the first columns, and the number of the other columns."""
    names = ", ".join(column.name for column in columns[:_MAX_PRINTED_NAMES])
    num_hidden = len(columns) - _MAX_PRINTED_NAMES
    if num_hidden > 0:
        return f"{names} and {num_hidden} more"
    return names


def _vocabulary(column: Column, *, has_trees: bool) -> list[Value] | int:
    """Return a category's values, or else a number of hash buckets that gives few collisions."""
    if column.is_constant and not has_trees:
        return _UNLISTED_BUCKETS
    if column.values:
        return [*column.values]
    if has_trees:
        return _TREE_BUCKETS

    wanted_buckets = 4 * column.distinct
    next_power_of_two = 1 << wanted_buckets.bit_length()
    return min(max(next_power_of_two, _MIN_BUCKETS), _MAX_BUCKETS)


def _encoded_size(column: Column, *, has_trees: bool) -> int:
    """Return the number of bytes that a column adds to the study's options."""
    if column.kind not in FEATURE_KINDS:
        return 0

    entries: list[Value] = [column.name]
    if column.is_optional:
        entries.append(column.name)
    if column.kind == Kind.UNTYPED:  # listed both as a number and as a category
        entries.append(column.name)
    if column.kind in _CATEGORICAL:
        entries.append(_vocabulary(column, has_trees=has_trees))
    return sum(len(msgspec.msgpack.encode(entry)) for entry in entries)


def _fit_size_limit(columns: Sequence[Column], label: Label, split: SplitDraft, *, has_trees: bool) -> list[Column]:
    """Hash the longest lists of values, and then leave out the last columns, until the study is small enough."""
    other_options = msgspec.msgpack.encode([label.name, label.classes, split.keys])
    budget = _MAX_OPTIONS_BYTES - len(other_options)
    fitted = [*columns]
    sizes = [_encoded_size(column, has_trees=has_trees) for column in columns]

    excess = sum(sizes) - budget
    largest_first = sorted(range(len(columns)), key=lambda index: -sizes[index])
    for index in largest_first:
        if excess <= 0:
            break
        fitted[index] = dataclasses.replace(columns[index], values=[])
        hashed_size = _encoded_size(fitted[index], has_trees=has_trees)
        excess -= sizes[index] - hashed_size
        sizes[index] = hashed_size

    total_size = 0
    num_numeric = 0
    for index, column in enumerate(columns):
        total_size += sizes[index]
        if column.kind in _NUMERIC:
            num_numeric += 1
        is_over_limit = total_size > budget or num_numeric > MAX_COLUMNS
        if is_over_limit and column.kind in FEATURE_KINDS:
            fitted[index] = Column(name=column.name, kind=Kind.OVERFLOW)
    return fitted


def _find_leaks(tables: Sequence[Table], features: Sequence[Column], label: Label) -> list[Column]:
    """Return the features that leak the label. A feature is tested in the table from which its kind was inferred."""
    leaks = []
    for index, table in enumerate(tables):
        varying = [column for column in features if column.table == index and not column.is_constant]
        is_this_site = index == 0
        if varying or is_this_site:
            leaks += _find_table_leaks(table, varying, label)
    return leaks


def _find_table_leaks(whole: Table, features: Sequence[Column], label: Label) -> list[Column]:
    """Return the features that leak the label. Reads the table as the trainer will, and so raises the same errors."""
    numbers = [column.name for column in _select(features, Kind.NUMBER, Kind.DATE)]
    texts = [column.name for column in _select(features, Kind.CATEGORY)]
    if label.classes:
        texts.append(label.name)
    else:
        numbers.append(label.name)
    table = Table(whole.file.path, numbers, texts, whole.mapping)

    target, is_labelled = _read_target(table, label)
    if not is_labelled.any():
        return []

    leaks = []
    for column in features:
        feature = _read_feature(table, column)
        if leaks_label(feature[is_labelled], target[is_labelled]):
            leaks.append(column)
    return leaks


def _read_target(table: Table, label: Label) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Return each row's class index or regression target, and whether the row has a label."""
    if label.classes:
        values, indices = table.categorical_column(label.name, label.classes)
        index_by_class = {key: index for index, key in enumerate(listed_keys(label.classes))}
        class_by_value = np.array([index_by_class.get(value, _NO_CODE) for value in values])
        classes = class_by_value[indices]
        return classes, classes != _NO_CODE

    targets = table.numeric_column(label.name)
    is_too_large = np.abs(targets) > MAX_TARGET
    if is_too_large.any():
        first_row = int(is_too_large.argmax())
        location = table.location(first_row)
        raise OperatorError(f"{location}: {label.name} exceeds {MAX_TARGET:g}; leave it empty if the value is unknown")
    return targets, ~np.isnan(targets)


def _read_feature(table: Table, column: Column) -> NDArray[Any]:
    """Return each row's number, or the integer code of its category. All missing categories share one code."""
    if column.kind != Kind.CATEGORY:
        return table.numeric_column(column.name)

    values, indices = table.categorical_column(column.name, column.values)
    is_value_missing = np.array([is_missing(value) for value in values])
    return np.where(is_value_missing[indices], _NO_CODE, indices)


def _render_task(
    label: Label, columns: Sequence[Column], leaks: Sequence[Column], rows: int, target: Target, *, has_trees: bool
) -> str:
    parts = [pair("name", "tabular"), "\n[task.options]\n"]
    parts += _render_label(label, target)
    parts += _render_column_lists(columns)

    categories = _select(columns, *_CATEGORICAL)
    vocabularies = [_vocabulary(column, has_trees=has_trees) for column in categories]
    has_lists = any(isinstance(vocabulary, list) for vocabulary in vocabularies)
    parts += _render_model(label, target, has_trees=has_trees, has_lists=has_lists)
    if has_trees and target.has_protocol_4 and len(label.classes) <= _BINARY:
        parts.append('# trees.monotone = { COLUMN = "increasing" }  # or "decreasing"\n')

    # A site needs ten validation rows to report metrics.
    validation_fraction = 0.3 if rows < _SMALL_TABLE_ROWS else 0.2
    parts.append(pair("held_out", validation_fraction, "the fraction of rows for validation"))

    if leaks:
        names = ", ".join(column.name for column in leaks)
        parts.append(comment(f"Possible label leakage: {names}"))
    for kind, left_out in _left_out(columns):
        names = ", ".join(column.name for column in left_out)
        parts.append(comment(f"Left out ({kind}): {names}"))

    if categories:
        if target.has_protocol_3:
            treatment = "are hashed"
        else:
            treatment = 'count as one "other" value: add those of other sites'
        note = f"Values that are not listed {treatment}. A number hashes all values into that many buckets."
        parts += ["\n", comment(note), "[task.options.categories]\n"]
        for column, vocabulary in zip(categories, vocabularies, strict=True):
            parts.append(pair(column.name, vocabulary))
    return "".join(parts)


def _render_label(label: Label, target: Target) -> Iterator[str]:
    if label.classes:
        note = "Add any class that occurs only at other sites."
        if len(label.classes) == _BINARY:
            note += " The last one is the positive class."
        yield pair("label", label.name)
        yield comment(note)
        yield pair("classes", [*label.classes])
    else:
        yield pair("label", label.name, "regression, because there are no classes")
        if label.may_go_negative and target.has_protocol_2:
            yield pair("range", {"min": 0}, "remove it if a site has negative targets")


def _render_column_lists(columns: Sequence[Column]) -> Iterator[str]:
    if numbers := _select(columns, *_NUMERIC):
        yield comment("Numbers and dates. Move a column of numeric codes to the categories.")
        yield pair("numbers", [column.name for column in numbers])
    if untyped := _select(columns, Kind.UNTYPED):
        yield comment(f"Empty here, so both numbers and categories: {format_columns(untyped)}")

    optional = [column for column in _select(columns, *FEATURE_KINDS) if column.is_optional]
    if optional:
        yield pair("optional", [column.name for column in optional], "a site's table may lack these")


def _render_model(label: Label, target: Target, *, has_trees: bool, has_lists: bool) -> Iterator[str]:
    if has_trees:
        yield pair("model", "trees", "gradient-boosted trees")
    else:
        yield pair("hidden", [64, 32], "the sizes of the hidden layers")

    if target.has_protocol_3:
        yield pair("reader", 2, "the version of the rules for reading tables")
        buckets = _TREE_BUCKETS if has_trees else _UNLISTED_BUCKETS
        yield pair(
            "unlisted_buckets", buckets, "hash buckets for the category values of other sites", is_active=has_lists
        )
        if not has_trees and not label.classes:
            yield pair("calibrate", True, "fits the prediction interval to the validation rows")


def _report(tables: Sequence[Table], label: Label, columns: Sequence[Column]) -> Iterator[tuple[str, str]]:
    for table in tables:
        yield "table", f"{short_path(table.file.path)}, {table.num_rows} rows"

    yield "label", f"{label.name}: {label.reason}"
    if label.classes:
        classes = ", ".join(label.classes)
        if len(label.classes) == _BINARY:
            classes += " (positive)"
        yield "classes", classes
        yield "", "to reorder them, or to add those of other sites, use --class"

    categories = _select(columns, Kind.CATEGORY)
    columns_by_heading = {
        "numbers": _select(columns, Kind.NUMBER),
        "dates": _select(columns, Kind.DATE),
        "categories": [column for column in categories if column.values],
        "hashed": [column for column in categories if not column.values],
    }
    for heading, listed in columns_by_heading.items():
        if listed:
            yield heading, format_columns(listed)

    constant = [column for column in _select(columns, *FEATURE_KINDS) if column.is_constant]
    if constant:
        yield "kept", f"{format_columns(constant)} (constant or empty here, but other sites may differ)"

    partly_listed = [column for column in categories if 0 < len(column.values) < column.distinct]
    if partly_listed:
        names = format_columns(partly_listed)
        yield "not listed", f"values of {names} that are long or have fewer than {MIN_VALUE_ROWS} rows"

    for kind, left_out in _left_out(columns):
        yield "left out", f"{format_columns(left_out)} ({kind})"


def _dismiss_number_warnings(tables: Sequence[Table], columns: Sequence[Column]) -> None:
    """Drop the warnings that a cell is no number, for the columns that the study does not read as numbers."""
    names = {column.name for column in columns if column.has_codes or column.kind in {Kind.EXCLUDED, Kind.IDENTIFIER}}
    for table in tables:
        for file_name in table.names:
            if table.mapping.name_in_study(file_name) in names and not table.has_ambiguous_encoding(file_name):
                table.dismiss_warnings(file_name)


def _table_warnings(table: Table, other_tables: Sequence[Table]) -> Iterator[str]:
    yield from table.warnings
    for other in other_tables:
        for warning in other.warnings:
            yield f"in {short_path(other.file.path)}, {warning}"


def _spelling_warnings(table: Table, label: Label, features: Sequence[Column]) -> Iterator[str]:
    """Yield a warning wherever several spellings in this site's table count as one value."""
    for warning in table.merged_spellings(label.name, label.classes):
        yield f"{label.name} {warning} with --class"

    for column in features:
        is_from_this_site = column.table == 0
        if column.values and is_from_this_site:
            for warning in table.merged_spellings(column.name, column.values):
                yield f"{column.name} {warning} in the study"


def _mapping_warnings(features: Sequence[Column]) -> Iterator[str]:
    remedy = "map them in its node.toml, and repeat this with --force."
    if names := format_columns([column for column in features if column.is_optional]):
        yield f"some tables lack {names}; the values count as missing. If a site only uses other names, {remedy}"
    if names := format_columns([column for column in features if column.is_disjoint]):
        yield f"some tables share no value of {names}. If a site only uses other codes, {remedy}"
    if names := format_columns([column for column in features if column.is_mixed]):
        yield (
            f"the tables disagree on the type of {names}. Check that the values mean the same; text in a numeric "
            f"column is an error. If a site uses other codes, {remedy}"
        )


def _warnings(label: Label, columns: Sequence[Column], leaks: Sequence[Column], target: Target) -> Iterator[str]:
    if unreadable := _select(columns, Kind.UNREADABLE):
        yield (
            f"the study does not use {format_columns(unreadable)}. Correct the table or map its placeholders in "
            "node.toml, and repeat this with --force. For a column of codes, add --category COLUMN."
        )
    yield from label.warnings
    yield from _mapping_warnings(_select(columns, *FEATURE_KINDS))

    if not target.has_protocol_3:
        upgrade = "upgrade all nodes, run p2pfl-node member finalize, and repeat this"
        if any(column.values for column in columns):
            yield f"before protocol 3, unlisted category values count as one. Add those of other sites, or {upgrade}."
        if not label.classes:
            yield f"before protocol 3, the prediction interval may be too narrow. To calibrate it, {upgrade}."

    for column in leaks:
        yield (
            f"{column.name} alone predicts {label.name} almost perfectly. If it is known only after the outcome "
            "(label leakage), leave it out with --exclude."
        )

    if overflow := _select(columns, Kind.OVERFLOW):
        max_study_kib = MAX_STUDY_BYTES // 1024
        yield (
            f"the last {len(overflow)} columns are left out: a study holds {max_study_kib} KiB and "
            f"{MAX_COLUMNS} numeric columns. Choose the columns with --feature or --exclude, or shorten their names."
        )
