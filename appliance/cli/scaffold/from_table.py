"""Drafts a study of the task ``tabular`` from the tables of one site or more."""

import bisect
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
from appliance.cli.scaffold.columns import FEATURE_KINDS, MIN_VALUE_ROWS, Column, Kind, is_person_key
from appliance.cli.scaffold.draft import Draft, short_path
from appliance.cli.scaffold.draft_job import DraftJob
from appliance.cli.scaffold.label import Label, infer_label
from appliance.cli.scaffold.leakage import leaks_label
from appliance.cli.scaffold.study_text import Target, comment, pair, render
from appliance.common.errors import OperatorError
from appliance.config.tabular_options import MAX_TARGET
from appliance.protocol.settings import Data, Training
from appliance.protocol.study_validation import MAX_STUDY_BYTES
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys

_MAX_OPTIONS_BYTES = MAX_STUDY_BYTES - 2048
"""Leaves room for the study's other settings."""
_MIN_BUCKETS, _MAX_BUCKETS = 16, 256
_UNLISTED_BUCKETS = 32
_TREE_BUCKETS = 1024
"""Each bucket is an input of a network, but an empty one costs trees almost nothing."""
_MAX_PRINTED_NAMES = 12
_BINARY = 2
_NUMERIC, _CATEGORICAL = (Kind.NUMBER, Kind.DATE, Kind.UNTYPED), (Kind.CATEGORY, Kind.UNTYPED)
_SMALL_TABLE_ROWS = 100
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
        is_regression: None to infer it.
        hash_categories: whether to list no category's values.
        has_trees: whether the model is gradient-boosted trees instead of a network.
    """

    label: str
    classes: Sequence[str] = ()
    is_regression: bool | None = None
    hash_categories: bool = False
    has_trees: bool = False


class TableDraftJob(DraftJob, frozen=True):
    choices: TableChoices

    def run(self, _: Caller) -> Draft:
        return draft_from_table(self.name, self.datasets[0], self.choices, self.target, self.datasets[1:])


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
    label_in_file = table.file_name(choices.label)
    label_name = mapping.study_name(label_in_file)
    other_tables, unread = _read_others(others, label_name, is_legacy=mapping.is_legacy)
    tables = [table, *other_tables]
    label = infer_label(
        table, label_in_file, label_name, choices.classes, is_regression=choices.is_regression, others=other_tables
    )
    is_complete = max(len(tables), data.shards) >= max(target.members, 2)  # a single node drafts for larger clusters
    columns = infer_columns(tables, label_name, is_complete=is_complete, has_protocol_3=target.has_protocol_3)
    if choices.hash_categories:
        columns = [dataclasses.replace(column, values=[]) for column in columns]
    columns = _fit_size_limit(columns, label, has_trees=has_trees)
    features = _select(columns, *FEATURE_KINDS)
    if not features:
        left_out = (f"{kind}: {format_columns(each)}" for kind, each in _left_out(columns))
        reasons = "; ".join([*left_out, *map(warning_line, table.warnings)])
        raise OperatorError(
            f"{data.path} has no usable column besides {label.name}{f' ({reasons})' if reasons else ''}"
        )
    leaks = []
    for index, each in enumerate(tables):
        varying = [column for column in features if column.table == index and not column.is_constant]
        leaks += _find_leaks(each, varying, label) if varying or not index else []
    rows = table.num_rows // data.shards
    training = next((each for limit, each in _TRAINING_BY_ROWS if rows < limit), _LARGE_TABLE_TRAINING)
    task = _render_task(label, columns, leaks, rows, target, has_trees=has_trees)
    watch = "R2" if not label.classes else "loss" if has_trees else "auroc"
    advice = "; --model trees is more accurate on most tables" if target.has_protocol_3 else ""
    model = "gradient-boosted trees" if has_trees else f"a neural network{advice}"
    copied = {} if choices.classes or not label.classes else {label.name: label.classes}
    return Draft(
        render(name, task, None if has_trees else training, watch, target),
        [
            *(("table", f"{short_path(each.file.path)}, {each.num_rows} rows") for each in tables),
            *_report(label, columns),
            ("model", model),
        ],
        [
            *table.warnings,
            *(f"in {short_path(each.file.path)}, {text}" for each in other_tables for text in each.warnings),
            *unread,
            *(f"{label.name} {text} with --class" for text in table.merged_spellings(label.name, label.classes)),
            *(
                f"{column.name} {text} in the study"
                for column in features
                if column.values and not column.table
                for text in table.merged_spellings(column.name, column.values)
            ),
            *_warnings(label, columns, leaks, target),
        ],
        copied | {column.name: column.values for column in features if column.values},
    )


def _read_others(others: Sequence[Data], label: str, *, is_legacy: bool) -> tuple[list[Table], list[str]]:
    """Return the tables that can be read and have the label, and a warning for each of the rest."""
    tables, warnings = [], []
    for data in others:
        assert data.path is not None  # noqa: S101 - a table source always has a path
        try:
            table = Table(data.path, mapping=ColumnMapping(data).with_rules(is_legacy=is_legacy))
            table.file_name(label)
            tables.append(table)
        except OperatorError as error:
            warnings.append(f"the study may not suit another site: {error}")
    return tables, warnings


def _select(columns: Iterable[Column], *kinds: Kind) -> list[Column]:
    return [column for column in columns if column.kind in kinds]


def _left_out(columns: Sequence[Column]) -> list[tuple[Kind, list[Column]]]:
    return [(kind, found) for kind in Kind if kind not in FEATURE_KINDS and (found := _select(columns, kind))]


def format_columns(columns: Sequence[Column]) -> str:
    more = len(columns) - _MAX_PRINTED_NAMES
    return ", ".join(column.name for column in columns[:_MAX_PRINTED_NAMES]) + (f" and {more} more" if more > 0 else "")


def _vocabulary(column: Column, *, has_trees: bool) -> list[Any] | int:
    """Return a category's values, or else enough hash buckets for few collisions."""
    if has_trees:
        return column.values or _TREE_BUCKETS
    if column.is_constant:
        return _UNLISTED_BUCKETS
    return column.values or min(max(1 << (4 * column.distinct).bit_length(), _MIN_BUCKETS), _MAX_BUCKETS)


def _fit_size_limit(columns: Sequence[Column], label: Label, *, has_trees: bool) -> list[Column]:
    """Hash the longest lists of values, and then leave out the last columns, until the study is small enough."""

    def size(column: Column) -> int:
        if column.kind not in FEATURE_KINDS:
            return 0
        names = [column.name] * (1 + column.is_optional + (column.kind == Kind.UNTYPED))
        vocabulary = [_vocabulary(column, has_trees=has_trees)] if column.kind in _CATEGORICAL else []
        return sum(len(msgspec.msgpack.encode(each)) for each in (*names, *vocabulary))

    result = [*columns]
    budget = _MAX_OPTIONS_BYTES - len(msgspec.msgpack.encode([label.name, label.classes]))
    excess = sum(map(size, result)) - budget
    for index in sorted(range(len(result)), key=lambda index: -size(result[index])):
        if excess > 0:
            hashed = dataclasses.replace(result[index], values=[])
            excess -= size(result[index]) - size(hashed)
            result[index] = hashed
    numeric = np.cumsum([column.kind in _NUMERIC for column in result]).tolist()
    fitting = min(bisect.bisect(np.cumsum([*map(size, result)]).tolist(), budget), bisect.bisect(numeric, MAX_COLUMNS))
    return [
        Column(column.name, Kind.OVERFLOW) if index >= fitting and column.kind in FEATURE_KINDS else column
        for index, column in enumerate(result)
    ]


def _find_leaks(whole: Table, features: Sequence[Column], label: Label) -> list[Column]:
    """Read the columns as the trainer will, which raises its errors, and return those that give the label away."""
    numbers = [column.name for column in _select(features, Kind.NUMBER, Kind.DATE)]
    texts = [column.name for column in _select(features, Kind.CATEGORY)]
    (texts if label.classes else numbers).append(label.name)
    table = Table(whole.file.path, numbers, texts, whole.mapping)
    target: NDArray[Any]
    if label.classes:
        values, indices = table.categorical_column(label.name, label.classes)
        index_by_class = {each: index for index, each in enumerate(listed_keys(label.classes))}
        target = np.array([index_by_class.get(value, -1) for value in values])[indices]
        labelled = target >= 0
    else:
        target = table.numeric_column(label.name)
        labelled = ~np.isnan(target)
        if (too_large := np.abs(target) > MAX_TARGET).any():
            raise OperatorError(
                f"{table.location(int(too_large.argmax()))}: {label.name} exceeds {MAX_TARGET:g}; leave it empty if "
                "the value is unknown"
            )

    def read(column: Column) -> NDArray[Any]:
        if column.kind != Kind.CATEGORY:
            return table.numeric_column(column.name)
        values, indices = table.categorical_column(column.name, column.values)
        return np.where(np.array([*map(is_missing, values)])[indices], -1, indices)

    return [column for column in features if labelled.any() and leaks_label(read(column)[labelled], target[labelled])]


def group_column(columns: Sequence[Column]) -> Column | None:
    """Return an identifier whose values repeat, such as a patient's in a table of visits."""
    repeated = [column for column in _select(columns, Kind.IDENTIFIER) if column.distinct < 0.95 * column.present]
    return max(repeated, key=lambda column: (is_person_key(column.name), column.distinct), default=None)


def _render_task(
    label: Label, columns: Sequence[Column], leaks: Sequence[Column], rows: int, target: Target, *, has_trees: bool
) -> str:
    parts = [pair("name", "tabular"), "\n[task.options]\n"]
    if label.classes:
        order = " The last one is the positive class." if len(label.classes) == _BINARY else ""
        parts += [pair("label", label.name), comment(f"Add any class that occurs only at other sites.{order}")]
        parts.append(pair("classes", [*label.classes]))
    else:
        parts.append(pair("label", label.name, "regression, because there are no classes"))
        if label.may_go_negative and target.has_protocol_2:
            parts.append(pair("range", {"min": 0}, "remove it if a site has negative targets"))
    if numbers := _select(columns, *_NUMERIC):
        parts.append(comment("Numbers and dates. Move a column of numeric codes to the categories."))
        parts.append(pair("numbers", [column.name for column in numbers]))
    if untyped := _select(columns, Kind.UNTYPED):
        parts.append(comment(f"Empty here, so both numbers and categories: {format_columns(untyped)}"))
    if optional := [column for column in _select(columns, *FEATURE_KINDS) if column.is_optional]:
        parts.append(pair("optional", [column.name for column in optional], "a site's table may lack these"))
    vocabularies = [_vocabulary(column, has_trees=has_trees) for column in _select(columns, *_CATEGORICAL)]
    has_lists = any(isinstance(each, list) for each in vocabularies)
    parts += _render_model(label, target, has_trees=has_trees, has_lists=has_lists)
    # A site needs ten validation rows to report metrics.
    parts.append(pair("held_out", 0.3 if rows < _SMALL_TABLE_ROWS else 0.2, "the fraction of rows for validation"))
    if (group := group_column(columns)) and target.has_protocol_2:
        parts.append(pair("split", {"group": group.name}, "keeps a group's rows together", is_active=False))
    if leaks:
        parts.append(comment(f"Possible label leakage: {', '.join(column.name for column in leaks)}"))
    for kind, left_out in _left_out(columns):
        parts.append(comment(f"Left out ({kind}): {', '.join(column.name for column in left_out)}"))
    if categories := _select(columns, *_CATEGORICAL):
        unlisted = "are hashed" if target.has_protocol_3 else 'count as one "other" value: add those of other sites'
        note = f"Values that are not listed {unlisted}. A number hashes all values into that many buckets."
        parts += ["\n", comment(note), "[task.options.categories]\n"]
        parts += [pair(column.name, _vocabulary(column, has_trees=has_trees)) for column in categories]
    return "".join(parts)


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


def _report(label: Label, columns: Sequence[Column]) -> Iterator[tuple[str, str]]:
    yield "label", f"{label.name}: {label.reason}"
    if label.classes:
        positive = " (positive)" if len(label.classes) == _BINARY else ""
        yield "classes", f"{', '.join(label.classes)}{positive}"
        yield "", "to reorder them, or to add those of other sites, use --class"
    categories = _select(columns, Kind.CATEGORY)
    for heading, found in (
        ("numbers", _select(columns, Kind.NUMBER)),
        ("dates", _select(columns, Kind.DATE)),
        ("categories", [column for column in categories if column.values]),
        ("hashed", [column for column in categories if not column.values]),
    ):
        if found:
            yield heading, format_columns(found)
    if constant := [column for column in _select(columns, *FEATURE_KINDS) if column.is_constant]:
        yield "kept", f"{format_columns(constant)} (constant or empty here, but other sites may differ)"
    if partial := [column for column in categories if 0 < len(column.values) < column.distinct]:
        yield (
            "not listed",
            f"values of {format_columns(partial)} that are long or have fewer than {MIN_VALUE_ROWS} rows",
        )
    for kind, left_out in _left_out(columns):
        yield "left out", f"{format_columns(left_out)} ({kind})"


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
        yield f"the study does not use {format_columns(unreadable)}. Correct the table, and repeat this with --force."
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
            "(label leakage), remove it from the file."
        )
    if group := group_column(columns):
        remedy = "uncomment split in the file" if target.has_protocol_2 else "a split by group needs protocol 2"
        yield (
            f"values of {group.name} repeat. If its rows are in both the training and the validation set, the "
            f"metrics are too optimistic: {remedy}."
        )
    if overflow := _select(columns, Kind.OVERFLOW):
        yield (
            f"the last {len(overflow)} columns are left out: a study holds {MAX_STUDY_BYTES // 1024} KiB and "
            f"{MAX_COLUMNS} numeric columns. Choose the columns in the file, or shorten their names."
        )
