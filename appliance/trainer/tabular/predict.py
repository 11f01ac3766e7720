"""Batch prediction: applies a model to a table and writes each row with its prediction."""

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from appliance.aggregation.serialization import parse_model, read_network_layout
from appliance.common.settings import Data
from appliance.trainer.personalization import ensemble
from appliance.trainer.personalization.ensemble import EnsembleModule, PersonalizedModel
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.feature_encoder import feature_matrix
from appliance.trainer.tabular.options import Options, parse_options
from appliance.trainer.tabular.regression import to_predictions
from appliance.trainer.tabular.table import Table
from appliance.trainer.tabular.task import build_network

_BATCH_SIZE = 10_000
_SIGNIFICANT_DIGITS = 7
"""Significant decimal digits reported for a float32."""


def predict(
    options: Mapping[str, object],
    model: bytes,
    source: Path,
    target: Path,
    data: Data | None = None,
    *,
    personalized: PersonalizedModel | None = None,
) -> tuple[int, dict[str, float]]:
    """Write the rows of ``source`` to ``target``, with the model's predictions as additional columns.

    For classification these are the predicted class and the class probabilities; for regression, the predicted mean
    and the bounds of the prediction interval.

    Args:
        data: provides this site's mapping of column names and values.
        personalized: this site's local model, which is ensembled with ``model``.

    Returns:
        The number of rows, and a summary: the number of rows per predicted class, or the sum and the mean of the
        predicted values.

    Raises:
        OperatorError: a feature column is missing, or a file can't be read or written.
    """
    settings = parse_options(options)
    table = Table(
        source, settings.numbers, mapping=ColumnMapping(data) if data is not None and data.source == "table" else None
    )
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
    with torch.inference_mode():
        outputs = torch.cat([network(batch) for batch in torch.split(rows, _BATCH_SIZE)])
    columns, summary = (_classification_columns if settings.classes else _regression_columns)(outputs, settings)
    table.write(target, {f"{settings.label}_{name}": pa.array(column) for name, column in columns.items()})
    return len(rows), summary


def _classification_columns(outputs: Tensor, settings: Options) -> tuple[dict[str, NDArray[Any]], dict[str, float]]:
    probabilities, names = torch.softmax(outputs, dim=1).numpy(), np.array(settings.classes)
    columns = {"predicted": names[probabilities.argmax(1)]}
    columns |= {name: probabilities[:, index].round(6) for index, name in enumerate(names)}
    counts = np.bincount(probabilities.argmax(1), minlength=len(names)).tolist()
    return columns, dict(zip(settings.classes, counts, strict=True))


def _regression_columns(outputs: Tensor, _: Options) -> tuple[dict[str, NDArray[Any]], dict[str, float]]:
    columns = dict(zip(("predicted", "low", "high"), to_predictions(outputs).numpy().T, strict=True))
    total = float(columns["predicted"].sum(dtype=np.float64))
    summary = {"predicted total": total, "predicted mean": total / len(outputs)}
    return columns, {name: float(f"{value:.{_SIGNIFICANT_DIGITS}g}") for name, value in summary.items()}


def _load_network(settings: Options, model: bytes) -> nn.Module:
    network = build_network(settings)
    arrays = parse_model(model, read_network_layout(model))
    network.load_state_dict({name: torch.from_numpy(arrays[name].copy()) for name in network.state_dict()})
    return network.train(mode=False)
