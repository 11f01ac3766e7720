"""The built-in task ``tabular``: classification or regression on the rows of a table."""

import hashlib
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from msgspec import UNSET
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from appliance.common.errors import OperatorError
from appliance.common.settings import Data
from appliance.common.text_sanitizing import escape_unprintable
from appliance.trainer.shards import partition
from appliance.trainer.tabular import regression
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.feature_encoder import Encoder, feature_matrix, read_table
from appliance.trainer.tabular.holdout_split import validation_mask
from appliance.trainer.tabular.options import MAX_TARGET, Options, parse_options
from appliance.trainer.tabular.schema_check import format_report, value_mapping_hint
from appliance.trainer.tabular.table import Table
from appliance.trainer.tabular.value_matching import is_missing, normalize_value
from appliance.trainer.task import Samples, Task

Labels = NDArray[Any]
"""Class indices (uint8) or regression targets (float32)."""
_DECILES = np.arange(1, 10) / 10


class TabularTask(Task):
    """A multilayer perceptron on a table's rows.

    Attributes:
        num_numeric: the number of numeric features, which precede the category codes in each row.
    """

    name = "tabular"
    training: Samples
    held_out: Samples

    def __init__(self, options: Options, training: Samples, held_out: Samples, shard: int) -> None:
        super().__init__(training, held_out, shard=shard)
        self.classes = len(options.classes)
        self.num_numeric = len(options.numbers)
        self._options = options
        self._training = training
        self._class_weights = None if options.class_weights is None else torch.tensor(options.class_weights)
        # Weights trained with different options are incompatible, so the options are part of the version.
        self.version = f"2-{hashlib.sha256(msgspec.json.encode(options, order='sorted')).hexdigest()[:8]}"

    @property
    def table(self) -> NDArray[np.float32] | None:
        """The numeric features and their logarithms; see ``Task.table``."""
        return Encoder(self._options).numbers(self._training.features).numpy() if self._options.numbers else None

    def network(self) -> nn.Module:
        """Return the encoder followed by linear layers with ReLU activations."""
        return build_network(self._options)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the cross entropy, with the study's class weights."""
        weights = None if self._class_weights is None else self._class_weights.to(outputs.device)
        return functional.cross_entropy(outputs, targets, weights)


class RegressionTask(TabularTask):
    """The tabular task with a continuous target."""

    metrics = regression.METRICS

    def __init__(self, options: Options, training: Samples, held_out: Samples, shard: int) -> None:
        super().__init__(options, training, held_out, shard)
        self.table_ends = None if options.range is UNSET else options.range

    @property
    def table(self) -> NDArray[np.float32]:
        """The numeric features and their logarithms, with the target as the last column; see ``Task.table``."""
        numbers = Encoder(self._options).numbers(self._training.features)
        return torch.column_stack([numbers, self._training.targets]).numpy()

    def answers(self, outputs: Tensor) -> Tensor:
        """Return each sample's predicted mean and the bounds of its 80% prediction interval."""
        return regression.to_predictions(outputs)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the squared error plus the quantile losses."""
        return regression.loss(outputs, targets)


def build_network(options: Options) -> nn.Module:
    """Return a newly initialized network for these options."""
    encoder = Encoder(options)
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise([encoder.width, *options.hidden, len(options.classes) or 3]):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    if options.classes:
        return nn.Sequential(encoder, *layers[:-1])
    return regression.RegressionNetwork(encoder, nn.Sequential(*layers[:-1]))


def tabular(data: Data, options: Mapping[str, object], cache: Path) -> Task:  # noqa: ARG001 - tables are not cached
    """Create the task from the file at ``data.path``, or from this site's shard of it. Raises OperatorError."""
    settings = parse_options(options)
    if data.path is None:
        raise OperatorError("data: path is missing; the task tabular needs a CSV or Parquet file")
    features, labels, notes = _read_dataset(data.path, settings, ColumnMapping(data))
    if data.held_out is not None:
        validation_features, validation_labels, validation_notes = _read_dataset(
            data.held_out, settings, ColumnMapping(data)
        )
        notes += [f"{data.held_out}: {note}" for note in validation_notes if note.startswith("WARNING")]
        training, validation = np.arange(len(labels)), np.arange(len(validation_labels))
    else:
        validation_features, validation_labels = features, labels
        label_bits = labels if settings.classes else labels.view(np.uint32)
        is_held_out = validation_mask(features, label_bits, settings.held_out, data.seed)
        training, validation = np.flatnonzero(~is_held_out), np.flatnonzero(is_held_out)
    validation = validation[data.shard :: data.shards]
    if not len(validation) or data.shards > len(training):
        raise OperatorError(
            f"{data.path} has {len(labels)} rows, too few for each shard's training and validation sets"
        )
    # With ``alpha``, simulated sites are non-IID by class, or for regression by decile of the target.
    strata = labels if settings.classes else np.searchsorted(np.quantile(labels, _DECILES), labels).astype(np.uint8)
    shard_indices = training[partition(strata[training], data.shards, data.alpha, data.seed)[data.shard]]
    task = (TabularTask if settings.classes else RegressionTask)(
        settings,
        _select_samples(features, labels, shard_indices),
        _select_samples(validation_features, validation_labels, validation),
        data.shard,
    )
    task.notes = notes
    return task


def _read_dataset(
    path: Path, options: Options, mapping: ColumnMapping
) -> tuple[NDArray[np.float32], Labels, list[str]]:
    """Return a file's feature matrix, its labels, and the schema report. Unlabelled rows are dropped."""
    table = read_table(path, options, mapping)
    labels, labelled = (_class_labels if options.classes else _regression_targets)(table, options)
    if not labelled.any():
        raise OperatorError(f"{path}: no row has a value of {escape_unprintable(options.label)}")
    rows, notes = feature_matrix(table, options), format_report(table, options)
    return (rows, labels, notes) if labelled.all() else (rows[labelled], labels[labelled], notes)


def _regression_targets(table: Table, options: Options) -> tuple[NDArray[np.float32], NDArray[np.bool_]]:
    """Return the regression targets, and a mask of the rows that have one."""
    targets = table.numeric_column(options.label)
    if options.range is not UNSET:
        targets = targets.clip(*options.range)
    too_large = np.abs(targets) > MAX_TARGET
    if too_large.any():
        row = int(np.argmax(too_large))
        raise OperatorError(
            f"{table.location(row)}: {escape_unprintable(options.label)} is {targets[row]:g}, "
            f"but targets are limited to {MAX_TARGET:g}; "
            "leave it empty if the value is unknown"
        )
    return targets, ~np.isnan(targets)


def _class_labels(table: Table, options: Options) -> tuple[NDArray[np.uint8], NDArray[np.bool_]]:
    """Return the class indices, and a mask of the rows that have a label."""
    values, indices = table.categorical_column(options.label, options.classes)
    classes = {normalize_value(name): class_index for class_index, name in enumerate(options.classes)}
    for index, value in enumerate(values):
        if value not in classes and not is_missing(value):
            location, listed = (
                table.location(int(np.argmax(indices == index))),
                escape_unprintable(", ".join(options.classes))[:300],
            )
            raise OperatorError(
                f"{location}: {escape_unprintable(options.label)} is {value[:40]!r}, "
                f"but the study lists only {listed}. "
                f"{value_mapping_hint(options.label, value, options.classes)}"
            )
    class_indices = np.array([classes.get(value, -1) for value in values], np.int16)[indices]
    return class_indices.astype(np.uint8), class_indices >= 0


def _select_samples(features: NDArray[np.float32], labels: Labels, indices: NDArray[np.int64]) -> Samples:
    targets = torch.from_numpy(labels[indices])
    return Samples(torch.from_numpy(features[indices]), targets if targets.is_floating_point() else targets.long())
