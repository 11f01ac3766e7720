"""A site's labelled rows for the task ``tabular``, and their split into a training set and a validation set."""

import functools
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from appliance.analysis.statistics.suppression import is_few
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.column_mapping import ColumnMapping, value_mapping_hint
from appliance.tables.copies import copy_warnings
from appliance.tables.errors import SmallCohortError
from appliance.tables.identifiers import PersonKeys, count_persons, declared_id, padding_warnings
from appliance.tables.memory import release_unused_memory
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys
from appliance.task_types.tabular_options import MAX_TARGET, Options, Split
from appliance.trainer.datasets.rearrangement import hash_persons
from appliance.trainer.evaluation.key_arrays import Keys, earlier_copies, is_in
from appliance.trainer.evaluation.loaded_samples import LoadedSamples
from appliance.trainer.evaluation.sample_identity import SampleIdentity, SampleKeys, Selection, are_serial_numbers
from appliance.trainer.evaluation.sample_keys import content_keys, id_keys
from appliance.trainer.tabular import holdout_split
from appliance.trainer.tabular.cohort_limits import find_shortage, merge_small_groups, read_person_keys, selects_rows
from appliance.trainer.tabular.feature_encoder import feature_matrix, read_table
from appliance.trainer.tabular.narrow_ranges import clear_rare_features
from appliance.trainer.tabular.schema_check import format_report
from appliance.trainer.tabular.split_columns import (
    IdentifiedRows,
    identify_rows,
    lacking_column_warnings,
    uses_fallback,
)
from appliance.trainer.task import Samples

Labels = NDArray[Any]
"""Class indices (uint8) or regression targets (float32)."""


@dataclass(frozen=True)
class Dataset:
    """The labelled rows of one file.

    Attributes:
        inputs: the features that train and validate; see ``merge_small_groups``. Keys and sides follow ``features``.
        notes: the report on the file, for this site's operator.
        group_column: ``split.group``, or the ``id`` of a study by person that has no other split; empty for none.
        group_names: the distinct values of that column.
        groups: each row's index into ``group_names``; None if the study does not split by group.
        times: each row's ``split.time``, or the earliest of its group; None if the study does not split by time.
        start: the time at which the validation set begins; None if the study does not split by time.
        identified: the rows' keys; None without ``split.columns``.
        outside_cohort, has_declared_groups, shortage: see ``SampleIdentity``.
        uses_fallback: whether the file lacks the column ``split.group``, so that ``groups`` is None.
        is_kept, persons: for all rows of the file, whether they are in this dataset, and their persons.
        declared_persons: ``Samples.persons`` of the rows; None without a declared ``id``, and if the privacy unit is
            the row.
    """

    path: Path
    features: NDArray[np.float32]
    inputs: NDArray[np.float32]
    labels: Labels
    notes: list[str]
    group_column: str
    group_names: list[str]
    groups: NDArray[np.int64] | None
    times: NDArray[np.float64] | None
    start: float | None
    identified: IdentifiedRows | None
    outside_cohort: SampleKeys | None
    uses_fallback: bool
    has_declared_groups: bool
    shortage: SmallCohortError | None
    is_kept: NDArray[np.bool_]
    persons: PersonKeys
    declared_persons: NDArray[np.int64] | None

    def samples(self, indices: NDArray[np.int64]) -> Samples:
        """Return some rows as the samples that train or validate."""
        samples = _select_samples(self.inputs, self.labels, indices)
        if self.declared_persons is None:
            return samples
        return replace(samples, persons=self.declared_persons[indices])

    def selections(self, training: NDArray[np.int64]) -> tuple[Selection, ...]:
        """Count the rows with these indices, and their persons by each key."""
        selections = [Selection(training=len(training), total=len(self.is_kept))]
        for key in self.persons:
            trained = np.count_nonzero(np.bincount(key[self.is_kept][training]))
            total = np.count_nonzero(np.bincount(key))
            selections.append(Selection(training=int(trained), total=int(total)))
        return tuple(selections)

    @property
    def numbers_copies(self) -> bool:
        """See ``SampleIdentity``."""
        if self.identified is None or self.groups is not None or self.times is not None:
            return False
        return self.identified.copy_numbers is not None

    @functools.cached_property
    def _content_keys(self) -> Keys:
        return row_keys(self.features, self.labels)

    def sample_keys(self, indices: NDArray[np.int64]) -> SampleKeys:
        """Return the keys of some rows, and of their groups."""
        keys = self.identified.keys if self.identified else self._content_keys
        if self.groups is None:
            return SampleKeys(rows=keys[indices])

        distinct, positions = np.unique(self.groups[indices], return_inverse=True)
        group_keys = id_keys(self.group_names[group] for group in distinct.tolist())
        return SampleKeys(rows=keys[indices], groups=group_keys[positions])


def read_dataset(
    path: Path,
    options: Options,
    mapping: ColumnMapping,
    mode: ReadMode = ReadMode.INFERRED,
    *,
    allows_small_cohort: bool = False,
    by_person: bool = False,
) -> Dataset:
    """Read a file's rows in the cohort, except the rows without a label, group or time. Raises OperatorError.

    ``by_person`` if the privacy unit is the person. The rows without one are then left out too.
    """
    split = options.split or Split()
    table = _read_with_split_columns(path, options, mapping, mode, by_person=by_person)
    person_column = declared_id(table) if by_person else ""
    group_column = _choose_group_column(table, split, person_column)

    group_names: list[str] = []
    groups = None
    times = None
    # Each column's name, and a mask of the rows that have a value.
    split_columns = [(name, _has_identifier(table, name)) for name in (person_column, group_column) if name]
    if group_column:
        group_names, groups = table.identifier_column(group_column)
    if split.time:
        times = table.time_column(split.time)
        split_columns.append((split.time, ~np.isnan(times)))

    persons = read_person_keys(table, groups) if mode is ReadMode.INFERRED else []
    labels, keep = _class_labels(table, options, persons) if options.classes else _regression_targets(table, options)
    needs_rows = mode is ReadMode.INFERRED  # one row must not decide whether a private site trains
    if needs_rows and not keep.any() and not selects_rows(options):
        raise SmallCohortError(f"{path}: no row has a value of {escape_unprintable(options.label)}")

    copies = copy_warnings(table)
    release_unused_memory()
    features = feature_matrix(table, options)

    notes = format_report(table, options)
    notes += map(warning_line, _split_warnings(table, split, by_person=by_person))
    notes += map(warning_line, [*copies, *_person_warnings(table, person_column)])

    keep, warnings = _select_splittable(table, keep, split_columns, needs_rows=needs_rows)
    notes += warnings

    start = None
    if times is not None and keep.any():
        is_counted = keep
        if split.columns:  # rows without a label count too, so that the sides don't depend on the label
            is_counted = np.all([has_value for _, has_value in split_columns], axis=0)
        times, start = _split_times(times, groups, is_counted, options)

    shortage = find_shortage(table, options, keep, persons)
    if shortage and not allows_small_cohort:
        raise shortage
    is_outside = keep & ~table.in_cohort
    keep = keep & table.in_cohort

    if table.mapping.hides_few:
        notes += clear_rare_features(features, options, keep, persons)

    if not options.classes:
        notes += map(warning_line, _range_warnings(labels[keep], options))
        labels = _clip(labels, options)
    outside_cohort = _select_keys(is_outside, features, labels, group_names, groups)

    rows = slice(None) if keep.all() else keep  # a slice copies nothing
    features = features[rows]
    inputs = features
    if mode is ReadMode.INFERRED:  # with differential privacy, no row may affect another
        inputs, warnings = merge_small_groups(features, options, [key[rows] for key in persons])
        notes += warnings

    return Dataset(
        path=path,
        features=features,
        inputs=inputs,
        labels=labels[rows],
        notes=notes,
        group_column=group_column,
        group_names=group_names,
        groups=None if groups is None else groups[rows],
        times=None if times is None else times[rows],
        start=start,
        identified=identify_rows(table, split, is_used=keep),
        outside_cohort=outside_cohort,
        uses_fallback=uses_fallback(table, split),
        has_declared_groups=mapping.is_id(group_column or split.group or ""),
        shortage=shortage,
        is_kept=keep,
        persons=persons,
        declared_persons=_read_declared_persons(table, keep) if mode is ReadMode.INFERRED or by_person else None,
    )


def _choose_group_column(table: Table, split: Split, person_column: str) -> str:
    """Return ``Dataset.group_column``. A split by rows numbers their copies, by which one person would move others."""
    if split.group and not uses_fallback(table, split):
        return split.group
    return "" if split.time else person_column


def _has_identifier(table: Table, column: str) -> NDArray[np.bool_]:
    names, indices = table.identifier_column(column)
    is_named = np.array([name != "" for name in names])
    return is_named[indices]


def _split_warnings(table: Table, split: Split, *, by_person: bool) -> list[str]:
    if by_person:
        return []
    return list(lacking_column_warnings(table, split))


def _person_warnings(table: Table, person_column: str) -> list[str]:
    if not person_column:
        return []
    names, _ = table.identifier_column(person_column)
    return padding_warnings(person_column, names)


def _read_declared_persons(table: Table, is_kept: NDArray[np.bool_]) -> NDArray[np.int64] | None:
    declared = declared_id(table)
    if not declared:
        return None
    names, indices = table.identifier_column(declared)
    return hash_persons(names)[indices[is_kept]]


def _read_with_split_columns(
    path: Path, options: Options, mapping: ColumnMapping, mode: ReadMode, *, by_person: bool
) -> Table:
    split = options.split or Split()
    group_columns = [split.group] if split.group else []
    time_columns = [split.time] if split.time else []
    return read_table(path, options, mapping, mode, identifiers=group_columns, times=time_columns, by_person=by_person)


def _select_keys(
    mask: NDArray[np.bool_],
    features: NDArray[np.float32],
    labels: Labels,
    group_names: list[str],
    groups: NDArray[np.int64] | None,
) -> SampleKeys | None:
    """Return the ``row_keys`` and the groups of the rows under a mask; None if there are no such rows."""
    if not mask.any():
        return None

    group_keys = None if groups is None else id_keys(group_names)[groups[mask]]
    return SampleKeys(rows=row_keys(features[mask], labels[mask]), groups=group_keys)


def identify_predicted(table: Table, options: Options, features: NDArray[np.float32], labels: Labels) -> LoadedSamples:
    """Return the cohort's labelled rows of a table to predict, which may lack the split's columns. -1 is no label."""
    split = options.split or Split()
    is_used = (labels >= 0) & table.in_cohort
    contents = row_keys(features[is_used], labels[is_used])

    group_source = ""
    group_names: list[str] = []
    groups = None
    group_keys = None
    if split.group and table.find_columns([split.group]):
        group_source = split.group
        group_names, groups = table.identifier_column(split.group)
        group_keys = id_keys(group_names)[groups[is_used]]

    identified = None
    if table.find_columns(split.columns or ()):
        identified = identify_rows(table, split, is_used)

    identity = SampleIdentity(
        training=SampleKeys(rows=contents[:0]),
        validation=SampleKeys(rows=identified.keys if identified else contents, groups=group_keys),
        unused=identified.unused if identified else None,
        outside_cohort=_select_keys((labels >= 0) & ~is_used, features, labels, group_names, groups),
        columns=identified.columns if identified else (),
        group_source=group_source,
        has_serial_groups=are_serial_numbers(group_names),
        has_declared_groups=table.mapping.is_id(group_source),
    )
    return LoadedSamples.to_predict(identity, contents, labels[is_used], has_ids=False)


def _select_splittable(
    table: Table, keep: NDArray[np.bool_], split_columns: list[tuple[str, NDArray[np.bool_]]], *, needs_rows: bool
) -> tuple[NDArray[np.bool_], list[str]]:
    """Return the rows of ``keep`` that have a value in each column of the split, and warnings. Raises OperatorError."""
    warnings: list[str] = []
    for column, has_value in split_columns:
        is_left_out = keep & ~has_value
        keep = keep & has_value
        name = escape_unprintable(column)
        if needs_rows and is_left_out.any() and not keep.any():
            raise SmallCohortError(f"{table.file.path}: no row has a value of {name}, which task.options.split needs")
        if is_left_out.any():
            first = table.location(int(is_left_out.argmax()))
            text = f"{is_left_out.sum()} rows without {name} can't be split, and are left out; the first is {first}"
            warnings.append(warning_line(text))
    return keep, warnings


def row_keys(features: NDArray[np.float32], labels: Labels) -> Keys:
    """Return the keys that labelled rows have as samples of the task."""
    samples = _select_samples(features, labels, indices=slice(None))
    return content_keys(samples)


def _select_samples(features: NDArray[np.float32], labels: Labels, indices: NDArray[np.int64] | slice) -> Samples:
    """Return some labelled rows as samples of the task."""
    targets = torch.from_numpy(labels[indices])
    if not targets.is_floating_point():
        targets = targets.long()
    return Samples(features=torch.from_numpy(features[indices]), targets=targets)


def validation_mask(
    dataset: Dataset, options: Options, seed: int, mode: ReadMode = ReadMode.INFERRED
) -> NDArray[np.bool_]:
    """Return a mask of the rows that belong to the validation set."""
    if dataset.times is not None and dataset.start is not None:
        return dataset.times >= dataset.start

    if dataset.groups is not None:
        return holdout_split.group_mask(dataset.group_names, dataset.groups, options.held_out, seed)

    if dataset.identified:
        copy_numbers = _copy_numbers(dataset, dataset.identified, mode)
        return holdout_split.hash_mask(dataset.identified.keys, copy_numbers, options.held_out, seed)

    label_bits = dataset.labels if options.classes else dataset.labels.view(np.uint32)
    return holdout_split.validation_mask(
        dataset.features, label_bits, options.held_out, seed, fill_empty=mode is ReadMode.INFERRED
    )


def _copy_numbers(dataset: Dataset, rows: IdentifiedRows, mode: ReadMode) -> NDArray[np.int64]:
    """Return the number that is hashed with each row's key; 0 if copies share a side."""
    if rows.copy_numbers is None:
        return np.zeros(len(rows.keys), np.int64)
    if mode is ReadMode.INFERRED:
        return rows.copy_numbers
    # Removing a row renumbers its copies. Differential privacy allows that only among equal samples.
    return earlier_copies(rows.keys + row_keys(dataset.features, dataset.labels))


def overlap_warnings(training: Dataset, validation: Dataset, options: Options) -> list[str]:
    """Return warnings if a separate validation file does not follow the study's split."""
    split = options.split or Split()
    warnings = []
    if training.groups is not None and validation.groups is not None:
        training_groups = {training.group_names[index] for index in np.unique(training.groups)}
        validation_groups = {validation.group_names[index] for index in np.unique(validation.groups)}
        if shared := len(training_groups & validation_groups):
            warnings.append(f"{shared} values of {training.group_column} also occur in the training file")

    if training.identified and validation.identified and training.identified.copy_numbers is None:
        is_shared = is_in(validation.identified.keys, training.identified.keys)
        if is_shared.any():
            warnings.append(f"{is_shared.sum()} rows equal rows of the training file")

    if training.times is not None and validation.times is not None:
        is_early = validation.times <= training.times.max(initial=-np.inf)
        if early := int(is_early.sum()):
            warnings.append(f"{early} rows are no later in {split.time} than the training file")

    return [f"{escape_unprintable(text)}, so the metrics may be too optimistic" for text in warnings]


def _split_times(
    times: NDArray[np.float64], groups: NDArray[np.int64] | None, is_counted: NDArray[np.bool_], options: Options
) -> tuple[NDArray[np.float64], float]:
    """Return ``Dataset.times`` for all rows, and ``Dataset.start``. Only the rows ``is_counted`` affect them."""
    if groups is not None:
        counted_times = np.where(is_counted, times, np.inf)
        times = holdout_split.first_times(counted_times, groups)

    split = options.split or Split()
    start = split.start_time
    if start is None:
        start = holdout_split.latest_start(times[is_counted], options.held_out)
    return times, start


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
    if low is None and len(targets) and 0 <= targets.min() < targets.std():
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


def _class_labels(table: Table, options: Options, persons: PersonKeys) -> tuple[Labels, NDArray[np.bool_]]:
    """Return the class indices, and a mask of the rows that have a label."""
    values, indices = table.categorical_column(options.label, options.classes)
    classes = {name: class_index for class_index, name in enumerate(listed_keys(options.classes))}

    is_unknown_value = np.array([value not in classes and not is_missing(value) for value in values])
    is_unknown = is_unknown_value[indices] & table.in_cohort
    if is_unknown.any():
        row = int(is_unknown.argmax())
        value = values[indices[row]]
        listed = escape_unprintable(", ".join(options.classes))[:300]
        message = (
            f"{table.location(row)}: {escape_unprintable(options.label)} is {value[:40]!r}, "
            f"but the study lists only {listed}. If it is another class, the study must list it: study new --class. "
            f"{value_mapping_hint(options.label, value, options.classes, values)}"
        )
        count = int(is_unknown.sum())
        # An error would tell other sites that the cohort has these few people.
        if options.where and is_few(count_persons(is_unknown, persons)):
            table.file.warnings.append(f"{count} rows are left out. {message}")
        else:
            table.report_invalid(is_unknown, message, problem="unknown-class")

    class_by_value = np.array([classes.get(value, -1) for value in values], np.int16)
    class_indices = class_by_value[indices]
    return class_indices.astype(np.uint8), class_indices >= 0
