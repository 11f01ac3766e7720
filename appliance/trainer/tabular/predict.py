"""Batch prediction: applies a model to a table and writes each row with its prediction."""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from appliance.aggregation.column_comparison import compare_columns, is_outlying
from appliance.aggregation.column_statistics import ColumnSums, read_statistics
from appliance.aggregation.serialization import parse_model, read_network_layout
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.tabular_options import Options, parse_options
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.file_formats import read_errors
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.table_writer import write_table
from appliance.tables.value_matching import is_missing, listed_keys, normalize_value
from appliance.trainer.evaluation.sample_history import FindTrained, leave_out_trained
from appliance.trainer.personalization import ensemble
from appliance.trainer.personalization.ensemble import EnsembleModule, PersonalizedModel
from appliance.trainer.tabular.feature_encoder import Encoder, feature_matrix, read_table
from appliance.trainer.tabular.regression import to_predictions
from appliance.trainer.tabular.schema_check import prediction_warnings
from appliance.trainer.tabular.task import build_network, row_keys
from appliance.trainer.trees.model import load_model

_MAX_BATCH_ROWS = 10_000
_BATCH_VALUES = 2**22
"""The number of values in a batch at the network's widest layer."""
_SIGNIFICANT_DIGITS = 7
"""Significant decimal digits reported for a float32."""


def predict(
    options: Mapping[str, object],
    model: bytes,
    source: Path,
    target: Path,
    data: Data | None = None,
    *,
    mode: ReadMode = ReadMode.INFERRED,
    personalized: PersonalizedModel | None = None,
    threshold: float | None = None,
    report: Callable[[str], None] = lambda _: None,
    find_trained: FindTrained = lambda keys: (np.zeros(len(keys), np.bool_), ""),
) -> tuple[int, dict[str, float]]:
    """Write the rows of ``source`` to ``target``, with the model's predictions as additional columns.

    For classification these are the predicted class and the class probabilities; for regression, the predicted mean
    and the bounds of the prediction interval.

    Args:
        data: provides this site's mapping of column names and values.
        personalized: this site's local model, which is ensembled with ``model``.
        threshold: for two classes, the probability from which the last class is predicted.
        report: receives each ``WarningLine``, and the results on the table's own labels.
        find_trained: returns a mask of the rows that trained the model, and why it may be incomplete.

    Returns:
        The number of rows, and a summary: the number of rows per predicted class, or the sum and the mean of the
        predicted values.

    Raises:
        OperatorError: a feature column is missing, or a file can't be read or written.
    """
    settings = parse_options(options)
    if threshold is not None and len(settings.classes) != 2:
        kind = f"has {len(settings.classes)}" if settings.classes else "is a regression"
        raise OperatorError(f"--threshold needs a study with two classes, and this one {kind}")
    mapping = ColumnMapping(data) if data is not None and data.source == "table" else None
    try:
        table = read_table(source, settings, mapping, mode, needs_label=False)
    except OperatorError as error:
        if mode is ReadMode.INFERRED or (mapping is not None and mapping.decimal):
            raise
        # Predictions stay at the site, so the rows may settle what node.toml does not.
        table = read_table(source, settings, mapping, needs_label=False)
        report(warning_line(f"the format was inferred from the rows, unlike in private training: {error}"))
    rows = torch.from_numpy(feature_matrix(table, settings))
    network = _load_network(settings, model)
    if personalized is not None:
        network = EnsembleModule(
            network,
            ensemble.load_local_network(
                personalized.kind, personalized.model, functools.partial(_load_network, settings)
            ),
            personalized.weights,
        )
    outputs, lines = _forward(network, rows, settings), prediction_warnings(table, settings)
    if mode is ReadMode.INFERRED:  # with differential privacy, the noise can exceed any threshold
        lines += map(warning_line, _shift_warnings(rows, settings, model))
    if settings.classes:
        probabilities = torch.softmax(outputs, dim=1).numpy()
        # Rounded as in the file, so that a threshold read from it selects the rows that it appears to.
        written = probabilities.astype(np.float64).round(6)
        predicted = probabilities.argmax(1) if threshold is None else (written[:, 1] >= threshold).astype(np.int64)
        names, columns = ["predicted", *settings.classes], [np.array(settings.classes)[predicted], *written.T]
        counts = np.bincount(predicted, minlength=len(settings.classes)).tolist()
        summary = dict(zip(settings.classes, counts, strict=True))
        cutoff = 0.5 if threshold is None else threshold
        lines += _binary_results(table, settings, rows, predicted, threshold=cutoff, find_trained=find_trained)
    else:
        names, (columns, summary) = ["predicted", "low", "high"], _regression_columns(outputs)
    wanted = [f"{settings.label}_{name}" for name in names]
    names = _unused_names(wanted, table.file.names)
    lines += [
        warning_line(escape_unprintable(f"the name {old} is taken, so the new column is {new}"))
        for old, new in zip(wanted, names, strict=True)
        if old != new
    ]
    with read_errors(source):
        write_table(table, target, dict(zip(names, map(pa.array, columns), strict=True)))
    for line in lines:
        report(line)
    return len(rows), summary


def _forward(network: nn.Module, rows: Tensor, settings: Options) -> Tensor:
    """Return the network's outputs, in batches whose memory does not depend on the width of the encoded rows."""
    width = rows.shape[1] if settings.model == "trees" else max((Encoder(settings).width, *settings.hidden))
    size = min(_MAX_BATCH_ROWS, max(1, _BATCH_VALUES // width))
    with torch.inference_mode():
        # Allocated at once: small results between the large activations would keep freed memory from being reused.
        outputs = torch.empty(len(rows), network(rows[:1]).shape[1])
        for start in range(0, len(rows), size):
            outputs[start : start + size] = network(rows[start : start + size])
    return outputs


def _shift_warnings(rows: Tensor, settings: Options, model: bytes) -> Iterator[str]:
    """Name the numeric features that stand apart from the rows of all sites, by the comparison of training."""
    count, pooled = len(settings.numbers), read_statistics(model)
    if pooled is None or pooled.shape[1] < 2 * count:
        return
    own = ColumnSums.from_table(Encoder(settings).numbers(rows).numpy())
    comparisons = compare_columns(own, pooled[:, : 2 * count], is_included=False)
    for name, values, logarithms in zip(settings.numbers, comparisons, comparisons[count:], strict=False):
        if values and is_outlying(values, logarithms):
            yield (
                f"{escape_unprintable(name)} has a mean of {values.mean:.5g} here and {values.other_mean:.5g} in "
                "training; check its unit, and whether dates were saved as numbers"
            )


def _unused_names(wanted: Iterable[str], existing: Iterable[str]) -> list[str]:
    """Return the wanted names, each with a number appended if it is taken."""
    taken, names = set(map(normalize_value, existing)), []
    for name in wanted:
        candidate, number = name, 1
        while normalize_value(candidate) in taken:
            number += 1
            candidate = f"{name}_{number}"
        taken.add(normalize_value(candidate))
        names.append(candidate)
    return names


def _binary_results(
    table: Table,
    settings: Options,
    features: Tensor,
    predicted: NDArray[np.int64],
    *,
    threshold: float,
    find_trained: FindTrained,
) -> Iterator[str]:
    """Yield sensitivity and specificity on the labelled rows that did not train the model, if there are two classes."""
    if len(settings.classes) != 2:
        return
    try:
        values, indices = table.categorical_column(settings.label, settings.classes)
    except OperatorError as error:  # prediction does not need the labels
        yield warning_line(f"the labels are not compared with the predictions: {error}")
        return
    classes = {name: index for index, name in enumerate(listed_keys(settings.classes))}
    labels = np.array([classes.get(value, -1) for value in values])[indices]
    if unknown := np.array([value not in classes and not is_missing(value) for value in values])[indices].sum():
        label = escape_unprintable(settings.label)
        yield warning_line(f"{unknown} values of {label} are not classes of the study, and count as missing")
    if (labels < 0).all():
        return
    yield from leave_out_trained(labels, row_keys(features.numpy(), labels), find_trained, "rows")
    yield f"at the threshold {threshold:g}:"
    for name, index in (("sensitivity", 1), ("specificity", 0)):
        rows, correct = (labels == index).sum(), ((labels == index) & (predicted == index)).sum()
        value = f"{100 * correct / rows:5.1f} %" if rows else "unknown"
        yield f"  {name} {value} ({correct} of {rows} rows with {escape_unprintable(settings.classes[index])})"


def _regression_columns(outputs: Tensor) -> tuple[list[NDArray[Any]], dict[str, float]]:
    columns = [*to_predictions(outputs).numpy().T]
    total = float(columns[0].sum(dtype=np.float64))
    summary = {"predicted total": total, "predicted mean": total / len(outputs)}
    return columns, {name: float(f"{value:.{_SIGNIFICANT_DIGITS}g}") for name, value in summary.items()}


def _load_network(settings: Options, model: bytes) -> nn.Module:
    if settings.model == "trees":
        return load_model(settings, model)
    network = build_network(settings)
    arrays = parse_model(model, read_network_layout(model))
    network.load_state_dict({name: torch.from_numpy(arrays[name].copy()) for name in network.state_dict()})
    return network.train(mode=False)
