"""The blocking work of secure aggregation: masking an update, summing masked updates, and unmasking the sum.

An input vector consists of integers modulo 2^32: a header, then the quantized deltas. The header holds the update's
weight in samples, the constant 1 (whose sum counts the contributors), and the site's statistics. Its values are split
into 16-bit digits, one per element, so that their sums do not overflow. Jobs may run on any thread.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation import wide_integers
from appliance.aggregation.column_statistics import ColumnSums, find_statistics_tensor
from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.factory import create_strategy
from appliance.aggregation.lazy_arrays import chunk_slices, flatten_arrays
from appliance.aggregation.serialization import (
    Array,
    element_count,
    parse_model,
    read_metadata,
    read_network_layout,
    serialize_model,
)
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import ApplianceError, OperatorError, RemoteError
from appliance.common.ids import Digest, NodeName
from appliance.common.model_metadata import MAX_SAMPLES, MaskedSum, Metrics, SampleTotal
from appliance.crypto.envelope.header import EnvelopeKind
from appliance.crypto.envelope.keys import Suite, load_recipient
from appliance.crypto.envelope.padding import pad, padded_length
from appliance.crypto.envelope.seal import seal_parts
from appliance.exchange.secagg.masking import ELEMENT_BYTES, MaskAgreement, Masks, RingVector
from appliance.exchange.secagg.quantization import CLIPPING_RANGE, Quantizer
from appliance.exchange.secagg.share_store import CohortSecrets
from appliance.protocol.messages import EnvelopeMessage, LeaderKeyAnnouncement, encode
from appliance.protocol.secagg_messages import UnmaskShares
from appliance.rounds.round_plan import RoundPlan
from appliance.storage.checksummed import Absent
from appliance.storage.models import ModelStore, PendingUpdate, UpdateStore
from appliance.storage.temp_files import SpoolFile

CHUNK_SIZE = 64 * 1024
"""Elements per chunk, small enough for the chunks of all mask streams to stay in the CPU cache."""
MAX_SAMPLES_KEY = "most_samples"
"""The model metadata key for the next round's maximum sample count. The model's digest covers it."""
MAX_QUANTIZATION_STEP = 1e-4
"""The coarsest quantization step that a site accepts. Training changes a weight by about this much."""
_MAGNITUDES = len(str(MAX_SAMPLES))
"""Size of the one-hot vector in which a site reports the order of magnitude of its sample count."""
_WEIGHT_DIGITS, _CONTRIBUTOR_DIGITS = 4, 1
"""The number of 16-bit digits in the first two header fields: the update's weight and the contributor count."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class UnmaskedSum:
    """The result of unmasking a sum.

    Attributes:
        digest: the resulting model, stored durably; the base model if the round produces none.
        samples: the total weight of the updates.
        metrics: the metrics of the round's base model; None if no valid statistics were reported.
    """

    digest: Digest
    samples: SampleTotal
    metrics: Metrics | None


class InvalidSumError(ApplianceError):
    """The unmasked sum cannot be a sum of honest updates. Every node reaches the same verdict.

    The message can be committed to the log, as the reason why the round kept its base model.
    """


class SecAggJobs:
    """Masks, sums and unmasks vectors. All state is on disk."""

    def __init__(
        self, models: ModelStore, updates: UpdateStore, spool: Callable[[], SpoolFile], suite: Suite = "rsa"
    ) -> None:
        """``spool`` creates a temporary file for a masked update."""
        self._suite = suite
        self._models = models
        self._updates = updates
        self._spool = spool

    def mask(self, agreement: MaskAgreement, plan: RoundPlan) -> memoryview | Absent:
        """Mask the pending update into a temporary file and return its content, or ``Absent`` if the update is lost.

        Raises:
            ApplianceError: the update belongs to another round, or the base model is missing.
            OperatorError: another site claims so many samples that quantization would erase this update.
        """
        record = self._updates.get()
        if isinstance(record, Absent):
            return record
        if (record.study, record.round, record.base) != (plan.study.name, plan.round, plan.base):
            raise ApplianceError("the finished update belongs to another round")
        if plan.kind == "train":
            self._check_scale(record, plan, len(agreement.cohort.members))
        masks, file = agreement.create_masks(), self._spool()
        for chunk in self.input_vector(record, plan, len(agreement.cohort.members)):
            file.write(masks.apply(chunk).tobytes())
        return file.content()

    def _check_scale(self, record: PendingUpdate, plan: RoundPlan, sites: int) -> None:
        max_samples = read_max_samples(self._models.view(plan.base))
        step = Quantizer(sites, max_samples).step(record.samples)
        if step > MAX_QUANTIZATION_STEP:
            raise OperatorError(
                f"this site is not taking part in {plan.study.name}: a site reports up to {max_samples} training rows, "
                f"so this update from {record.samples} rows would be quantized in steps of {step:.1g}; if no "
                "site has that many, stop the study, and start it again with aggregation.most_samples"
            )

    def input_vector(self, record: PendingUpdate, plan: RoundPlan, sites: int) -> Iterator[RingVector]:
        """Yield an update's unmasked input vector, chunk by chunk."""
        base = self._models.require(plan.base, "the base model")
        quantizer = Quantizer(sites, read_max_samples(base))
        weight = round_down_count(record.samples) if plan.kind != "train" else quantizer.weight(record.samples)
        if plan.kind == "describe":
            statistics = _encode_magnitude(weight) + record.counts
        else:
            statistics = (
                _empty_counts(plan).parsed(record.counts).encode()
            )  # re-encode: an update stored by an earlier build (commit b76272b) has a shorter format
        yield wide_integers.to_digits(
            weight.to_bytes(2 * _WEIGHT_DIGITS, "little") + (1).to_bytes(2 * _CONTRIBUTOR_DIGITS, "little") + statistics
        )
        if plan.kind == "train":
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
                names = ", ".join(sorted(clipped)[:3])
                log.warning(
                    "%s: %d parameters of the model (in %s) changed by more than %g in one round, and were "
                    "clipped; scale the inputs, or lower training.learning_rate",
                    plan.study.name,
                    sum(clipped.values()),
                    names,
                    CLIPPING_RANGE,
                    extra={"is_news": True},
                )

    def seal_unmask_shares(
        self, secrets: CohortSecrets, secret: bytes, announcement: LeaderKeyAnnouncement
    ) -> EnvelopeMessage:
        """Seal this node's seed and shares to the aggregator, which encrypts its reply under ``secret``."""
        content = encode(UnmaskShares(secrets.roster, secrets.lock, secrets.shares, secret))
        recipient = load_recipient(announcement.public_key, self._suite)
        padded = pad(padded_length(len(content)), content)
        envelope = seal_parts(
            padded, recipient, kind=EnvelopeKind.TO_LEADER, term=announcement.term, round=secrets.round
        )
        return EnvelopeMessage(memoryview(envelope))

    def vector_bytes(self, plan: RoundPlan) -> int:
        """Return the size in bytes of a round's masked updates. Raises ApplianceError if the base is missing."""
        header = _WEIGHT_DIGITS + _CONTRIBUTOR_DIGITS + _statistics_digits(plan)
        weights = (
            sum(map(element_count, read_network_layout(self._models.view(plan.base)))) if plan.kind == "train" else 0
        )
        return ELEMENT_BYTES * (header + weights)

    def sum_masked(self, masked: Mapping[NodeName, memoryview]) -> Digest:
        """Sum masked updates of equal length, and store the masked sum durably. Raises StateError."""
        vectors = [np.frombuffer(content, "<u4") for content in masked.values()]
        with self._models.open_incoming() as file:
            for chunk in chunk_slices(vectors[0].size, CHUNK_SIZE):
                total = vectors[0][chunk].copy()
                for vector in vectors[1:]:
                    total += vector[chunk]
                file.write(total.tobytes())
            return file.commit()

    def unmask(self, masked_sum: MaskedSum, seeds: list[bytes], plan: RoundPlan) -> UnmaskedSum:
        """Remove the self-masks from a committed sum, and compute and durably store the resulting model.

        Every node does this and gets bit-identical results.

        Raises:
            InvalidSumError: a member masked something other than a valid update.
            ApplianceError: the sum or the base model is missing.
        """
        sites = len(masked_sum.members)
        content = self._models.require(masked_sum.digest, "the masked sum")
        if len(content) != self.vector_bytes(plan):
            raise InvalidSumError("the sum has another length than its round's updates")
        total, masks = np.frombuffer(content, "<u4"), Masks(subtracted=seeds)
        header_size = _WEIGHT_DIGITS + _CONTRIBUTOR_DIGITS + _statistics_digits(plan)
        header = masks.apply(total[:header_size])
        samples = int(wide_integers.unsigned_totals(header[:_WEIGHT_DIGITS], 2 * _WEIGHT_DIGITS)[0])
        if header[_WEIGHT_DIGITS] != sites or not 0 < samples <= sites * MAX_SAMPLES:
            raise InvalidSumError(f"it is not the sum of {sites} updates")
        statistics = header[_WEIGHT_DIGITS + _CONTRIBUTOR_DIGITS :]
        base = self._models.require(plan.base, "the base model")
        if plan.kind == "describe":
            return UnmaskedSum(self._models.put(_apply_statistics(base, statistics, plan)), samples, None)
        metrics = _decode_metrics(statistics, plan, sites)
        if plan.kind == "judge":
            return UnmaskedSum(plan.base, samples, metrics)
        mean = _decode_mean(
            base, _UnmaskingReader(total[header_size:], masks), Quantizer(sites, read_max_samples(base)), samples
        )
        layout = read_network_layout(base)
        strategy = create_strategy(plan.study.aggregation, layout, lambda: parse_model(base, layout))
        strategy.add(mean, samples)
        model = serialize_model(strategy.result(), layout, read_metadata(base))
        return UnmaskedSum(self._models.put(model), samples, metrics)


def read_max_samples(model: bytes | memoryview) -> int:
    """Read the maximum sample count, which sets the quantization scale of the round that starts from this model."""
    text = read_metadata(model).get(MAX_SAMPLES_KEY, "")
    return int(text) if text.isdecimal() and len(text) <= _MAGNITUDES else MAX_SAMPLES


class _UnmaskingReader:
    """Reads and unmasks a vector sequentially."""

    def __init__(self, vector: RingVector, masks: Masks) -> None:
        self._vector = vector
        self._masks = masks
        self._offset = 0

    def read(self, count: int) -> RingVector:
        """Return the next ``count`` elements, unmasked."""
        chunk = self._vector[self._offset : self._offset + count]
        self._offset += count
        return self._masks.apply(chunk)


def _decode_mean(base: bytes, reader: _UnmaskingReader, quantizer: Quantizer, samples: int) -> dict[str, Array]:
    """Return the weighted mean of the updates as flat tensors."""
    layout = read_network_layout(base)
    base_weights = flatten_arrays(parse_model(base, layout))
    mean = {tensor.name: np.empty(element_count(tensor), np.float32) for tensor in layout}
    for name, values in mean.items():
        for chunk in chunk_slices(values.size, CHUNK_SIZE):
            delta = quantizer.dequantize_mean(reader.read(chunk.stop - chunk.start), samples)
            if np.abs(delta).max() > CLIPPING_RANGE * (1 + 1e-3):
                raise InvalidSumError("its mean is further from the base than any honest update")
            values[chunk] = base_weights[name][chunk] + delta
    return mean


def _apply_statistics(base: bytes, statistics: RingVector, plan: RoundPlan) -> bytes:
    """Return the base model with the results of a statistics round: column statistics and maximum sample count."""
    layout = read_network_layout(base)
    arrays = parse_model(base, layout)
    if plan.initial.columns:
        tensor = find_statistics_tensor(layout)
        pooled = ColumnSums.from_digit_sums(statistics[_MAGNITUDES:], plan.initial.columns).pooled_statistics()
        if tensor is None or tensor.shape != pooled.shape:
            raise InvalidSumError("the model has no place for what is known of the columns")
        arrays = {**arrays, tensor.name: pooled}
    magnitudes = np.flatnonzero(statistics[:_MAGNITUDES])
    reported_max = 10 ** int(magnitudes.max()) if magnitudes.size else MAX_SAMPLES
    max_samples = min(reported_max, plan.study.aggregation.most_samples)
    return serialize_model(arrays, layout, {**read_metadata(base), MAX_SAMPLES_KEY: str(max_samples)})


def _encode_magnitude(samples: int) -> bytes:
    """One-hot encode the exponent of the smallest power of ten that is at least ``samples``."""
    magnitudes = np.zeros(_MAGNITUDES, "<u2")
    magnitudes[len(str(samples - 1)) if samples > 1 else 0] = 1
    return magnitudes.tobytes()


def _empty_counts(plan: RoundPlan) -> Counts:
    return Counts.none(plan.initial.classes, plan.initial.metrics)


def _statistics_digits(plan: RoundPlan) -> int:
    if plan.kind == "describe":
        return _MAGNITUDES + len(ColumnSums.zeros(plan.initial.columns).encode()) // 2
    return len(_empty_counts(plan).encode()) // 2


def _decode_metrics(statistics: NDArray[Any], plan: RoundPlan, sites: int) -> Metrics | None:
    try:
        return Counts.summed(statistics, _empty_counts(plan), sites).metrics()
    except RemoteError:
        return None  # a site reported invalid statistics, but its update may still be valid
