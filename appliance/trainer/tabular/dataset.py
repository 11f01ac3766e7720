"""A site's labelled rows for the task ``tabular``, and their split into a training set and a validation set."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.tabular_options import MAX_TARGET, Options, Split
from appliance.tables.column_mapping import ColumnMapping, value_mapping_hint
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys
from appliance.trainer.tabular import holdout_split
from appliance.trainer.tabular.feature_encoder import feature_matrix, read_table
from appliance.trainer.tabular.schema_check import format_report

Labels = NDArray[Any]
"""Class indices (uint8) or regression targets (float32)."""


@dataclass(frozen=True, slots=True)
class Dataset:
    """The labelled rows of one file.

    Attributes:
        notes: the report on the file, for this site's operator.
        group_names, groups: the values of the column ``split.group``, and each row's index into them.
        times: the values of the column ``split.time``.
    """

    path: Path
    features: NDArray[np.float32]
    labels: Labels
    notes: list[str]
    group_names: list[str]
    groups: NDArray[np.int64] | None
    times: NDArray[np.float64] | None


def read_dataset(path: Path, options: Options, mapping: ColumnMapping, mode: ReadMode = ReadMode.INFERRED) -> Dataset:
    """Read a file's rows, except those without a label, group or time. Raises OperatorError."""
    split = options.split or Split()
    group, time = split.group or "", split.time or ""
    table = read_table(path, options, mapping, mode, identifiers=[group] if group else [], times=[time] if time else [])
    labels, keep = (_class_labels if options.classes else _regression_targets)(table, options)
    if not keep.any():
        raise OperatorError(f"{path}: no row has a value of {escape_unprintable(options.label)}")
    features = feature_matrix(table, options)
    names, groups = table.identifier_column(group) if group else ([], None)
    times = table.time_column(time) if time else None
    notes = format_report(table, options)
    for column, is_known in (
        (group, None if groups is None else np.array([*map(bool, names)])[groups]),
        (time, None if times is None else ~np.isnan(times)),
    ):
        if is_known is not None and (unknown := keep & ~is_known).any():
            name, keep = escape_unprintable(column), keep & is_known
            if not keep.any():
                raise OperatorError(f"{path}: no row has a value of {name}, which task.options.split needs")
            first = table.location(int(unknown.argmax()))
            text = f"{unknown.sum()} rows without {name} can't be split, and are left out; the first is {first}"
            notes.append(warning_line(text))
    rows = slice(None) if keep.all() else keep
    labels = labels[rows]
    if not options.classes:
        notes += map(warning_line, _range_warnings(labels, options))
        labels = _clip(labels, options)
    groups, times = None if groups is None else groups[rows], None if times is None else times[rows]
    return Dataset(path, features[rows], labels, notes, names, groups, times)


def validation_mask(
    dataset: Dataset, options: Options, seed: int, mode: ReadMode = ReadMode.INFERRED
) -> NDArray[np.bool_]:
    """Return a mask of the rows that belong to the validation set."""
    groups, times = dataset.groups, dataset.times
    if times is not None:
        times = _split_times(times, groups)
        start = (options.split or Split()).start_time
        return times >= (holdout_split.latest_start(times, options.held_out) if start is None else start)
    if groups is not None:
        return holdout_split.group_mask(dataset.group_names, groups, options.held_out, seed)
    label_bits = dataset.labels if options.classes else dataset.labels.view(np.uint32)
    return holdout_split.validation_mask(
        dataset.features, label_bits, options.held_out, seed, fill_empty=mode is ReadMode.INFERRED
    )


def overlap_warnings(training: Dataset, validation: Dataset, options: Options) -> list[str]:
    """Return warnings if a separate validation file does not follow the study's split."""
    split, warnings = options.split or Split(), []
    if training.groups is not None and validation.groups is not None:
        ours, theirs = (
            {dataset.group_names[index] for index in np.unique(groups)}
            for dataset, groups in ((training, training.groups), (validation, validation.groups))
        )
        if shared := len(ours & theirs):
            warnings.append(f"{shared} values of {split.group} also occur in the training file")
    if training.times is not None and validation.times is not None:
        last = _split_times(training.times, training.groups).max()
        if early := int((_split_times(validation.times, validation.groups) <= last).sum()):
            warnings.append(f"{early} rows are no later in {split.time} than the training file")
    return [f"{escape_unprintable(text)}, so the metrics may be too optimistic" for text in warnings]


def _split_times(times: NDArray[np.float64], groups: NDArray[np.int64] | None) -> NDArray[np.float64]:
    return times if groups is None else holdout_split.first_times(times, groups)


def _clip(targets: NDArray[np.float32], options: Options) -> NDArray[np.float32]:
    low, high = options.bounds
    return targets.clip(-np.inf if low is None else low, np.inf if high is None else high)


def _range_warnings(targets: NDArray[np.float32], options: Options) -> list[str]:
    (low, high), label = options.bounds, escape_unprintable(options.label)
    outside = sum(
        int(compare(targets, np.float32(bound)).sum())
        for compare, bound in ((np.less, low), (np.greater, high))
        if bound is not None
    )
    if outside:
        return [f"{label}: {outside} of {len(targets)} targets are outside the range, and are clipped to it"]
    if low is None and 0 <= targets.min() < targets.std():
        return [f"{label} is never negative, but predictions may be; set range = {{ min = 0 }} in the study"]
    return []


def _regression_targets(table: Table, options: Options) -> tuple[Labels, NDArray[np.bool_]]:
    """Return the regression targets, and a mask of the rows that have one."""
    targets = table.numeric_column(options.label)
    too_large = np.abs(_clip(targets, options)) > MAX_TARGET
    if too_large.any():
        row = int(np.argmax(too_large))
        raise OperatorError(
            f"{table.location(row)}: {escape_unprintable(options.label)} is {targets[row]:g}, "
            f"but targets are limited to {MAX_TARGET:g}; "
            "leave it empty if the value is unknown"
        )
    return targets, ~np.isnan(targets)


def _class_labels(table: Table, options: Options) -> tuple[Labels, NDArray[np.bool_]]:
    """Return the class indices, and a mask of the rows that have a label."""
    values, indices = table.categorical_column(options.label, options.classes)
    classes = {name: class_index for class_index, name in enumerate(listed_keys(options.classes))}
    is_unknown = np.array([value not in classes and not is_missing(value) for value in values])[indices]
    if is_unknown.any():
        row = int(is_unknown.argmax())
        value, listed = values[indices[row]], escape_unprintable(", ".join(options.classes))[:300]
        table.report_invalid(
            int(is_unknown.sum()),
            f"{table.location(row)}: {escape_unprintable(options.label)} is {value[:40]!r}, "
            f"but the study lists only {listed}. If it is another class, the study must list it: study new --class. "
            f"{value_mapping_hint(options.label, value, options.classes)}",
            "unknown-class",
        )
    class_indices = np.array([classes.get(value, -1) for value in values], np.int16)[indices]
    return class_indices.astype(np.uint8), class_indices >= 0
