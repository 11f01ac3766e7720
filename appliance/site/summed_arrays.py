"""The arrays of one call of ``federated_sum``: their description, their encoding, and their totals."""

import json
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation import exact_sums
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.transcript import MAX_CALL_LENGTH, Contribution, Question, Totals, Transcript

_TOLERANCE = 1e-4
"""The relative difference up to which two runs give the same values. Threads change the order of float32 additions."""


class SummedArrays:
    """One call's values. Raises OperatorError if they can't be summed.

    Attributes:
        number: the call's position in the script's run, from 1.
    """

    def __init__(self, number: int, values: Mapping[str, Any]) -> None:
        if not values:
            raise OperatorError("federated_sum needs named values, as in federated_sum(count=len(x), total=x.sum(0))")
        self.number = number
        self._values = values
        self._arrays = {name: _to_array(name, values[name]) for name in sorted(values)}

    @property
    def description(self) -> str:
        """The names, types and shapes, such as "count=int, total=float[13]"."""
        parts = []
        for name, array in self._arrays.items():
            text = f"{name}={'float' if _is_float(array) else 'int'}"
            if array.ndim:
                text += str(list(array.shape))
            if _labels(self._values[name]):
                text += " with labels"
            parts.append(text)

        description = escape_unprintable(", ".join(parts))
        if len(description) > MAX_CALL_LENGTH:
            return description[: MAX_CALL_LENGTH - 3] + "..."
        return description

    @property
    def digest(self) -> Digest:
        """Covers the call's position, and each array's name, type, shape and labels, but no value."""
        layouts = []
        for name, array in self._arrays.items():
            layouts.append([name, _is_float(array), array.shape, _labels(self._values[name])])
        return compute_digest(json.dumps([self.number, layouts]).encode())

    def contribution(self, transcript: Transcript) -> Contribution:
        """Return this site's input to the sum that follows those of ``transcript``."""
        integers = self._flatten(np.int64)
        floats = self._flatten(np.float64)
        if problem := transcript.find_limit_error(len(integers), len(floats)):
            raise OperatorError(f"federated_sum: {problem}")

        question = Question(digest=self.digest, integers=len(integers), floats=len(floats), call=self.description)
        return Contribution(question=question, numbers=exact_sums.encode_numbers(integers, floats))

    def own_values(self) -> dict[str, Any]:
        """Return the totals of this site alone."""
        return {name: _like(value, self._arrays[name]) for name, value in self._values.items()}

    def read_totals(self, totals: Totals) -> dict[str, Any]:
        """Return the totals of a sum with this call's digest."""
        remaining: dict[bool, NDArray[Any]] = {
            False: np.frombuffer(totals.integers, "<i8"),
            True: np.frombuffer(totals.floats, "<f8"),
        }
        arrays = {}
        for name, array in self._arrays.items():
            is_float = _is_float(array)
            taken, remaining[is_float] = np.split(remaining[is_float], [array.size])
            arrays[name] = taken.reshape(array.shape).copy()
        return {name: _like(value, arrays[name]) for name, value in self._values.items()}

    def encode_values(self) -> bytes:
        """Return this site's values, for ``find_changed``."""
        return b"".join(array.astype("<f8").tobytes() for array in self._arrays.values())

    def find_changed(self, encoded: bytes) -> str:
        """Return the name of a value that differs from an earlier run's by more than rounding; empty if none does."""
        remaining: NDArray[Any] = np.frombuffer(encoded, "<f8")
        for name, array in self._arrays.items():
            earlier, remaining = np.split(remaining, [array.size])
            if len(earlier) != array.size:
                return name

            tolerance = _TOLERANCE if _is_float(array) else 0.0
            # A sum near zero has the rounding errors of its larger terms.
            smallest = tolerance**2 * np.abs(earlier).max(initial=0.0)
            if not np.allclose(array.ravel(), earlier, rtol=tolerance, atol=smallest):
                return name
        return ""

    def _flatten(self, dtype: type[np.generic]) -> NDArray[Any]:
        parts = [array.ravel() for array in self._arrays.values() if array.dtype == dtype]
        return np.concatenate([np.empty(0, dtype), *parts])


def _is_float(array: NDArray[Any]) -> bool:
    return array.dtype.kind == "f"


def _is_tensor(value: object) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def _is_labelled(value: object) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(value, pandas.Series | pandas.DataFrame)


def _labels(value: Any) -> list[list[str]]:
    """Return the labels of a pandas object. Sites that order them differently would add unrelated numbers."""
    if not _is_labelled(value):
        return []
    return [[str(label) for label in axis] for axis in value.axes]


def _to_array(name: str, value: Any) -> NDArray[Any]:
    """Return a value as int64 or float64. Raises OperatorError."""
    if _is_tensor(value):
        value = value.detach().cpu()
        value = value.double() if value.is_floating_point() else value

    if _is_labelled(value):  # nullable columns would become objects
        value = np.array(value.to_numpy().tolist()).reshape(value.shape)

    problem = f"federated_sum: {name} must be a number, or an array or a tensor of numbers"
    try:
        array = np.asarray(value)
    except (TypeError, ValueError):
        raise OperatorError(problem) from None
    if array.dtype.kind not in "biuf":  # boolean, signed integer, unsigned integer, float
        raise OperatorError(problem)

    limit = float(exact_sums.MAX_FLOAT if _is_float(array) else exact_sums.MAX_INTEGER)
    is_in_range = np.abs(array.astype(np.float64)) < limit  # false for NaN
    if not is_in_range.all():
        raise OperatorError(
            f"federated_sum: {name} has a number that is NaN, infinite, or beyond {limit:.0e}",
            remedy="leave out missing values, as np.nansum does, and count the others",
        )
    return array.astype(np.float64 if _is_float(array) else np.int64)


def _like(value: Any, total: NDArray[Any]) -> Any:
    """Return a total as the kind of object that the script has passed."""
    if _is_tensor(value):
        torch = sys.modules["torch"]
        dtype = torch.promote_types(value.dtype, torch.float32) if _is_float(total) else torch.int64
        return torch.from_numpy(total).to(value.device, dtype)
    if _is_labelled(value):
        return type(value)(total, *value.axes)
    return total if total.ndim else total.item()
