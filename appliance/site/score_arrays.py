"""Reads and validates the scores and targets that a script's ``evaluate`` returns."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.counts import IGNORE_INDEX, MAX_EVALUATED_SAMPLES
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import MAX_CLASSES
from appliance.site.scores import Scores

SCORE_NAMES = ("logits", "probabilities", "targets", "persons")
_SUM_TOLERANCE = 0.02
"""How far a sample's probabilities may be from a total of 1. It allows for bfloat16."""
_FLOAT32 = np.finfo(np.float32)

Array = NDArray[Any]


def find_arrays(returned: Mapping[str, Any], samples: int) -> dict[str, Array]:
    """Return the arrays of ``SCORE_NAMES``. A number under such a name is a metric. Raises OperatorError."""
    arrays = {}
    for name in SCORE_NAMES:
        try:
            array = _to_array(returned.get(name))
        except ValueError:
            raise OperatorError(f"the rows of {name} differ in length; join the batches, as torch.cat does") from None

        is_number = array.ndim == 0 or (array.size == 1 and samples != 1)
        if is_number:
            continue
        if len(array) != samples:
            raise OperatorError(
                f"{name} has {len(array)} rows, and val_samples is {samples}: return one row for each validation "
                "sample. Join all batches, and with several processes, gather the rows on rank 0"
            )
        if samples > MAX_EVALUATED_SAMPLES:
            raise OperatorError(
                f"{name} has {samples:,} rows, and the limit is {MAX_EVALUATED_SAMPLES:,}", remedy="use a subset"
            )
        arrays[name] = array
    return arrays


def read_scores(arrays: Mapping[str, Array]) -> Scores:
    """Return the scores of ``find_arrays``. Their logits may have NaN. Raises OperatorError."""
    names = [name for name in ("logits", "probabilities") if name in arrays]
    if len(names) != 1 or "targets" not in arrays:
        raise OperatorError(
            f"evaluate returns {' and '.join(arrays)}: scores need targets, and either logits or probabilities"
        )

    name = names[0]
    values = _read_values(name, arrays[name])
    targets = _read_targets(arrays["targets"], name, values.shape[1])
    if name == "probabilities":
        values = _to_logits(values, are_independent=targets.ndim == 2 or values.shape[1] == 1)
    if values.shape[1] == 1:  # the log-odds of class 1
        values = np.hstack([np.zeros_like(values), values])

    persons = _number_persons(arrays.get("persons", np.arange(len(targets))))
    return Scores(logits=values.clip(_FLOAT32.min, _FLOAT32.max), targets=targets, persons=persons)


def _to_array(value: Any) -> Array:
    if isinstance(value, list | tuple) and value and hasattr(value[0], "detach"):
        return np.array([_to_array(row) for row in value])
    if hasattr(value, "detach"):  # a PyTorch tensor
        value = value.detach().cpu()
        if value.is_floating_point():
            value = value.double()  # NumPy lacks bfloat16
        value = value.numpy()
    return np.asarray(value)


def _read_values(name: str, array: Array) -> NDArray[np.float64]:
    """Return the logits or probabilities as [samples, columns]."""
    if array.dtype.kind != "f":
        raise OperatorError(f"{name} has the type {array.dtype}: give floating-point scores, not the predicted classes")
    if array.ndim == 1:
        array = array[:, None]
    if array.ndim != 2 or not 1 <= array.shape[1] <= MAX_CLASSES:
        raise OperatorError(
            f"{name} has the shape {list(array.shape)}: give [samples, classes] with at most {MAX_CLASSES} classes, "
            "or [samples] for class 1 of two. For pixels or tokens, return only metrics"
        )
    return array.astype(np.float64)


def _read_targets(array: Array, scores_name: str, columns: int) -> NDArray[np.int64]:
    if array.shape[1:] == (1,):
        array = array[:, 0]
    if array.shape[1:] not in ((), (columns,)):
        raise OperatorError(
            f"targets has the shape {list(array.shape)}, and {scores_name} has {columns} columns: give each sample's "
            "class as [samples], or its labels as [samples, classes]"
        )
    if array.dtype.kind not in "biuf":
        raise OperatorError(f"targets has the type {array.dtype}: give the classes' numbers, from 0")

    highest = max(columns - 1, 1) if array.ndim == 1 else 1
    invalid = array[~np.isin(array, [IGNORE_INDEX, *range(highest + 1)])]
    if invalid.size:
        raise OperatorError(
            f"targets has the value {invalid[0]:g}: give whole numbers from 0 to {highest}, or {IGNORE_INDEX} for a "
            "missing label"
        )
    return array.astype(np.int64)


def _to_logits(probabilities: NDArray[np.float64], *, are_independent: bool) -> NDArray[np.float64]:
    if ((probabilities < 0) | (probabilities > 1)).any():
        raise OperatorError("probabilities has values outside 0 to 1; if they are logits, return them as logits")

    logits: NDArray[np.float64] = np.log(probabilities.clip(min=_FLOAT32.tiny))
    if are_independent:
        logits -= np.log((1 - probabilities).clip(min=_FLOAT32.tiny))
    elif (np.abs(probabilities.sum(axis=1) - 1) > _SUM_TOLERANCE).any():
        raise OperatorError("a sample's probabilities don't add up to 1; apply softmax over the classes (dim=1)")
    return logits


def _number_persons(identifiers: Array) -> NDArray[np.int64]:
    """Samples without an identifier count as one person."""
    if identifiers.ndim != 1:
        raise OperatorError(f"persons has the shape {list(identifiers.shape)}: give one identifier for each sample")
    if identifiers.dtype.kind == "O":  # None can't be sorted among texts
        identifiers = identifiers.astype(str)
    _, numbers = np.unique(identifiers, return_inverse=True)
    return numbers.astype(np.int64)
