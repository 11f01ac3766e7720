"""The blocking work of secure aggregation: masking an update, and unmasking the sum.

Jobs may run on any thread.
"""

import functools
from dataclasses import dataclass, replace

from appliance.aggregation.counts import Counts
from appliance.aggregation.lazy_arrays import LazyArray
from appliance.aggregation.trees.queries import CountTotals
from appliance.aggregation.update_size import UpdateSize
from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, Words, to_words
from appliance.cluster.crypto.envelope.keys import Suite
from appliance.cluster.crypto.envelope.padding import pad, padded_length
from appliance.common.errors import ApplianceError
from appliance.common.ids import Digest
from appliance.common.random import RandomBytes
from appliance.common.zero_copy import Buffer
from appliance.federation.rounds.aggregator_state import AggregationResult
from appliance.federation.runtime.envelopes import seal_to_leader
from appliance.federation.secagg import analysis_sums
from appliance.federation.secagg.decoding import DecodedSum, InvalidSumError, decode_sum
from appliance.federation.secagg.encoding import InputEncoder, LocalResult, VectorLayout
from appliance.federation.secagg.masked_vector import MaskedVector, RandomVector
from appliance.federation.secagg.masking import KEY_BYTES, MaskAgreement, Masks
from appliance.federation.secagg.ranges import range_ring
from appliance.federation.secagg.shards import VectorShape
from appliance.federation.secagg.share_store import CohortSecrets
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import PendingUpdate, UpdateStore
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.messages import EnvelopeMessage, LeaderKeyAnnouncement, encode
from appliance.protocol.model_metadata import TRAINING_ROUND, MaskedSum, SiteReport
from appliance.protocol.secagg_messages import Cohort, Ranges, UnmaskShares
from appliance.system.checksummed import Absent
from appliance.system.file_buffer import FileBuffer


@dataclass(frozen=True, slots=True)
class UnmaskedSum(AggregationResult):
    """The result of unmasking a sum. For the other attributes, see ``DecodedSum``.

    Attributes:
        digest: the resulting model, stored durably; the base model if the round produces none.
    """

    counts: Counts | None = None
    has_invalid_statistics: bool = False
    count_totals: CountTotals | None = None


@dataclass(frozen=True, slots=True)
class OpenedUpdate:
    """The pending update, with its weights on disk."""

    record: PendingUpdate
    weights: FileBuffer


class SecAggJobs:
    """Masks and unmasks vectors. All state is on disk.

    The methods that read the pending update return ``Absent`` if it is lost, and raise ApplianceError if it belongs to
    another round or the base model is missing.
    """

    def __init__(
        self,
        models: ModelStore,
        updates: UpdateStore,
        random: RandomBytes,
        suite: Suite = "rsa",
    ) -> None:
        self._suite = suite
        self._models = models
        self._updates = updates
        self._random = random
        self._measured: dict[bytes, UpdateSize] = {}
        """The size of the latest update, by its id."""

    def report(self, plan: RoundPlan) -> SiteReport | Absent:
        """Return this site's report on the pending update."""
        update = self._pending_update(plan)
        if isinstance(update, Absent):
            return update
        return self._encoder(update, plan).report()

    def mask_ranges(self, agreement: MaskAgreement, plan: RoundPlan) -> bytes | Absent:
        """Return this site's masked input to range agreement."""
        update = self._pending_update(plan)
        if isinstance(update, Absent):
            return update

        encoder = self._encoder(update, plan)
        reports = agreement.cohort.reports or {}
        vector = encoder.range_vector(agreement.node, reports, self._random)

        ring = range_ring(len(encoder.layout.tensors), encoder.layout.grid)
        masks = agreement.create_range_masks()
        return masks.apply(vector, ring).tobytes()

    def mask(self, agreement: MaskAgreement, plan: RoundPlan, ranges: Ranges | None = None) -> MaskedVector | Absent:
        """Return the pending update with its masks. ``ranges`` is the result of range agreement, if there was any."""
        update = self._pending_update(plan)
        if isinstance(update, Absent):
            return update

        vector = self.input_vector(update, plan, agreement, ranges)
        shape = self.vector_shape(plan, agreement.cohort)
        masks = agreement.create_masks(ranges)
        return MaskedVector(vector, shape.header, masks)

    def input_vector(
        self, update: OpenedUpdate, plan: RoundPlan, agreement: MaskAgreement, ranges: Ranges | None
    ) -> LazyArray:
        """Return the words of an update's unmasked input."""
        cohort = agreement.cohort
        site = agreement.node
        if cohort.question is not None:
            return analysis_sums.input_vector(update.weights.view(), cohort.question)

        encoder = self._encoder(update, plan)
        reports = cohort.reports or {}
        if ranges is not None and not encoder.fits(site, reports, ranges):
            # Invalidate the sum. A refusal would tell a Byzantine leader the size of this update, and zeros would leave
            # it a sum of the other members alone.
            return RandomVector(size=encoder.layout.words, key=self._random(KEY_BYTES))

        # The difference from the first sum on this base model would be the exact statistics of the sites that left.
        is_first_cohort = plan.first_cohort is None or plan.first_cohort == cohort.members
        sites = len(plan.study.training_sites(cohort.members))
        return encoder.vector(site, reports, ranges, sites, random=self._random, with_evaluation=is_first_cohort)

    def _pending_update(self, plan: RoundPlan) -> OpenedUpdate | Absent:
        opened = self._updates.open(plan.study.name)
        if isinstance(opened, Absent):
            return opened

        record, weights = opened
        is_after_head = plan.head is None or record.round > plan.head.round
        if not is_after_head or record.round > plan.round or record.base != plan.base:
            raise ApplianceError("the finished update belongs to another round")
        return OpenedUpdate(record=record, weights=weights)

    def _layout(self, plan: RoundPlan) -> VectorLayout:
        return VectorLayout(plan, self._models.require_file(plan.base, "the base model"))

    def _encoder(self, update: OpenedUpdate, plan: RoundPlan) -> InputEncoder:
        record = update.record
        result = LocalResult(
            weights=update.weights,
            samples=record.samples,
            statistics=record.counts,
            rows_per_person=record.rows_per_person or 0,
            has_small_class=record.has_small_class is True,
        )
        encoder = InputEncoder(self._layout(plan), result, size=self._measured.get(record.update_id))
        self._measured = {record.update_id: encoder.size}
        return encoder

    def seal_unmask_shares(
        self, secrets: CohortSecrets, secret: bytes, announcement: LeaderKeyAnnouncement
    ) -> EnvelopeMessage:
        """Seal this node's seed and shares to the aggregator, which encrypts its reply under ``secret``."""
        message = UnmaskShares(roster=secrets.roster, lock=secrets.lock, shares=secrets.shares, reply_secret=secret)
        content = encode(message)
        length = padded_length(len(content))
        padded = pad(length, content)
        return seal_to_leader(padded, announcement, secrets.round, self._suite)

    def vector_shape(self, plan: RoundPlan, cohort: Cohort | MaskedSum) -> VectorShape:
        """Return the shape of a round's masked vectors. Raises ApplianceError if the base model is missing."""
        if cohort.question is None:
            return self._model_vector_shape(plan)
        shape = analysis_sums.vector_shape(cohort.question)
        return replace(shape, divides_header=plan.divides_header)

    def _model_vector_shape(self, plan: RoundPlan) -> VectorShape:
        base = self._models.open_unverified(plan.base) if plan.kind == TRAINING_ROUND else b""
        layout = VectorLayout(plan, base)
        return VectorShape(
            size=WORD_BYTES * layout.words,
            header=layout.header,
            tensors=len(layout.tensors),
            grid=layout.grid,
            divides_header=plan.divides_header,
        )

    def measure_vector(self, plan: RoundPlan) -> int | None:
        """Return the bytes of a vector that the shard owners divide; None if the base model can't be read.

        The round must not belong to an analysis, whose vectors depend on its question.
        """
        try:
            return self._model_vector_shape(plan).divided_bytes
        except ApplianceError:
            return None

    def unmask(self, masked_sum: MaskedSum, seeds: list[bytes], plan: RoundPlan) -> UnmaskedSum:
        """Remove the self-masks from a committed sum, and compute and durably store the resulting model.

        Every node does this and gets bit-identical results.

        Raises:
            InvalidSumError: a member masked something other than a valid update.
            ApplianceError: the sum or the base model is missing.
        """
        content = self._models.require_file(masked_sum.digest, "the masked sum")
        layout = self._layout(plan)
        shape = self.vector_shape(plan, masked_sum)
        if len(content) != shape.size:
            raise InvalidSumError("the sum has another length than its round's updates")

        reader = UnmaskingReader(content, Masks(subtracted=seeds))
        result = self._decode(masked_sum, plan, layout, reader)

        if result.model is None:
            digest = plan.base
        elif isinstance(result.model, bytes):
            digest = self._models.put(result.model)
        else:
            digest = result.model
        return UnmaskedSum(
            digest=digest,
            metrics=result.metrics,
            samples=result.samples,
            counts=result.counts,
            has_invalid_statistics=result.has_invalid_statistics,
            count_totals=result.count_totals,
            column_totals=result.column_totals,
        )

    def _decode(
        self, masked_sum: MaskedSum, plan: RoundPlan, layout: VectorLayout, reader: "UnmaskingReader"
    ) -> DecodedSum[Digest] | DecodedSum[bytes]:
        """Decode the sum. A resulting model is given by its digest if it is already stored, and otherwise as bytes."""
        sites = len(masked_sum.members)
        question = masked_sum.question
        if question is not None:
            shape = analysis_sums.vector_shape(question)
            total = reader.read(shape.size // WORD_BYTES, shape.header)
            transcript = analysis_sums.next_transcript(layout.base[:], question, total, sites)
            return DecodedSum(model=transcript, samples=0)

        store = functools.partial(self._models.put_chunks, size=len(layout.base))
        header = reader.read(layout.header.size, layout.header)
        reports = masked_sum.reports or {}
        trainers = len(plan.study.training_sites(masked_sum.members))
        return decode_sum(
            layout,
            header,
            reader.read,
            sites=sites,
            reports=reports,
            store=store,
            validation_only_sites=sites - trainers,
        )


class UnmaskingReader:
    """Reads and unmasks a vector sequentially."""

    def __init__(self, vector: Buffer, masks: Masks) -> None:
        self._vector = vector
        self._masks = masks
        self._offset = 0

    def read(self, count: int, ring: WideRing | None = None) -> Words:
        """Return the next ``count`` words, unmasked. ``ring`` is their layout if they hold wide integers."""
        stop = self._offset + WORD_BYTES * count
        chunk = to_words(self._vector[self._offset : stop])
        self._offset = stop
        return self._masks.apply(chunk, ring)
