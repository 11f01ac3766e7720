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

from appliance.aggregation.serialization import network_in, parse_model
from appliance.common.settings import Data
from appliance.trainer.personalization import ensemble
from appliance.trainer.personalization.ensemble import EnsembleModule, PersonalizedModel
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.feature_encoder import rows_of
from appliance.trainer.tabular.options import Options, parse
from appliance.trainer.tabular.regression import answers
from appliance.trainer.tabular.table import Table
from appliance.trainer.tabular.task import network_of

_AT_ONCE = 10_000
_DIGITS = 7
"""Significant decimal digits reported for a float32."""


def predict(
    options: Mapping[str, object],
    model: bytes,
    source: Path,
    target: Path,
    data: Data | None = None,
    *,
    own: PersonalizedModel | None = None,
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
    settings = parse(options)
    table = Table(
        source, settings.numbers, naming=ColumnMapping(data) if data is not None and data.source == "table" else None
    )
    rows = torch.from_numpy(rows_of(table, settings))
    network = _loaded(settings, model)
    if own is not None:
        network = EnsembleModule(
            network, ensemble.network_of(own.kind, own.model, functools.partial(_loaded, settings)), own.part
        )
    with torch.inference_mode():
        outputs = torch.cat([network(some) for some in torch.split(rows, _AT_ONCE)])
    said, figures = (_classes if settings.classes else _amounts)(outputs, settings)
    table.write(target, {f"{settings.label}_{name}": pa.array(column) for name, column in said.items()})
    return len(rows), figures


def _classes(outputs: Tensor, settings: Options) -> tuple[dict[str, NDArray[Any]], dict[str, float]]:
    likely, names = torch.softmax(outputs, dim=1).numpy(), np.array(settings.classes)
    said = {"predicted": names[likely.argmax(1)]}
    said |= {name: likely[:, place].round(6) for place, name in enumerate(names)}
    counts = np.bincount(likely.argmax(1), minlength=len(names)).tolist()
    return said, dict(zip(settings.classes, counts, strict=True))


def _amounts(outputs: Tensor, _: Options) -> tuple[dict[str, NDArray[Any]], dict[str, float]]:
    said = dict(zip(("predicted", "low", "high"), answers(outputs).numpy().T, strict=True))
    total = float(said["predicted"].sum(dtype=np.float64))
    figures = {"predicted total": total, "predicted mean": total / len(outputs)}
    return said, {name: float(f"{value:.{_DIGITS}g}") for name, value in figures.items()}


def _loaded(settings: Options, model: bytes) -> nn.Module:
    network = network_of(settings)
    arrays = parse_model(model, network_in(model))
    network.load_state_dict({name: torch.from_numpy(arrays[name].copy()) for name in network.state_dict()})
    return network.train(mode=False)
