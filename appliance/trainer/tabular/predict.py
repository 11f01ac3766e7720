"""Batch prediction: applies a model to a table and writes each row with its prediction."""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from appliance.aggregation.column_comparison import compare_columns, is_outlying
from appliance.aggregation.column_statistics import ColumnSums, read_statistics
from appliance.aggregation.serialization import parse_model, read_network_layout
from appliance.aggregation.trees.monotone_check import verify_constraints
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.file_formats import read_errors
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.table_file import TableFile
from appliance.tables.table_writer import align_with_file, write_table
from appliance.tables.value_matching import is_missing, listed_keys, normalize_value
from appliance.task_types.tabular_options import Options, parse_options
from appliance.tensors.classification import PROBABILITY_DECIMALS, predict_classes
from appliance.trainer.evaluation.unseen_samples import FindTrained, find_unseen, leave_out_trained
from appliance.trainer.personalization import ensemble
from appliance.trainer.personalization.ensemble import EnsembleModule, PersonalizedModel
from appliance.trainer.tabular.cohort_limits import outside_warning
from appliance.trainer.tabular.dataset import identify_predicted
from appliance.trainer.tabular.feature_encoder import Encoder, feature_matrix, read_table
from appliance.trainer.tabular.regression import to_predictions
from appliance.trainer.tabular.schema_check import prediction_warnings
from appliance.trainer.tabular.task import build_network
from appliance.trainer.trees.model import load_model

_MAX_BATCH_ROWS = 10_000
_BATCH_VALUES = 2**22
"""The number of values in a batch at the network's widest layer."""
_SIGNIFICANT_DIGITS = 7
"""Significant decimal digits reported for a float32."""


def predict(
    options: Mapping[str, object],
    model: bytes,
    source: Path | TableFile,
    target: Path | Callable[[pa.Table], None],
    data: Data | None = None,
    *,
    mode: ReadMode = ReadMode.INFERRED,
    personalized: PersonalizedModel | None = None,
    threshold: float | None = None,
    report: Callable[[str], None] = lambda _: None,
    find_trained: FindTrained = find_unseen,
) -> tuple[int, dict[str, float]]:
    """Write the rows of ``source`` to ``target``, with the model's predictions as additional columns.

    For classification these are the predicted class and the class probabilities; for regression, the predicted mean
    and the bounds of the prediction interval.

    Args:
        target: a file, or a function that takes only the additional columns.
        data: provides this site's mapping of column names and values.
        personalized: this site's local model, which is ensembled with ``model``.
        threshold: for two classes, the probability from which the last class is predicted; None for the study's.
        report: receives each ``WarningLine``, and the results on the table's own labels.
        find_trained: says which rows did not train the model.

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
    if threshold is None:
        threshold = settings.threshold or None

    table = _read_source(source, settings, data, mode, report)
    rows = torch.from_numpy(feature_matrix(table, settings))
    network = _load_network(settings, model)
    if personalized is not None:
        load = functools.partial(_load_network, settings)
        local_network = ensemble.load_local_network(personalized.kind, personalized.model, load)
        network = EnsembleModule(network, local_network, personalized.weights)
    outputs = _forward(network, rows, settings)

    lines = prediction_warnings(table, settings)
    if mode is ReadMode.INFERRED:  # with differential privacy, the noise can exceed any threshold
        lines += map(warning_line, _shift_warnings(rows[torch.from_numpy(table.in_cohort)], settings, model))

    if settings.classes:
        predicted, probabilities = _classify(outputs, threshold)
        predicted_names = np.array(settings.classes)[predicted]
        suffixes = ["predicted", *settings.classes]
        columns = [predicted_names, *probabilities.T]
        counts = np.bincount(predicted, minlength=len(settings.classes)).tolist()
        summary: dict[str, float] = dict(zip(settings.classes, counts, strict=True))
        cutoff = 0.5 if threshold is None else threshold
        lines += _binary_results(table, settings, rows, predicted, threshold=cutoff, find_trained=find_trained)
    else:
        suffixes = ["predicted", "low", "high"]
        columns, summary = _regression_columns(outputs)
        lines += map(warning_line, _unit_warnings(table, settings))

    if settings.where:
        suffixes.append("in_cohort")
        columns.append(table.in_cohort)

    wanted = [f"{settings.label}_{suffix}" for suffix in suffixes]
    names = _unused_names(wanted, table.file.names)
    lines += map(warning_line, _renaming_warnings(wanted, names))
    if outside := outside_warning(table, settings):
        lines.append(warning_line(f"{outside}; {escape_unprintable(names[-1])} is false for them"))

    extra_columns = {name: pa.array(column) for name, column in zip(names, columns, strict=True)}
    if callable(target):
        target(align_with_file(table, extra_columns))
    else:
        with read_errors(table.file.path):
            write_table(table, target, extra_columns)

    for line in lines:
        report(line)
    return len(rows), summary


def _read_source(
    source: Path | TableFile, settings: Options, data: Data | None, mode: ReadMode, report: Callable[[str], None]
) -> Table:
    """Read the table to predict. If a private mode fails and no decimal mark is declared, infer the format instead."""
    mapping = ColumnMapping()
    if data is not None and data.source == "table":
        mapping = ColumnMapping(data)

    try:
        return read_table(source, settings, mapping, mode, needs_label=False)
    except OperatorError as error:
        if mode is ReadMode.INFERRED or mapping.decimal:
            raise
        # Predictions stay at the site, so the rows may settle what node.toml does not.
        table = read_table(source, settings, mapping, ReadMode.INFERRED, needs_label=False)
        report(warning_line(f"the format was inferred from the rows, unlike in private training: {error}"))
        return table


def _classify(outputs: Tensor, threshold: float | None) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return each row's predicted class index, and the rounded probabilities [rows, classes]."""
    probabilities = torch.softmax(outputs, dim=1).numpy()
    rounded = probabilities.astype(np.float64).round(PROBABILITY_DECIMALS)
    if threshold is None:
        return probabilities.argmax(axis=1), rounded
    return predict_classes(outputs, threshold).numpy(), rounded


def _forward(network: nn.Module, rows: Tensor, settings: Options) -> Tensor:
    """Return the network's outputs, in batches whose memory does not depend on the width of the encoded rows."""
    if settings.model == "trees":
        width = rows.shape[1]
    else:
        layer_widths = [Encoder(settings).width, *settings.hidden]
        width = max(layer_widths)
    fitting_rows = max(1, _BATCH_VALUES // width)
    batch_size = min(_MAX_BATCH_ROWS, fitting_rows)

    with torch.inference_mode():
        num_outputs = network(rows[:1]).shape[1]
        # Allocated at once: small results between the large activations would keep freed memory from being reused.
        outputs = torch.empty(len(rows), num_outputs)
        for start in range(0, len(rows), batch_size):
            batch = slice(start, start + batch_size)
            outputs[batch] = network(rows[batch])
    return outputs


def _shift_warnings(rows: Tensor, settings: Options, model: bytes) -> Iterator[str]:
    """Yield a warning for each numeric feature that stands apart from the training rows of all sites."""
    count = len(settings.numbers)
    pooled = read_statistics(model)
    if not len(rows) or pooled is None or pooled.shape[1] < 2 * count:
        return

    # The first ``count`` columns are the features, and the next ``count`` are their logarithms.
    numbers = Encoder(settings).numbers(rows).numpy()
    sums = ColumnSums.from_table(numbers)
    comparisons = compare_columns(sums, pooled[:, : 2 * count], is_included=False)
    for name, values, logarithms in zip(settings.numbers, comparisons[:count], comparisons[count:], strict=False):
        if values and is_outlying(values, logarithms):
            yield (
                f"{escape_unprintable(name)} has a mean of {values.mean:.5g} here and {values.other_mean:.5g} in "
                "training; check its unit, and whether dates were saved as numbers"
            )


def _unit_warnings(table: Table, settings: Options) -> Iterator[str]:
    """Yield a warning if the predictions have another unit than the target has in this site's files."""
    for column in settings.cohort.sources(settings.label):
        unit = table.mapping.expectation(column).unit
        conversion = table.mapping.conversions(column).get(unit or "")
        if conversion and (conversion.scale != 1 or conversion.offset):
            yield escape_unprintable(f"the predictions use {column} in {unit}, but this site's files have another unit")


def _unused_names(wanted: Iterable[str], existing: Iterable[str]) -> list[str]:
    """Return the wanted names, each with a number appended if it is taken."""
    taken = set(map(normalize_value, existing))
    names = []
    for name in wanted:
        candidate = name
        number = 1
        while normalize_value(candidate) in taken:
            number += 1
            candidate = f"{name}_{number}"
        taken.add(normalize_value(candidate))
        names.append(candidate)
    return names


def _renaming_warnings(wanted: Iterable[str], names: Iterable[str]) -> Iterator[str]:
    for old, new in zip(wanted, names, strict=True):
        if old != new:
            yield escape_unprintable(f"the name {old} is taken, so the new column is {new}")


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
    is_unknown_value = np.array([value not in classes and not is_missing(value) for value in values])
    if unknown := is_unknown_value[indices[table.in_cohort]].sum():
        label = escape_unprintable(settings.label)
        yield warning_line(f"{unknown} values of {label} are not classes of the study, and count as missing")

    class_by_value = np.array([classes.get(value, -1) for value in values])
    labels = class_by_value[indices]
    if (labels[table.in_cohort] < 0).all():
        return

    comparison = find_trained(identify_predicted(table, settings, features.numpy(), labels))
    labels[~table.in_cohort] = -1
    yield from leave_out_trained(labels, comparison, noun="rows")
    if (labels < 0).all():
        return

    yield f"at the threshold {threshold:g}:"
    for metric, class_index in (("sensitivity", 1), ("specificity", 0)):
        has_class = labels == class_index
        rows = has_class.sum()
        correct = (predicted[has_class] == class_index).sum()
        rate = "unknown"
        if rows:
            percent = 100 * correct / rows
            rate = f"{percent:5.1f} %"
        class_name = escape_unprintable(settings.classes[class_index])
        yield f"  {metric} {rate} ({correct} of {rows} rows with {class_name})"


def _regression_columns(outputs: Tensor) -> tuple[list[NDArray[np.float32]], dict[str, float]]:
    """Return the predictions and the bounds of their intervals as three columns, and the summary of ``predict``."""
    predicted, low, high = to_predictions(outputs).numpy().T
    total = float(predicted.sum(dtype=np.float64))
    summary = {"predicted total": total, "predicted mean": total / len(outputs)}
    rounded = {name: float(f"{value:.{_SIGNIFICANT_DIGITS}g}") for name, value in summary.items()}
    return [predicted, low, high], rounded


def _load_network(settings: Options, model: bytes) -> nn.Module:
    if settings.model == "trees":
        trees = load_model(settings, model)
        verify_constraints(trees.forest, settings.monotone, settings.numbers)
        return trees

    network = build_network(settings)
    arrays = parse_model(model, read_network_layout(model))
    state = {name: torch.from_numpy(arrays[name].copy()) for name in network.state_dict()}
    network.load_state_dict(state)
    return network.train(mode=False)
