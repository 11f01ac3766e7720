"""The blocking work of secure aggregation: masking an update, summing masked updates, and unmasking the sum.

An input vector consists of integers modulo 2^32. Its header holds, as 16-bit digits, the update's weight in samples, a
1 that counts the contributors, and the site's statistics. The quantized deltas follow. Jobs may run on any thread.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation import wide_integers
from appliance.aggregation.column_statistics import ColumnSums, pooled_in
from appliance.aggregation.count_rounding import coarse
from appliance.aggregation.counts import Counts
from appliance.aggregation.factory import strategy_for
from appliance.aggregation.lazy_arrays import in_memory, parts
from appliance.aggregation.serialization import Array, count_of, facts_of, network_in, parse_model, serialise_model
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import ApplianceError, OperatorError, RemoteError
from appliance.common.ids import Digest, NodeName
from appliance.common.model_metadata import MOST_SAMPLES, MaskedSum, Metrics, SampleTotal
from appliance.crypto.envelope.header import EnvelopeKind
from appliance.crypto.envelope.keys import Suite, load_recipient
from appliance.crypto.envelope.padding import pad, padded_length
from appliance.crypto.envelope.seal import seal_parts
from appliance.exchange.secagg.masking import NUMBER_BYTES, MaskAgreement, MaskedNumbers, Masks
from appliance.exchange.secagg.quantization import REACH, Quantizer
from appliance.exchange.secagg.share_store import CohortSecrets
from appliance.protocol.messages import EnvelopeMessage, LeaderKeyAnnouncement, encode
from appliance.protocol.secagg_messages import UnmaskShares
from appliance.rounds.plan import RoundPlan
from appliance.storage.checksummed import Absent
from appliance.storage.models import ModelStore, PendingUpdate, UpdateStore
from appliance.storage.temp_files import SpoolFile

AT_ONCE = 64 * 1024
"""Elements per chunk, small enough for the chunks of all mask streams to stay in the CPU cache."""
MOST = "most_samples"
"""The model metadata key for the next round's maximum sample count. The model's digest covers it."""
COARSEST = 1e-4
"""The coarsest quantization step that a site accepts. Training changes a weight by about this much."""
_ORDERS = len(str(MOST_SAMPLES))
"""Size of the one-hot vector in which a site reports the order of magnitude of its sample count."""
_SAMPLES, _ONE = 4, 1
"""The number of digits in the first two fields of a vector."""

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
    judged: Metrics | None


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

    def mask(self, agreement: MaskAgreement, agenda: RoundPlan) -> memoryview | Absent:
        """Mask the pending update into a temporary file and return its content, or ``Absent`` if the update is lost.

        Raises:
            ApplianceError: the update belongs to another round, or the base model is missing.
            OperatorError: another site claims so many samples that quantization would erase this update.
        """
        record = self._updates.get()
        if isinstance(record, Absent):
            return record
        if (record.study, record.round, record.base) != (agenda.study.name, agenda.round, agenda.base):
            raise ApplianceError("the finished update belongs to another round")
        if agenda.kind == "train":
            self._check_scale(record, agenda, len(agreement.roster.members))
        masks, file = agreement.masks(), self._spool()
        for numbers in self.vector(record, agenda, len(agreement.roster.members)):
            file.write(masks.over(numbers).tobytes())
        return file.content()

    def _check_scale(self, record: PendingUpdate, agenda: RoundPlan, sites: int) -> None:
        most = most_samples_of(self._models.view(agenda.base))
        step = Quantizer(sites, most).step(record.samples)
        if step > COARSEST:
            raise OperatorError(
                f"this site is not taking part in {agenda.study.name}: a site reports up to {most} training rows, "
                f"so this update from {record.samples} rows would be quantized in steps of {step:.1g}; if no "
                "site has that many, stop the study, and start it again with aggregation.most_samples"
            )

    def vector(self, record: PendingUpdate, agenda: RoundPlan, sites: int) -> Iterator[MaskedNumbers]:
        """Yield an update's unmasked input vector, chunk by chunk."""
        base = self._models.need(agenda.base, "the base model")
        code = Quantizer(sites, most_samples_of(base))
        weight = coarse(record.samples) if agenda.kind != "train" else code.weight(record.samples)
        if agenda.kind == "describe":
            told = _order_of(weight) + record.counts
        else:
            told = _untold(agenda).parsed(record.counts).encode()  # re-encode: commit b76272b wrote a shorter format
        yield wide_integers.split(weight.to_bytes(2 * _SAMPLES, "little") + (1).to_bytes(2 * _ONE, "little") + told)
        if agenda.kind == "train":
            layout = network_in(base)
            weights, before = parse_update(record.weights, layout), parse_model(base, layout)
            cut = dict[str, int]()
            for tensor in layout:
                after, former = weights[tensor.name].reshape(-1), before[tensor.name].reshape(-1)
                for part in parts(after.size, AT_ONCE):
                    if count := np.count_nonzero(np.abs(after[part] - former[part]) > REACH):
                        cut[tensor.name] = cut.get(tensor.name, 0) + int(count)
                    yield code.encode(after[part], former[part], record.samples)
            if cut:
                names = ", ".join(sorted(cut)[:3])
                log.warning(
                    "%s: %d parameters of the model (in %s) changed by more than %g in one round, and were "
                    "clipped; scale the inputs, or lower training.learning_rate",
                    agenda.study.name,
                    sum(cut.values()),
                    names,
                    REACH,
                    extra={"is_news": True},
                )

    def seal_unlock(self, held: CohortSecrets, secret: bytes, announcement: LeaderKeyAnnouncement) -> EnvelopeMessage:
        """Seal this node's seed and shares to the aggregator, which encrypts its reply under ``secret``."""
        content = encode(UnmaskShares(held.roster, held.lock, held.shares, secret))
        recipient = load_recipient(announcement.public_key, self._suite)
        padded = pad(padded_length(len(content)), content)
        envelope = seal_parts(padded, recipient, kind=EnvelopeKind.TO_LEADER, term=announcement.term, round=held.round)
        return EnvelopeMessage(memoryview(envelope))

    def length(self, agenda: RoundPlan) -> int:
        """Return the size in bytes of a round's masked updates. Raises ApplianceError if the base is missing."""
        head = _SAMPLES + _ONE + _told_digits(agenda)
        weights = sum(map(count_of, network_in(self._models.view(agenda.base)))) if agenda.kind == "train" else 0
        return NUMBER_BYTES * (head + weights)

    def add(self, masked: Mapping[NodeName, memoryview]) -> Digest:
        """Sum masked updates of equal length, and store the masked sum durably. Raises StateError."""
        vectors = [np.frombuffer(content, "<u4") for content in masked.values()]
        with self._models.arriving() as file:
            for part in parts(vectors[0].size, AT_ONCE):
                total = vectors[0][part].copy()
                for vector in vectors[1:]:
                    total += vector[part]
                file.write(total.tobytes())
            return file.keep()

    def open(self, locked: MaskedSum, locks: list[bytes], agenda: RoundPlan) -> UnmaskedSum:
        """Remove the self-masks from a committed sum, and compute and durably store the resulting model.

        Every node does this and gets bit-identical results.

        Raises:
            InvalidSumError: a member masked something other than a valid update.
            ApplianceError: the sum or the base model is missing.
        """
        sites = len(locked.members)
        content = self._models.need(locked.digest, "the masked sum")
        if len(content) != self.length(agenda):
            raise InvalidSumError("the sum has another length than its round's updates")
        total, masks = np.frombuffer(content, "<u4"), Masks(subtracted=locks)
        head_size = _SAMPLES + _ONE + _told_digits(agenda)
        head = masks.over(total[:head_size])
        samples = int(wide_integers.totals(head[:_SAMPLES], 2 * _SAMPLES)[0])
        if head[_SAMPLES] != sites or not 0 < samples <= sites * MOST_SAMPLES:
            raise InvalidSumError(f"it is not the sum of {sites} updates")
        told = head[_SAMPLES + _ONE :]
        base = self._models.need(agenda.base, "the base model")
        if agenda.kind == "describe":
            return UnmaskedSum(self._models.put(_described(base, told, agenda)), samples, None)
        judged = _judged(told, agenda, sites)
        if agenda.kind == "judge":
            return UnmaskedSum(agenda.base, samples, judged)
        mean = _mean(base, _Unmasked(total[head_size:], masks), Quantizer(sites, most_samples_of(base)), samples)
        layout = network_in(base)
        strategy = strategy_for(agenda.study.aggregation, layout, lambda: parse_model(base, layout))
        strategy.add(mean, samples)
        model = serialise_model(strategy.result(), layout, facts_of(base))
        return UnmaskedSum(self._models.put(model), samples, judged)


def most_samples_of(model: bytes | memoryview) -> int:
    """Read the maximum sample count, which sets the quantization scale of the round that starts from this model."""
    text = facts_of(model).get(MOST, "")
    return int(text) if text.isdecimal() and len(text) <= _ORDERS else MOST_SAMPLES


class _Unmasked:
    """Reads and unmasks a vector sequentially."""

    def __init__(self, numbers: MaskedNumbers, masks: Masks) -> None:
        self._numbers = numbers
        self._masks = masks
        self._at = 0

    def next(self, count: int) -> MaskedNumbers:
        """Return the next ``count`` elements, unmasked."""
        part = self._numbers[self._at : self._at + count]
        self._at += count
        return self._masks.over(part)


def _mean(base: bytes, total: _Unmasked, code: Quantizer, samples: int) -> dict[str, Array]:
    """Return the weighted mean of the updates as flat tensors."""
    layout = network_in(base)
    before = in_memory(parse_model(base, layout))
    mean = {tensor.name: np.empty(count_of(tensor), np.float32) for tensor in layout}
    for name, values in mean.items():
        for part in parts(values.size, AT_ONCE):
            change = code.mean(total.next(part.stop - part.start), samples)
            if np.abs(change).max() > REACH * (1 + 1e-3):
                raise InvalidSumError("its mean is further from the base than any honest update")
            values[part] = before[name][part] + change
    return mean


def _described(base: bytes, told: MaskedNumbers, agenda: RoundPlan) -> bytes:
    """Return the base model with the results of a statistics round: column statistics and maximum sample count."""
    layout = network_in(base)
    arrays = parse_model(base, layout)
    if agenda.first.columns:
        place = pooled_in(layout)
        pooled = ColumnSums.summed(told[_ORDERS:], agenda.first.columns).pooled()
        if place is None or place.shape != pooled.shape:
            raise InvalidSumError("the model has no place for what is known of the columns")
        arrays = {**arrays, place.name: pooled}
    orders = np.flatnonzero(told[:_ORDERS])
    told_most = 10 ** int(orders.max()) if orders.size else MOST_SAMPLES
    most = min(told_most, agenda.study.aggregation.most_samples)
    return serialise_model(arrays, layout, {**facts_of(base), MOST: str(most)})


def _order_of(samples: int) -> bytes:
    """One-hot encode the exponent of the smallest power of ten that is at least ``samples``."""
    orders = np.zeros(_ORDERS, "<u2")
    orders[len(str(samples - 1)) if samples > 1 else 0] = 1
    return orders.tobytes()


def _untold(agenda: RoundPlan) -> Counts:
    return Counts.none(agenda.first.classes, agenda.first.metrics)


def _told_digits(agenda: RoundPlan) -> int:
    if agenda.kind == "describe":
        return _ORDERS + len(ColumnSums.none(agenda.first.columns).encode()) // 2
    return len(_untold(agenda).encode()) // 2


def _judged(told: NDArray[Any], agenda: RoundPlan, sites: int) -> Metrics | None:
    try:
        return Counts.summed(told, _untold(agenda), sites).metrics()
    except RemoteError:
        return None  # a site reported invalid statistics, but its update may still be valid
