"""The blocking work of secure aggregation, extended to the cohorts and sums of protocol 1."""

from collections.abc import Iterator, Mapping

import msgspec

from appliance.aggregation.lazy_arrays import chunk_slices
from appliance.aggregation.update_size import CHUNK_SIZE
from appliance.aggregation.wide_ring import WORD_BYTES, Words, add_words, to_words
from appliance.common.ids import Digest, NodeName
from appliance.federation.compat import encoding
from appliance.federation.secagg.decoding import DecodedSum
from appliance.federation.secagg.encoding import VectorLayout
from appliance.federation.secagg.jobs import OpenedUpdate, SecAggJobs, UnmaskingReader
from appliance.federation.secagg.masking import MaskAgreement
from appliance.federation.secagg.shards import VectorShape
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import MaskedSum
from appliance.protocol.secagg_messages import Cohort, Ranges


class CompatibleSecAggJobs(SecAggJobs):
    """Uses the encoding that a cohort or a committed sum names, which may be older than the cluster's protocol."""

    def input_vector(
        self, update: OpenedUpdate, plan: RoundPlan, agreement: MaskAgreement, ranges: Ranges | None
    ) -> Iterator[Words]:
        cohort = agreement.cohort
        if not _is_protocol_1(cohort):
            return super().input_vector(update, plan, agreement, ranges)
        record = msgspec.structs.replace(update.record, weights=update.weights.view())
        base = self._models.require(plan.base, "the base model")
        encoding.check_scale(record, plan, base, len(cohort.members))
        return encoding.input_vector(record, plan, base, len(cohort.members))

    def vector_shape(self, plan: RoundPlan, cohort: Cohort | MaskedSum) -> VectorShape:
        if not _is_protocol_1(cohort):
            return super().vector_shape(plan, cohort)
        base = self._models.open_unverified(plan.base) if plan.kind == "train" else b""
        return VectorShape(WORD_BYTES * encoding.vector_words(plan, base))

    def _decode(
        self, masked_sum: MaskedSum, plan: RoundPlan, layout: VectorLayout, reader: UnmaskingReader
    ) -> DecodedSum[Digest] | DecodedSum[bytes]:
        if not _is_protocol_1(masked_sum):
            return super()._decode(masked_sum, plan, layout, reader)
        return encoding.decode_sum(plan, bytes(layout.base[:]), reader.read, len(masked_sum.members))

    def sum_masked(self, masked: Mapping[NodeName, memoryview], shape: VectorShape) -> Digest:
        """Sum the masked updates of protocol 1, and store the masked sum durably. Raises StateError."""
        vectors = [to_words(content) for content in masked.values()]
        chunks = chunk_slices(vectors[0].size, CHUNK_SIZE)
        sums = (add_words([vector[chunk] for vector in vectors]).tobytes() for chunk in chunks)
        return self._models.put_chunks(sums, shape.size)


def _is_protocol_1(cohort: Cohort | MaskedSum) -> bool:
    return not cohort.is_exact and cohort.question is None
