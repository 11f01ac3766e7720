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
from appliance.common.text_sanitizing import shown
from appliance.trainer.shards import partition
from appliance.trainer.tabular import regression
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.feature_encoder import Encoder, rows_of, table_of
from appliance.trainer.tabular.holdout_split import held_out
from appliance.trainer.tabular.options import LARGEST, Options, parse
from appliance.trainer.tabular.schema_check import cure, described
from appliance.trainer.tabular.table import Table
from appliance.trainer.tabular.value_matching import is_unknown, plain
from appliance.trainer.task import Samples, Task

Labels = NDArray[Any]
"""Class indices (uint8) or regression targets (float32)."""
_TENTHS = np.arange(1, 10) / 10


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
        self.numbers = len(options.numbers)
        self._options = options
        self._training = training
        self._weights = None if options.class_weights is None else torch.tensor(options.class_weights)
        # Weights trained with different options are incompatible, so the options are part of the version.
        self.version = f"2-{hashlib.sha256(msgspec.json.encode(options, order='sorted')).hexdigest()[:8]}"

    @property
    def table(self) -> NDArray[np.float32] | None:
        """The numeric features and their logarithms; see ``Task.table``."""
        return Encoder(self._options).numbers(self._training.features).numpy() if self._options.numbers else None

    def network(self) -> nn.Module:
        """Return the encoder followed by linear layers with ReLU activations."""
        return network_of(self._options)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the cross entropy, with the study's class weights."""
        weights = None if self._weights is None else self._weights.to(outputs.device)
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
        return regression.answers(outputs)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the squared error plus the quantile losses."""
        return regression.loss(outputs, targets)


def network_of(options: Options) -> nn.Module:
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
    settings = parse(options)
    if data.path is None:
        raise OperatorError("data: path is missing; the task tabular needs a CSV or Parquet file")
    features, labels, notes = _read(data.path, settings, ColumnMapping(data))
    if data.held_out is not None:
        judged_features, judged_labels, more = _read(data.held_out, settings, ColumnMapping(data))
        notes += [f"{data.held_out}: {note}" for note in more if note.startswith("WARNING")]
        training, judged = np.arange(len(labels)), np.arange(len(judged_labels))
    else:
        judged_features, judged_labels = features, labels
        marks = labels if settings.classes else labels.view(np.uint32)
        is_held_out = held_out(features, marks, settings.held_out, data.seed)
        training, judged = np.flatnonzero(~is_held_out), np.flatnonzero(is_held_out)
    judged = judged[data.shard :: data.shards]
    if not len(judged) or data.shards > len(training):
        raise OperatorError(
            f"{data.path} has {len(labels)} rows, too few for each shard's training and validation sets"
        )
    # With ``alpha``, simulated sites are non-IID by class, or for regression by decile of the target.
    kinds = labels if settings.classes else np.searchsorted(np.quantile(labels, _TENTHS), labels).astype(np.uint8)
    mine = training[partition(kinds[training], data.shards, data.alpha, data.seed)[data.shard]]
    task = (TabularTask if settings.classes else RegressionTask)(
        settings, _samples(features, labels, mine), _samples(judged_features, judged_labels, judged), data.shard
    )
    task.notes = notes
    return task


def _read(path: Path, options: Options, naming: ColumnMapping) -> tuple[NDArray[np.float32], Labels, list[str]]:
    """Return a file's feature matrix, its labels, and the schema report. Unlabelled rows are dropped."""
    table = table_of(path, options, naming)
    labels, labelled = (_classes if options.classes else _amounts)(table, options)
    if not labelled.any():
        raise OperatorError(f"{path}: no row has a value of {shown(options.label)}")
    rows, notes = rows_of(table, options), described(table, options)
    return (rows, labels, notes) if labelled.all() else (rows[labelled], labels[labelled], notes)


def _amounts(table: Table, options: Options) -> tuple[NDArray[np.float32], NDArray[np.bool_]]:
    """Return the regression targets, and a mask of the rows that have one."""
    found = table.numbers(options.label)
    if options.range is not UNSET:
        found = found.clip(*options.range)
    too_large = np.abs(found) > LARGEST
    if too_large.any():
        row = int(np.argmax(too_large))
        raise OperatorError(
            f"{table.where(row)}: {shown(options.label)} is {found[row]:g}, but targets are limited to {LARGEST:g}; "
            "leave it empty if the value is unknown"
        )
    return found, ~np.isnan(found)


def _classes(table: Table, options: Options) -> tuple[NDArray[np.uint8], NDArray[np.bool_]]:
    """Return the class indices, and a mask of the rows that have a label."""
    values, places = table.texts(options.label, options.classes)
    classes = {plain(name): number for number, name in enumerate(options.classes)}
    for place, value in enumerate(values):
        if value not in classes and not is_unknown(value):
            where, known = table.where(int(np.argmax(places == place))), shown(", ".join(options.classes))[:300]
            raise OperatorError(
                f"{where}: {shown(options.label)} is {value[:40]!r}, but the study lists only {known}. "
                f"{cure(options.label, value, options.classes)}"
            )
    numbers = np.array([classes.get(value, -1) for value in values], np.int16)[places]
    return numbers.astype(np.uint8), numbers >= 0


def _samples(features: NDArray[np.float32], labels: Labels, places: NDArray[np.int64]) -> Samples:
    targets = torch.from_numpy(labels[places])
    return Samples(torch.from_numpy(features[places]), targets if targets.is_floating_point() else targets.long())
