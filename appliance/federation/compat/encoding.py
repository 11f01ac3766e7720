"""The secure aggregation encoding of protocol 1, used until an upgrade from 0.2 is finalized. It must not change.

An input vector consists of integers modulo 2^32: a header, then the quantized deltas. The header holds the update's
weight in samples, the constant 1 (whose sum counts the contributors), and the site's statistics, split into 16-bit
digits. All tensors have one absolute range, so large changes are clipped and small ones are lost.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.lazy_arrays import chunk_slices, flatten_arrays
from appliance.aggregation.serialization import Array, element_count, parse_model, read_metadata, read_network_layout
from appliance.aggregation.update_size import CHUNK_SIZE
from appliance.aggregation.update_validation import parse_update
from appliance.aggregation.wide_ring import Words
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.zero_copy import Buffer
from appliance.federation.compat import wide_integers
from appliance.federation.secagg.decoding import (
    MAX_SAMPLES_KEY,
    DecodedSum,
    InvalidSumError,
    ReadWords,
    apply_strategy,
    with_column_sums,
)
from appliance.federation.storage.models import PendingUpdate
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import MAX_SAMPLES

CLIPPING_RANGE = 8.0
"""Each parameter's change in one round is clipped to plus or minus this value."""
_INT32_MAX = 2**31 - 1
MAX_QUANTIZATION_STEP = 1e-4
"""The coarsest quantization step that a site accepts. Training changes a weight by about this much."""
_MAGNITUDES = len(str(MAX_SAMPLES))
"""Size of the one-hot vector in which a site reports the order of magnitude of its sample count."""
_WEIGHT_DIGITS, _CONTRIBUTOR_DIGITS = 4, 1
"""The number of 16-bit digits in the first two header fields: the update's weight and the contributor count."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Quantizer:
    """The quantization scale of one round.

    Attributes:
        sites: the number of updates to be summed. The scale ensures that their sum cannot overflow.
        max_samples: the maximum weight of an update. Larger sample counts are capped at this value.
    """

    sites: int
    max_samples: int

    def weight(self, samples: int) -> int:
        """Return an update's weight: its sample count, rounded down and capped."""
        return min(round_down_count(samples), self.max_samples)

    def step(self, samples: int) -> float:
        """Return the quantization step for a site with this many training samples."""
        return CLIPPING_RANGE / self._target_range * (self.max_samples / self.weight(samples))

    def quantize(self, update: NDArray[np.float32], base: NDArray[np.float32], samples: int) -> Words:
        """Clip the delta from the base, multiply it by ``weight / max_samples``, and quantize it."""
        delta = np.clip(update.astype(np.float64) - base, -CLIPPING_RANGE, CLIPPING_RANGE)
        delta *= self._target_range / CLIPPING_RANGE * (self.weight(samples) / self.max_samples)
        return np.rint(delta).astype(np.int32).view(np.uint32)

    def dequantize_mean(self, total: Words, samples: int) -> NDArray[np.float64]:
        """Return the weighted mean of the deltas.

        Args:
            total: the sum of the results of ``quantize``.
            samples: the sum of the updates' weights.
        """
        scale = CLIPPING_RANGE * self.max_samples / (self._target_range * samples)
        return total.view(np.int32).astype(np.float64) * np.float64(scale)

    @property
    def _target_range(self) -> int:
        return _INT32_MAX // self.sites


def check_scale(record: PendingUpdate, plan: RoundPlan, base: bytes, sites: int) -> None:
    """Raise OperatorError if another site claims so many samples that quantization would erase this update."""
    max_samples = read_max_samples(base)
    step = Quantizer(sites, max_samples).step(record.samples)
    if plan.kind == "train" and step > MAX_QUANTIZATION_STEP:
        raise OperatorError(
            f"this site is not taking part in {plan.study.name}: a site reports up to {max_samples} training rows, "
            f"so this update from {record.samples} rows would be quantized in steps of {step:.1g}; "
            "finalize the upgrade: p2pfl-node member finalize"
        )


def input_vector(record: PendingUpdate, plan: RoundPlan, base: bytes, sites: int) -> Iterator[Words]:
    """Yield an update's unmasked input vector, chunk by chunk."""
    quantizer = Quantizer(sites, read_max_samples(base))
    weight = round_down_count(record.samples) if plan.kind != "train" else quantizer.weight(record.samples)
    if plan.kind == "describe":
        statistics = _encode_magnitude(weight) + record.counts
    else:
        statistics = _empty_counts(plan).parsed(record.counts).encode()  # release 0.1 stored a shorter format
    yield wide_integers.to_digits(
        weight.to_bytes(2 * _WEIGHT_DIGITS, "little") + (1).to_bytes(2 * _CONTRIBUTOR_DIGITS, "little") + statistics
    )
    if plan.kind != "train":
        return
    layout = read_network_layout(base)
    weights, base_weights = parse_update(record.weights, layout), parse_model(base, layout)
    clipped = dict[str, int]()
    for tensor in layout:
        trained, initial = weights[tensor.name].reshape(-1), base_weights[tensor.name].reshape(-1)
        for chunk in chunk_slices(trained.size, CHUNK_SIZE):
            if count := np.count_nonzero(np.abs(trained[chunk] - initial[chunk]) > CLIPPING_RANGE):
                clipped[tensor.name] = clipped.get(tensor.name, 0) + int(count)
            yield quantizer.quantize(trained[chunk], initial[chunk], record.samples)
    if clipped:
        log.warning(
            "%s: %d parameters of the model (in %s) changed by more than %g in one round, and were "
            "clipped; finalize the upgrade to end this: p2pfl-node member finalize",
            plan.study.name,
            sum(clipped.values()),
            ", ".join(sorted(clipped)[:3]),
            CLIPPING_RANGE,
            extra={"is_news": True},
        )


def vector_words(plan: RoundPlan, base: Buffer) -> int:
    """Return the length of a round's input vectors."""
    weights = sum(map(element_count, read_network_layout(base))) if plan.kind == "train" else 0
    return _WEIGHT_DIGITS + _CONTRIBUTOR_DIGITS + _statistics_digits(plan) + weights


def decode_sum(plan: RoundPlan, base: bytes, read: ReadWords, sites: int) -> DecodedSum[bytes]:
    """Decode the sum of ``sites`` input vectors. Raises InvalidSumError."""
    samples = int(wide_integers.unsigned_totals(read(_WEIGHT_DIGITS), 2 * _WEIGHT_DIGITS)[0])
    if read(_CONTRIBUTOR_DIGITS)[0] != sites or not 0 < samples <= sites * MAX_SAMPLES:
        raise InvalidSumError(f"it is not the sum of {sites} updates")
    statistics = read(_statistics_digits(plan))
    if plan.kind == "describe":
        return DecodedSum(_apply_statistics(base, statistics, plan), samples)
    model = None
    if plan.kind == "train":
        model = apply_strategy(plan, base, _decode_mean(base, read, Quantizer(sites, read_max_samples(base)), samples))
    try:
        counts = wide_integers.decode_counts(statistics, _empty_counts(plan), sites)
    except RemoteError:
        return DecodedSum(model, samples, has_invalid_statistics=True)
    return DecodedSum(model, samples, counts.metrics(), counts)


def read_max_samples(model: bytes | memoryview) -> int:
    """Read the maximum sample count, which sets the quantization scale of the round that starts from this model."""
    text = read_metadata(model).get(MAX_SAMPLES_KEY, "")
    return int(text) if text.isdecimal() and len(text) <= _MAGNITUDES else MAX_SAMPLES


def _decode_mean(base: bytes, read: ReadWords, quantizer: Quantizer, samples: int) -> dict[str, Array]:
    """Return the weighted mean of the updates as flat tensors."""
    layout = read_network_layout(base)
    base_weights = flatten_arrays(parse_model(base, layout))
    mean = {tensor.name: np.empty(element_count(tensor), np.float32) for tensor in layout}
    for name, values in mean.items():
        for chunk in chunk_slices(values.size, CHUNK_SIZE):
            delta = quantizer.dequantize_mean(read(chunk.stop - chunk.start), samples)
            if np.abs(delta).max() > CLIPPING_RANGE * (1 + 1e-3):
                raise InvalidSumError("its mean is further from the base than any honest update")
            values[chunk] = base_weights[name][chunk] + delta
    return mean


def _apply_statistics(base: bytes, statistics: Words, plan: RoundPlan) -> bytes:
    """Return the base model with the results of a statistics round: column statistics and maximum sample count."""
    magnitudes = np.flatnonzero(statistics[:_MAGNITUDES])
    reported_max = 10 ** int(magnitudes.max()) if magnitudes.size else MAX_SAMPLES
    sums = wide_integers.decode_column_sums(statistics[_MAGNITUDES:], plan.initial.columns)
    return b"".join(with_column_sums(base, sums, min(reported_max, plan.study.aggregation.most_samples)))


def _encode_magnitude(samples: int) -> bytes:
    """One-hot encode the exponent of the smallest power of ten that is at least ``samples``."""
    magnitudes = np.zeros(_MAGNITUDES, "<u2")
    magnitudes[len(str(samples - 1)) if samples > 1 else 0] = 1
    return magnitudes.tobytes()


def _empty_counts(plan: RoundPlan) -> Counts:
    return Counts.empty_for(plan.initial)


def _statistics_digits(plan: RoundPlan) -> int:
    if plan.kind == "describe":
        return _MAGNITUDES + len(ColumnSums.zeros(plan.initial.columns).encode()) // 2
    return len(_empty_counts(plan).encode()) // 2
