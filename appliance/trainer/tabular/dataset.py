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
        group_names: the distinct values of the column ``split.group``.
        groups: each row's index into ``group_names``; None if the study does not split by group.
        times: the values of the column ``split.time``; None if the study does not split by time.
    """

    path: Path
    features: NDArray[np.float32]
    labels: Labels
    notes: list[str]
    group_names: list[str]
    groups: NDArray[np.int64] | None
    times: NDArray[np.float64] | None


def read_dataset(path: Path, options: Options, mapping: ColumnMapping, mode: ReadMode = ReadMode.INFERRED) -> Dataset:
    """Read a file's rows, except the rows without a label, group or time. Raises OperatorError."""
    split = options.split or Split()
    group_columns = [split.group] if split.group else []
    time_columns = [split.time] if split.time else []
    table = read_table(path, options, mapping, mode, identifiers=group_columns, times=time_columns)

    if options.classes:
        labels, keep = _class_labels(table, options)
    else:
        labels, keep = _regression_targets(table, options)
    if not keep.any():
        raise OperatorError(f"{path}: no row has a value of {escape_unprintable(options.label)}")
    features = feature_matrix(table, options)

    group_names: list[str] = []
    groups = None
    times = None
    split_columns = []  # each column's name, and a mask of the rows that have a value
    if split.group:
        group_names, groups = table.identifier_column(split.group)
        is_named = np.array([name != "" for name in group_names])
        split_columns.append((split.group, is_named[groups]))
    if split.time:
        times = table.time_column(split.time)
        split_columns.append((split.time, ~np.isnan(times)))

    notes = format_report(table, options)
    for column, has_value in split_columns:
        is_left_out = keep & ~has_value
        keep = keep & has_value
        name = escape_unprintable(column)
        if not keep.any():
            raise OperatorError(f"{path}: no row has a value of {name}, which task.options.split needs")
        if is_left_out.any():
            first = table.location(int(is_left_out.argmax()))
            text = f"{is_left_out.sum()} rows without {name} can't be split, and are left out; the first is {first}"
            notes.append(warning_line(text))

    rows = slice(None) if keep.all() else keep  # a slice copies nothing
    labels = labels[rows]
    if not options.classes:
        notes += map(warning_line, _range_warnings(labels, options))
        labels = _clip(labels, options)

    return Dataset(
        path=path,
        features=features[rows],
        labels=labels,
        notes=notes,
        group_names=group_names,
        groups=None if groups is None else groups[rows],
        times=None if times is None else times[rows],
    )


def validation_mask(
    dataset: Dataset, options: Options, seed: int, mode: ReadMode = ReadMode.INFERRED
) -> NDArray[np.bool_]:
    """Return a mask of the rows that belong to the validation set."""
    if dataset.times is not None:
        times = _split_times(dataset.times, dataset.groups)
        split = options.split or Split()
        start = split.start_time
        if start is None:
            start = holdout_split.latest_start(times, options.held_out)
        return times >= start

    if dataset.groups is not None:
        return holdout_split.group_mask(dataset.group_names, dataset.groups, options.held_out, seed)

    label_bits = dataset.labels if options.classes else dataset.labels.view(np.uint32)
    return holdout_split.validation_mask(
        dataset.features, label_bits, options.held_out, seed, fill_empty=mode is ReadMode.INFERRED
    )


def overlap_warnings(training: Dataset, validation: Dataset, options: Options) -> list[str]:
    """Return warnings if a separate validation file does not follow the study's split."""
    split = options.split or Split()
    warnings = []
    if training.groups is not None and validation.groups is not None:
        training_groups = {training.group_names[index] for index in np.unique(training.groups)}
        validation_groups = {validation.group_names[index] for index in np.unique(validation.groups)}
        if shared := len(training_groups & validation_groups):
            warnings.append(f"{shared} values of {split.group} also occur in the training file")

    if training.times is not None and validation.times is not None:
        last = _split_times(training.times, training.groups).max()
        is_early = _split_times(validation.times, validation.groups) <= last
        if early := int(is_early.sum()):
            warnings.append(f"{early} rows are no later in {split.time} than the training file")

    return [f"{escape_unprintable(text)}, so the metrics may be too optimistic" for text in warnings]


def _split_times(times: NDArray[np.float64], groups: NDArray[np.int64] | None) -> NDArray[np.float64]:
    """Return the time by which each row is split: its own time, or with groups the earliest time of its group."""
    if groups is None:
        return times
    return holdout_split.first_times(times, groups)


def _clip(targets: NDArray[np.float32], options: Options) -> NDArray[np.float32]:
    low, high = options.bounds
    minimum = -np.inf if low is None else low
    maximum = np.inf if high is None else high
    return targets.clip(minimum, maximum)


def _range_warnings(targets: NDArray[np.float32], options: Options) -> list[str]:
    """Return a warning if targets lie outside the study's range, or if the range should start at zero."""
    low, high = options.bounds
    outside = 0
    if low is not None:
        outside += int(np.sum(targets < np.float32(low)))
    if high is not None:
        outside += int(np.sum(targets > np.float32(high)))

    label = escape_unprintable(options.label)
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

    is_unknown_value = np.array([value not in classes and not is_missing(value) for value in values])
    is_unknown = is_unknown_value[indices]
    if is_unknown.any():
        row = int(is_unknown.argmax())
        value = values[indices[row]]
        listed = escape_unprintable(", ".join(options.classes))[:300]
        message = (
            f"{table.location(row)}: {escape_unprintable(options.label)} is {value[:40]!r}, "
            f"but the study lists only {listed}. If it is another class, the study must list it: study new --class. "
            f"{value_mapping_hint(options.label, value, options.classes)}"
        )
        table.report_invalid(count=int(is_unknown.sum()), message=message, problem="unknown-class")

    class_by_value = np.array([classes.get(value, -1) for value in values], np.int16)
    class_indices = class_by_value[indices]
    return class_indices.astype(np.uint8), class_indices >= 0
