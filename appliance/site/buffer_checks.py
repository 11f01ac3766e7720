"""Check digits, with which sites compare a buffer's first values without sending them.

A hash would not do. Trying all values would invert that of a count or a ratio, and it would tell apart two position
tables that processors have rounded differently. A digit is instead the position of a random projection of the values
within a short period, in sixteenths. It reveals at most four bits, and a site accepts a position slightly beside it.
"""

import hashlib
import math
from collections.abc import Mapping

import numpy as np

from appliance.aggregation.lazy_arrays import chunk_slices
from appliance.aggregation.model_description import BufferCheck
from appliance.aggregation.serialization import Array
from appliance.common.errors import OperatorError

DIFFERING_BUFFER = "differing-buffer"
"""The kind of the error for a buffer whose first values are not those of the starting site."""

_BASE = 16
_PERIOD = 64
"""The first digit's period, as a multiple of the rounding error. A digit then accepts 3 of 32 other values."""
_MIN_VARIED_VALUES = 16
_DIGITS_OF_VARIED = 3
_MAX_SAMPLED_VALUES = 4096
_FLOAT32_EPSILON = 2.0**-23
_EPSILONS = {"float16": 1e-3, "bfloat16": 8e-3}
_MIN_ROUNDING = 1e-5
_MAX_TABLE_ROUNDING = 2e-3


class DifferingBufferError(OperatorError):
    """``name`` is that of the buffer."""

    kind = DIFFERING_BUFFER

    def __init__(self, name: str) -> None:
        super().__init__(
            f"this site's buffer {name} begins with other values than at the site that started the study",
            remedy="if it comes from the data, compute it with federated_sum, or keep it at each site with "
            f'local=["{name}"], and start a new study. If it is random, set a seed just before the script creates it. '
            "If it is pretrained, load the same file",
        )
        self.name = name


def describe_buffer(name: str, values: Array, dtype: str) -> BufferCheck:
    """Return what the starting site tells the members about a buffer, which has ``dtype`` in its network."""
    for fill in (0, 1):
        if (values == fill).all():
            return BufferCheck(fill=fill)

    # A buffer with few distinct values could be guessed from further digits.
    sample = values.reshape(-1)[:: math.ceil(values.size / _MAX_SAMPLED_VALUES)]
    count = _DIGITS_OF_VARIED if len(np.unique(sample)) >= _MIN_VARIED_VALUES else 1

    rounding = _estimate_rounding(values, dtype)
    digits = []
    for index in range(count):
        position = _project(name, values, index) / _period(rounding, index)
        digits.append(math.floor(position * _BASE) % _BASE)
    return BufferCheck(rounding=rounding, digits=tuple(digits))


def require_same_buffers(
    checks: Mapping[str, BufferCheck], buffers: Mapping[str, Array], dtypes: Mapping[str, str]
) -> None:
    """Raise DifferingBufferError unless this site's buffers pass the starting site's checks."""
    for name, check in checks.items():
        if name not in buffers or not _passes(check, name, buffers[name], dtypes[name]):
            raise DifferingBufferError(name)


def _passes(check: BufferCheck, name: str, values: Array, dtype: str) -> bool:
    own_rounding = _estimate_rounding(values, dtype)
    if check.fill is not None:
        return bool(np.allclose(values, check.fill, rtol=own_rounding, atol=_FLOAT32_EPSILON))

    tolerance = max(check.rounding, own_rounding)
    for index, digit in enumerate(check.digits):
        period = _period(check.rounding, index)
        center = (digit + 0.5) / _BASE
        distance = abs(math.remainder(_project(name, values, index) / period - center, 1))
        if distance > 0.5 / _BASE + tolerance / period:
            return False
    return True


def _estimate_rounding(values: Array, dtype: str) -> float:
    """Return the relative error up to which two machines may compute a buffer differently."""
    rounding = max(_MIN_ROUNDING, _EPSILONS.get(dtype, 0.0))
    if values.ndim < 2:
        return rounding

    # In a position table, the error of a frequency is multiplied by the position.
    of_table = min(max(values.shape) * _FLOAT32_EPSILON, _MAX_TABLE_ROUNDING)
    return max(rounding, round(of_table, 5))  # a model's metadata has it as text


def _period(rounding: float, index: int) -> float:
    """The periods differ, so that no factor on all values escapes all digits at once."""
    return _PERIOD * rounding * math.sqrt(index + 1)


def _project(name: str, values: Array, index: int) -> float:
    """Return a number that changes by about as much as the values do, relative to their norm."""
    flat = values.reshape(-1)
    squares = 0.0
    projection = 0.0
    for chunk in chunk_slices(flat.size):
        part = flat[chunk].astype(np.float64)
        # Unlike NumPy's generators, this stream is the same in all versions.
        stream = hashlib.shake_128(f"{name} {index} {chunk.start}".encode()).digest(part.size)
        coefficients = (np.frombuffer(stream, np.uint8) - 127.5) / 128
        squares += float(part @ part)
        projection += float(part @ coefficients)

    if not squares:
        return 0.0
    norm = math.sqrt(squares)
    return math.log(norm) + projection / norm
