"""Update compression by quantization with error feedback. Pure and deterministic.

``float32`` sends the weights unchanged. ``float16`` and ``int8`` send the delta from the base model, divided by a
per-tensor scale that maps the largest absolute delta to the largest quantized value. Deltas are small, so the same
number of bits represents them more precisely than the weights. The scale also prevents overflow and underflow in
float16. A tensor with the role ``counter`` is sent unchanged, with a scale of 0.

The quantization error of an update is its residual. The sender adds it to its next delta before quantizing (error
feedback: Seide et al. 2014, "1-Bit Stochastic Gradient Descent", section 3), so the error is delayed rather than lost.
Without error feedback, biased rounding errors accumulate and training may not converge (Karimireddy et al. 2019, "Error
Feedback Fixes SignSGD and other Gradient Compression Schemes").
"""

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.lazy_arrays import (
    CombinedArray,
    LazyArray,
    LazyFloatArray,
    Weights,
    chunk_slices,
    flatten_arrays,
)
from appliance.aggregation.serialization import Array, Arrays, parse, serialize
from appliance.aggregation.strategies.strategy import check_layout
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import RemoteError
from appliance.protocol.model_metadata import Encoding, ModelLayout, TensorLayout

SCALES_TENSOR = "__scales__"
"""Name of the float32 tensor with one scale per tensor, in layout order. No model uses this name."""

_FLOAT32 = np.finfo(np.float32)


@dataclass(frozen=True, slots=True)
class _Format:
    """The number format of quantized deltas.

    Attributes:
        dtype_name: the safetensors name of ``dtype``.
        max_value: the largest absolute value used. For float16 it is the largest power of two, so division is exact.
    """

    dtype_name: str
    dtype: np.dtype[Any]
    max_value: float


_FORMATS: dict[Encoding, _Format] = {
    "float16": _Format(dtype_name="F16", dtype=np.dtype(np.float16), max_value=2.0**15),
    "int8": _Format(dtype_name="I8", dtype=np.dtype(np.int8), max_value=127.0),
}


def encoded_layout(layout: ModelLayout, encoding: Encoding) -> ModelLayout:
    """Return the layout of an encoded update. Layout and length do not depend on the update's values."""
    if encoding == "float32":
        return layout

    dtype_name = _FORMATS[encoding].dtype_name
    values = []
    for tensor in layout:
        dtype = "F32" if _is_exact(tensor) else dtype_name
        values.append(TensorLayout(name=tensor.name, dtype=dtype, shape=tensor.shape))
    scales = TensorLayout(name=SCALES_TENSOR, dtype="F32", shape=(len(layout),))
    return tuple(sorted([scales, *values], key=lambda tensor: tensor.name))


def _is_exact(tensor: TensorLayout) -> bool:
    return tensor.role == "counter"


def encode(
    arrays: Mapping[str, Array],
    base: Mapping[str, Array],
    layout: ModelLayout,
    encoding: Encoding,
    residual: Mapping[str, Array] | None = None,
) -> tuple[bytes, Arrays | None]:
    """Encode an update. Return its bytes, and the residual to carry forward if the update is aggregated.

    The same arguments give the same bytes on every machine.

    Args:
        arrays: the trained weights, as finite float32 tensors matching the layout.
        base: the weights that training started from. Ignored for ``float32``.
        layout: float32 tensors only.
        residual: finite float32 tensors matching the layout, or None. Ignored for ``float32``, which is lossless.

    Returns:
        safetensors bytes in ``encoded_layout``, and the new residual: finite float32 tensors, or None for ``float32``.

    Raises:
        ValueError: the tensors do not match the layout.
    """
    if encoding == "float32":
        return serialize(arrays, layout), None

    check_layout(layout)
    number_format = _FORMATS[encoding]
    scales = np.zeros(len(layout), np.float32)
    encoded: dict[str, NDArray[Any]] = {SCALES_TENSOR: scales}
    new_residual: Arrays = {}

    for index, tensor in enumerate(layout):
        name = tensor.name
        if _is_exact(tensor):
            encoded[name] = arrays[name]
            new_residual[name] = np.zeros(tensor.shape, np.float32)
            continue

        tensor_residual = None if residual is None else residual[name]
        delta = _CorrectedDelta(trained=arrays[name], base=base[name], residual=tensor_residual)
        values, scale, error = _quantize(delta, number_format, keeps_sign=tensor.role == "statistic")
        scales[index] = scale
        encoded[name] = values.reshape(tensor.shape)
        new_residual[name] = error.reshape(tensor.shape)

    return serialize(encoded, encoded_layout(layout, encoding)), new_residual


@dataclass(frozen=True, slots=True)
class EncodedUpdate:
    """A received update that has passed ``parse_encoded``.

    Attributes:
        values: each tensor's encoded values, as views into the received bytes.
        scales: each quantized tensor's scale; empty for ``float32``.
    """

    values: Mapping[str, LazyArray]
    scales: Mapping[str, float]

    def map_arrays(self, transform: Callable[[NDArray[Any]], LazyArray]) -> "EncodedUpdate":
        """Return a copy with ``transform`` applied to each array, for example to read it from a file instead."""
        transformed = {name: transform(np.asarray(values)) for name, values in self.values.items()}
        return EncodedUpdate(values=transformed, scales=self.scales)

    def decode(self, base: Weights) -> dict[str, LazyFloatArray]:
        """Return the update's weights, which are decoded lazily, chunk by chunk.

        Args:
            base: the finite weights of the base model. Ignored for ``float32``.
        """
        weights: dict[str, LazyFloatArray] = dict(self.values)
        for name, scale in self.scales.items():
            dequantize = functools.partial(_dequantize, scale)
            weights[name] = CombinedArray(base=base[name], update=self.values[name], combine=dequantize)
        return weights


def parse_encoded(content: bytes | memoryview, layout: ModelLayout, encoding: Encoding) -> EncodedUpdate:
    """Parse and validate an update from another node, without copying it.

    Args:
        content: the complete encoded update.
        layout: float32 tensors only.
        encoding: the round's encoding.

    Raises:
        RemoteError: the tensors do not match ``encoded_layout`` exactly, or a scale or a value is out of range.
    """
    if encoding == "float32":
        arrays = parse_update(content, layout)
        return EncodedUpdate(values=flatten_arrays(arrays), scales={})

    number_format = _FORMATS[encoding]
    encoded: Mapping[str, NDArray[Any]] = parse(content, encoded_layout(layout, encoding))
    scales = encoded[SCALES_TENSOR]
    is_valid_scale = np.isfinite(scales) & (scales >= 0)
    if not is_valid_scale.all():
        raise RemoteError("a scale of the update is negative or not finite")
    for tensor in layout:
        limit = float(_FLOAT32.max) if _is_exact(tensor) else number_format.max_value
        if not _is_in_range(encoded[tensor.name], limit):
            raise RemoteError(f"the tensor {tensor.name} holds a value beyond {limit:g}")

    return EncodedUpdate(
        values={tensor.name: encoded[tensor.name].reshape(-1) for tensor in layout},
        scales={
            tensor.name: float(scale) for tensor, scale in zip(layout, scales, strict=True) if not _is_exact(tensor)
        },
    )


class _CorrectedDelta:
    """One tensor's delta plus its residual. Computed in float64, so it is finite for all finite float32 inputs."""

    def __init__(self, trained: Array, base: Array, residual: Array | None) -> None:
        residual_differs = residual is not None and residual.shape != base.shape
        if trained.shape != base.shape or residual_differs:
            raise ValueError("the weights, the base and the residual differ in shape")

        self.trained = trained.reshape(-1)
        self.base = base.reshape(-1)
        self._residual = None if residual is None else residual.reshape(-1)
        self.size = self.trained.size

    def read(self, chunk: slice) -> NDArray[np.float64]:
        """Compute one chunk."""
        delta = self.trained[chunk].astype(np.float64)
        delta -= self.base[chunk]
        if self._residual is not None:
            delta += self._residual[chunk]
        return delta

    def max_abs(self) -> float:
        """Return the largest absolute value, or 0 for an empty tensor."""
        chunk_maxima = []
        for chunk in chunk_slices(self.size):
            maximum = np.abs(self.read(chunk)).max()
            chunk_maxima.append(float(maximum))
        return max(chunk_maxima, default=0.0)


def _quantize(
    delta: _CorrectedDelta, number_format: _Format, *, keeps_sign: bool
) -> tuple[NDArray[Any], np.float32, Array]:
    """Return the quantized values, their scale, and the residual.

    Args:
        keeps_sign: whether the tensor may hold variances, which rounding must not make negative.
    """
    scale = np.float32(delta.max_abs() / number_format.max_value)
    if scale < _FLOAT32.tiny:
        scale = np.float32(0.0)  # not every CPU can divide by a subnormal, so the whole delta becomes residual

    values = np.zeros(delta.size, number_format.dtype)
    residual = np.empty(delta.size, np.float32)
    for chunk in chunk_slices(delta.size):
        exact = delta.read(chunk)
        base = delta.base[chunk]
        if scale:
            scaled = exact / float(scale)
            is_integer_format = number_format.dtype.kind == "i"
            values[chunk] = np.rint(scaled) if is_integer_format else scaled
            if keeps_sign:
                _prevent_sign_flips(values[chunk], trained=delta.trained[chunk], base=base, scale=float(scale))

        decoded = _dequantize(float(scale), base, values[chunk]).astype(np.float64)
        decoded -= base
        residual[chunk] = exact - decoded
    return values, scale, residual


def _prevent_sign_flips(values: NDArray[Any], *, trained: Array, base: Array, scale: float) -> None:
    """Shrink, in place, each quantized delta that decodes to a negative weight only because of rounding or a residual.

    The new delta subtracts a fraction of the base: nearly all of it or, if the result is still negative, nothing.
    """
    is_nonnegative = (trained >= 0) & (base >= 0)
    # Integers are truncated towards zero. The margin of 0.002 exceeds float16's rounding error, except near 0.
    for fraction in (0.998, 0.0):
        decodes_negative = _dequantize(scale, base, values) < 0
        is_flipped = is_nonnegative & decodes_negative
        values[is_flipped] = base[is_flipped].astype(np.float64) * (-fraction / scale)


def _dequantize(scale: float, base: NDArray[np.float32], values: NDArray[Any]) -> NDArray[np.float32]:
    """Return the base plus the scaled delta, rounded once to float32.

    The result is clipped to the float32 range, so it is never infinite. Clipping gives an attacker no advantage: an
    update may contain the largest float32 anyway.
    """
    exact = values.astype(np.float64)
    exact *= scale
    exact += base
    np.clip(exact, _FLOAT32.min, _FLOAT32.max, out=exact)
    return exact.astype(np.float32)


def _is_in_range(values: NDArray[Any], limit: float) -> bool:
    """Return whether all values are within +-``limit``. NaN fails, because every comparison with it is false."""
    if values.size == 0:
        return True
    return bool(-limit <= values.min() and values.max() <= limit)
