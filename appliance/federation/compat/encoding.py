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
from appliance.federation.compat.wide_integers import DIGIT_BYTES
from appliance.federation.secagg.decoding import (
    MAX_SAMPLES_KEY,
    DecodedSum,
    InvalidSumError,
    ReadWords,
    apply_strategy,
    with_column_sums,
)
from appliance.federation.storage.updates import PendingUpdate
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import MAX_SAMPLES, STATISTICS_ROUND, TRAINING_ROUND

CLIPPING_RANGE = 8.0
"""Each parameter's change in one round is clipped to plus or minus this value."""
_MAX_MEAN_CHANGE = CLIPPING_RANGE * (1 + 1e-3)
"""The largest change in a valid mean: the clipping range, with a margin for rounding."""
_INT32_MAX = 2**31 - 1
MAX_QUANTIZATION_STEP = 1e-4
"""The coarsest quantization step that a site accepts. Training changes a weight by about this much."""
_MAGNITUDES = len(str(MAX_SAMPLES))
"""Size of the one-hot vector in which a site reports the order of magnitude of its sample count."""
_WEIGHT_DIGITS = 4
"""The number of 16-bit digits in the first header field, the update's weight."""
_CONTRIBUTOR_DIGITS = 1
"""The number of 16-bit digits in the second header field, the contributor count."""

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
        step_at_max_weight = CLIPPING_RANGE / self._target_range
        return step_at_max_weight * (self.max_samples / self.weight(samples))

    def quantize(self, update: NDArray[np.float32], base: NDArray[np.float32], samples: int) -> Words:
        """Clip the delta from the base, multiply it by ``weight / max_samples``, and quantize it."""
        delta = np.clip(update.astype(np.float64) - base, -CLIPPING_RANGE, CLIPPING_RANGE)
        scale = self._target_range / CLIPPING_RANGE
        relative_weight = self.weight(samples) / self.max_samples
        delta *= scale * relative_weight

        integers = np.rint(delta).astype(np.int32)
        return integers.view(np.uint32)

    def dequantize_mean(self, total: Words, samples: int) -> NDArray[np.float64]:
        """Return the weighted mean of the deltas.

        Args:
            total: the sum of the results of ``quantize``.
            samples: the sum of the updates' weights.
        """
        scale = CLIPPING_RANGE * self.max_samples / (self._target_range * samples)
        integers = total.view(np.int32)
        return integers.astype(np.float64) * np.float64(scale)

    @property
    def _target_range(self) -> int:
        """The largest magnitude of one site's integers for which the sum of all sites fits into int32."""
        return _INT32_MAX // self.sites


def check_scale(record: PendingUpdate, plan: RoundPlan, base: bytes, sites: int) -> None:
    """Raise OperatorError if another site claims so many samples that quantization would erase this update."""
    max_samples = read_max_samples(base)
    step = Quantizer(sites=sites, max_samples=max_samples).step(record.samples)
    if plan.kind == TRAINING_ROUND and step > MAX_QUANTIZATION_STEP:
        raise OperatorError(
            f"this site is not taking part in {plan.study.name}: a site reports up to {max_samples} training rows, "
            f"so this update from {record.samples} rows would be quantized in steps of {step:.1g}; "
            "finalize the upgrade: p2pfl-node member finalize"
        )


def input_vector(record: PendingUpdate, plan: RoundPlan, base: bytes, sites: int) -> Iterator[Words]:
    """Yield an update's unmasked input vector, chunk by chunk."""
    quantizer = Quantizer(sites=sites, max_samples=read_max_samples(base))
    yield _encode_header(record, plan, quantizer)
    if plan.kind == TRAINING_ROUND:
        yield from _encode_deltas(record, plan, base, quantizer)


def _encode_header(record: PendingUpdate, plan: RoundPlan, quantizer: Quantizer) -> Words:
    """Return the digits of the update's weight, the constant 1, and the site's statistics."""
    if plan.kind == TRAINING_ROUND:
        weight = quantizer.weight(record.samples)
    else:
        weight = round_down_count(record.samples)

    if plan.kind == STATISTICS_ROUND:
        statistics = _encode_magnitude(weight) + record.counts
    else:
        counts = _empty_counts(plan).decode_like(record.counts)
        statistics = counts.encode()  # release 0.1 stored a shorter format

    weight_field = weight.to_bytes(DIGIT_BYTES * _WEIGHT_DIGITS, "little")
    contributor_field = (1).to_bytes(DIGIT_BYTES * _CONTRIBUTOR_DIGITS, "little")
    return wide_integers.to_digits(weight_field + contributor_field + statistics)


def _encode_deltas(record: PendingUpdate, plan: RoundPlan, base: bytes, quantizer: Quantizer) -> Iterator[Words]:
    """Yield the update's quantized deltas chunk by chunk, then log a warning if any delta was clipped."""
    layout = read_network_layout(base)
    weights = parse_update(record.weights, layout)
    base_weights = parse_model(base, layout)

    clipped: dict[str, int] = {}
    for tensor in layout:
        trained = weights[tensor.name].reshape(-1)
        initial = base_weights[tensor.name].reshape(-1)
        for chunk in chunk_slices(trained.size, CHUNK_SIZE):
            is_clipped = np.abs(trained[chunk] - initial[chunk]) > CLIPPING_RANGE
            if count := np.count_nonzero(is_clipped):
                clipped[tensor.name] = clipped.get(tensor.name, 0) + int(count)
            yield quantizer.quantize(trained[chunk], initial[chunk], record.samples)

    if clipped:
        example_tensors = sorted(clipped)[:3]
        log.warning(
            "%s: %d parameters of the model (in %s) changed by more than %g in one round, and were "
            "clipped; finalize the upgrade to end this: p2pfl-node member finalize",
            plan.study.name,
            sum(clipped.values()),
            ", ".join(example_tensors),
            CLIPPING_RANGE,
            extra={"is_news": True},
        )


def vector_words(plan: RoundPlan, base: Buffer) -> int:
    """Return the length in words of a round's input vectors."""
    parameters = 0
    if plan.kind == TRAINING_ROUND:
        parameters = sum(element_count(tensor) for tensor in read_network_layout(base))
    return _WEIGHT_DIGITS + _CONTRIBUTOR_DIGITS + _statistics_digits(plan) + parameters


def decode_sum(plan: RoundPlan, base: bytes, read: ReadWords, sites: int) -> DecodedSum[bytes]:
    """Decode the sum of ``sites`` input vectors. Raises InvalidSumError."""
    weight_digits = read(_WEIGHT_DIGITS)
    total_weight = wide_integers.unsigned_totals(weight_digits, size=DIGIT_BYTES * _WEIGHT_DIGITS)[0]
    samples = int(total_weight)
    contributors = read(_CONTRIBUTOR_DIGITS)[0]
    has_possible_weight = 0 < samples <= sites * MAX_SAMPLES
    if contributors != sites or not has_possible_weight:
        raise InvalidSumError(f"it is not the sum of {sites} updates")

    statistics = read(_statistics_digits(plan))
    if plan.kind == STATISTICS_ROUND:
        return DecodedSum(model=_apply_statistics(base, statistics, plan), samples=samples)

    model = None
    if plan.kind == TRAINING_ROUND:
        quantizer = Quantizer(sites=sites, max_samples=read_max_samples(base))
        model = apply_strategy(plan, base, mean=_decode_mean(base, read, quantizer, samples))

    try:
        counts = wide_integers.decode_counts(statistics, _empty_counts(plan), sites)
    except RemoteError:
        return DecodedSum(model=model, samples=samples, has_invalid_statistics=True)
    return DecodedSum(model=model, samples=samples, metrics=counts.metrics(), counts=counts)


def read_max_samples(model: bytes | memoryview) -> int:
    """Read the maximum sample count, which sets the quantization scale of the round that starts from this model."""
    text = read_metadata(model).get(MAX_SAMPLES_KEY, "")
    if text.isdecimal() and len(text) <= _MAGNITUDES:
        return int(text)
    return MAX_SAMPLES


def _decode_mean(base: bytes, read: ReadWords, quantizer: Quantizer, samples: int) -> dict[str, Array]:
    """Return the weighted mean of the updates as flat tensors."""
    layout = read_network_layout(base)
    base_weights = flatten_arrays(parse_model(base, layout))
    mean = {tensor.name: np.empty(element_count(tensor), np.float32) for tensor in layout}

    for name, values in mean.items():
        for chunk in chunk_slices(values.size, CHUNK_SIZE):
            total = read(chunk.stop - chunk.start)
            delta = quantizer.dequantize_mean(total, samples)
            if np.abs(delta).max() > _MAX_MEAN_CHANGE:
                raise InvalidSumError("its mean is further from the base than any honest update")
            values[chunk] = base_weights[name][chunk] + delta
    return mean


def _apply_statistics(base: bytes, statistics: Words, plan: RoundPlan) -> bytes:
    """Return the base model with the results of a statistics round: column statistics and maximum sample count."""
    reported_exponents = np.flatnonzero(statistics[:_MAGNITUDES])
    if reported_exponents.size:
        reported_max = 10 ** int(reported_exponents.max())
    else:
        reported_max = MAX_SAMPLES
    max_samples = min(reported_max, plan.study.aggregation.most_samples)

    sums = wide_integers.decode_column_sums(statistics[_MAGNITUDES:], plan.initial.columns)
    return b"".join(with_column_sums(base, sums, max_samples))


def _encode_magnitude(samples: int) -> bytes:
    """One-hot encode the exponent of the smallest power of ten that is at least ``samples``."""
    exponent = 0
    while 10**exponent < samples:
        exponent += 1

    magnitudes = np.zeros(_MAGNITUDES, "<u2")
    magnitudes[exponent] = 1
    return magnitudes.tobytes()


def _empty_counts(plan: RoundPlan) -> Counts:
    return Counts.empty_for(plan.initial)


def _statistics_digits(plan: RoundPlan) -> int:
    """Return the number of digits that a site's statistics take in the header."""
    if plan.kind == STATISTICS_ROUND:
        encoded_sums = ColumnSums.zeros(plan.initial.columns).encode()
        return _MAGNITUDES + len(encoded_sums) // DIGIT_BYTES

    encoded_counts = _empty_counts(plan).encode()
    return len(encoded_counts) // DIGIT_BYTES
