"""Update compression by quantization with error feedback. Pure and deterministic.

``float32`` sends the weights unchanged. ``float16`` and ``int8`` send the delta from the base model, divided by a
per-tensor scale that maps the largest absolute delta to the largest quantized value. Deltas are small, so the same
number of bits represents them more precisely than the weights. The scale also prevents overflow and underflow in
float16.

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

from appliance.aggregation.lazy_arrays import Combined, Numbers, Values, Weights, in_memory, parts
from appliance.aggregation.serialization import Array, Arrays, parse, serialise
from appliance.aggregation.strategy import check_layout
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import RemoteError
from appliance.common.model_metadata import Encoding, ModelLayout, TensorLayout

SCALES = "__scales__"
"""Name of the float32 tensor with one scale per tensor, in layout order. No model uses this name."""

_FLOAT32 = np.finfo(np.float32)


@dataclass(frozen=True, slots=True)
class _Form:
    """The number format of quantized deltas.

    Attributes:
        dtype_name: the safetensors name of ``dtype``.
        max_value: the largest absolute value used. For float16 it is the largest power of two, so division is exact.
    """

    word: str
    type: np.dtype[Any]
    largest: float


_FORMS: dict[Encoding, _Form] = {
    "float16": _Form("F16", np.dtype(np.float16), 2.0**15),
    "int8": _Form("I8", np.dtype(np.int8), 127.0),
}


def encoded_layout(layout: ModelLayout, encoding: Encoding) -> ModelLayout:
    """Return the layout of an encoded update. Layout and length do not depend on the update's values."""
    if encoding == "float32":
        return layout
    word = _FORMS[encoding].word
    values = [TensorLayout(tensor.name, word, tensor.shape) for tensor in layout]
    scales = TensorLayout(SCALES, "F32", (len(layout),))
    return tuple(sorted([scales, *values], key=lambda tensor: tensor.name))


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
        return serialise(arrays, layout), None
    check_layout(layout)
    form = _FORMS[encoding]
    scales = np.empty(len(layout), np.float32)
    encoded: dict[str, NDArray[Any]] = {SCALES: scales}
    lost: Arrays = {}
    for place, tensor in enumerate(layout):
        name, shape = tensor.name, tensor.shape
        wanted = _Wanted(arrays[name], base[name], None if residual is None else residual[name])
        values, scales[place], rest = _rounded(wanted, form)
        encoded[name], lost[name] = values.reshape(shape), rest.reshape(shape)
    return serialise(encoded, encoded_layout(layout, encoding)), lost


@dataclass(frozen=True, slots=True)
class Encoded:
    """A received update that has passed ``parse_encoded``.

    Attributes:
        values: each tensor's encoded values, as views into the received bytes.
        scales: each tensor's scale; empty for ``float32``.
    """

    values: Mapping[str, Values]
    scales: Mapping[str, float]

    def elsewhere(self, move: Callable[[NDArray[Any]], Values]) -> "Encoded":
        """Return a copy with ``transform`` applied to each array, for example to read it from a file instead."""
        return Encoded({name: move(np.asarray(values)) for name, values in self.values.items()}, self.scales)

    def restored(self, base: Weights) -> dict[str, Numbers]:
        """Return the update's weights, which are decoded lazily, chunk by chunk.

        Args:
            base: the finite weights of the base model. Ignored for ``float32``.
        """
        if not self.scales:
            return dict(self.values)
        return {
            name: Combined(base[name], self.values[name], functools.partial(_sum, scale))
            for name, scale in self.scales.items()
        }


def check(content: bytes | memoryview, layout: ModelLayout, encoding: Encoding) -> Encoded:
    """Parse and validate an update from another node, without copying it.

    Args:
        content: the complete encoded update.
        layout: float32 tensors only.
        encoding: the round's encoding.

    Raises:
        RemoteError: the tensors do not match ``encoded_layout`` exactly, or a scale or a value is out of range.
    """
    if encoding == "float32":
        return Encoded(in_memory(parse_update(content, layout)), {})
    form = _FORMS[encoding]
    encoded: Mapping[str, NDArray[Any]] = parse(content, encoded_layout(layout, encoding))
    scales = encoded[SCALES]
    if not bool((np.isfinite(scales) & (scales >= 0)).all()):
        raise RemoteError("a scale of the update is negative or not finite")
    for tensor in layout:
        if not _is_in_range(encoded[tensor.name], form.largest):
            raise RemoteError(f"the tensor {tensor.name} holds a value beyond {form.largest:g}")
    return Encoded(
        {tensor.name: encoded[tensor.name].reshape(-1) for tensor in layout},
        {tensor.name: float(scale) for tensor, scale in zip(layout, scales, strict=True)},
    )


class _Wanted:
    """One tensor's delta plus its residual. Computed in float64, so it is finite for all finite float32 inputs."""

    def __init__(self, after: Array, before: Array, residual: Array | None) -> None:
        if not after.shape == before.shape == (after.shape if residual is None else residual.shape):
            raise ValueError("the weights, the base and the residual differ in shape")
        self._after, self.before = after.reshape(-1), before.reshape(-1)
        self._residual = None if residual is None else residual.reshape(-1)
        self.count = self._after.size

    def part(self, part: slice) -> NDArray[np.float64]:
        """Compute one chunk."""
        wanted = self._after[part].astype(np.float64)
        wanted -= self.before[part]
        if self._residual is not None:
            wanted += self._residual[part]
        return wanted

    def largest(self) -> float:
        """Return the largest absolute value, or 0 for an empty tensor."""
        return max((float(np.abs(self.part(part)).max()) for part in parts(self.count)), default=0.0)


def _rounded(wanted: _Wanted, form: _Form) -> tuple[NDArray[Any], np.float32, Array]:
    """Return the quantized values, their scale, and the residual."""
    scale = np.float32(wanted.largest() / form.largest)
    if scale < _FLOAT32.tiny:
        scale = np.float32(0.0)  # not every CPU can divide by a subnormal, so the whole delta becomes residual
    values, rest = np.zeros(wanted.count, form.type), np.empty(wanted.count, np.float32)
    for part in parts(wanted.count):
        exact, before = wanted.part(part), wanted.before[part]
        if scale:
            scaled = exact / float(scale)
            values[part] = np.rint(scaled) if form.type.kind == "i" else scaled
        sent = _sum(float(scale), before, values[part]).astype(np.float64) - before
        rest[part] = exact - sent
    return values, scale, rest


def _sum(scale: float, before: NDArray[np.float32], values: NDArray[Any]) -> NDArray[np.float32]:
    """Return the base plus the scaled delta, rounded once to float32.

    The result is clipped to the float32 range, so it is never infinite. Clipping gives an attacker no advantage: an
    update may contain the largest float32 anyway.
    """
    exact = values.astype(np.float64)
    exact *= scale
    exact += before
    return np.clip(exact, _FLOAT32.min, _FLOAT32.max, out=exact).astype(np.float32)


def _is_in_range(values: NDArray[Any], largest: float) -> bool:
    """Return whether all values are within +-``limit``. NaN fails, because every comparison with it is false."""
    return values.size == 0 or bool(-largest <= values.min() and values.max() <= largest)
