"""The blocking work of secure aggregation, extended to the cohorts and sums of protocol 1."""

from collections.abc import Callable, Iterator, Mapping

import msgspec

from appliance.aggregation.lazy_arrays import chunk_slices
from appliance.aggregation.update_size import CHUNK_SIZE
from appliance.aggregation.wide_ring import WORD_BYTES, add_words, to_words
from appliance.cluster.crypto.envelope.keys import Suite
from appliance.common.ids import Digest, NodeName
from appliance.common.random import RandomBytes
from appliance.federation.compat import encoding
from appliance.federation.secagg.decoding import DecodedSum
from appliance.federation.secagg.encoding import VectorLayout
from appliance.federation.secagg.jobs import SecAggJobs, UnmaskingReader
from appliance.federation.secagg.masked_vector import MaskedInput
from appliance.federation.secagg.masking import MaskAgreement
from appliance.federation.secagg.shards import VectorShape
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import UpdateStore
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import TRAINING_ROUND, MaskedSum
from appliance.protocol.secagg_messages import Cohort, Ranges
from appliance.system.checksummed import Absent
from appliance.system.temp_files import SpoolFile


class CompatibleSecAggJobs(SecAggJobs):
    """Uses the encoding that a cohort or a committed sum names, which may be older than the cluster's protocol."""

    def __init__(
        self,
        models: ModelStore,
        updates: UpdateStore,
        spool: Callable[[int], SpoolFile],
        random: RandomBytes,
        suite: Suite = "rsa",
    ) -> None:
        """``spool`` creates a temporary file for a masked update of a given size."""
        super().__init__(models, updates, random, suite)
        self._spool = spool

    def mask(self, agreement: MaskAgreement, plan: RoundPlan, ranges: Ranges | None = None) -> MaskedInput | Absent:
        cohort = agreement.cohort
        if not _is_protocol_1(cohort):
            return super().mask(agreement, plan, ranges)

        update = self._pending_update(plan)
        if isinstance(update, Absent):
            return update

        record = msgspec.structs.replace(update.record, weights=update.weights.view())
        base = self._models.require(plan.base, "the base model")
        sites = len(cohort.members)
        encoding.check_scale(record, plan, base, sites)

        masks = agreement.create_masks()
        shape = self.vector_shape(plan, cohort)
        file = self._spool(shape.size)
        for chunk in encoding.input_vector(record, plan, base, sites):
            masked_chunk = masks.apply(chunk)
            file.write(masked_chunk.data.cast("B"))
        return file.buffer()

    def vector_shape(self, plan: RoundPlan, cohort: Cohort | MaskedSum) -> VectorShape:
        if not _is_protocol_1(cohort):
            return super().vector_shape(plan, cohort)

        base = self._models.open_unverified(plan.base) if plan.kind == TRAINING_ROUND else b""
        return VectorShape(size=WORD_BYTES * encoding.vector_words(plan, base))

    def _decode(
        self, masked_sum: MaskedSum, plan: RoundPlan, layout: VectorLayout, reader: UnmaskingReader
    ) -> DecodedSum[Digest] | DecodedSum[bytes]:
        if not _is_protocol_1(masked_sum):
            return super()._decode(masked_sum, plan, layout, reader)

        base = bytes(layout.base[:])
        return encoding.decode_sum(plan, base, reader.read, sites=len(masked_sum.members))

    def sum_masked(self, masked: Mapping[NodeName, memoryview], shape: VectorShape) -> Digest:
        """Sum the masked updates of protocol 1, and store the masked sum durably. Raises StateError."""
        vectors = [to_words(content) for content in masked.values()]
        chunks = chunk_slices(vectors[0].size, CHUNK_SIZE)

        def sum_chunks() -> Iterator[bytes]:
            for chunk in chunks:
                pieces = [vector[chunk] for vector in vectors]
                yield add_words(pieces).tobytes()

        return self._models.put_chunks(sum_chunks(), shape.size)


def _is_protocol_1(cohort: Cohort | MaskedSum) -> bool:
    """Return whether a sum uses neither the exact encoding nor the encoding of an analysis, which has a question."""
    return not cohort.is_exact and cohort.question is None
