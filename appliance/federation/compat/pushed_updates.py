"""Masked updates in protocol 1, whose cohorts have no shard owners: each member sends its update to the leader."""

import functools

from appliance.common.ids import NodeName
from appliance.federation.compat.jobs import CompatibleSecAggJobs
from appliance.federation.rounds.actions import Aggregate
from appliance.federation.runtime.handler import Context
from appliance.federation.secagg.aggregator import MaskedUpdateReceived
from appliance.federation.secagg.aggregator_handler import SecAggAggregatorHandler, check_length
from appliance.federation.secagg.masked_vector import MaskedInput
from appliance.federation.secagg.masking import MaskAgreement
from appliance.federation.secagg.participant_handler import SecAggParticipantHandler
from appliance.federation.secagg.shard_handler import ShardHandler
from appliance.federation.secagg.unmasker import Unmasker
from appliance.protocol.secagg_messages import Cohort, MaskedUpdate, MaskedUpdateAck
from appliance.system.file_buffer import FileBuffer


class CompatibleParticipantHandler(SecAggParticipantHandler):
    """Sends the masked update to the leader if the cohort has no shard owners."""

    def _deliver(self, agreement: MaskAgreement, masked: MaskedInput) -> None:
        if isinstance(masked, FileBuffer):
            message = MaskedUpdate(roster=agreement.cohort_id, numbers=masked.view())
            self._submit(message, self._core.transfer)
        else:
            super()._deliver(agreement, masked)

    def on_ack(self, peer: NodeName, ack: MaskedUpdateAck) -> None:
        """Stop resending the masked update once the leader has it."""
        agreement = self._agreement
        if agreement is not None and ack.roster == agreement.cohort_id:
            is_sending_update = isinstance(self._outgoing, MaskedUpdate)
            if peer == self._core.leader and is_sending_update:
                self._outgoing = None
                self._on_delivered(agreement)
        self.advance()


class CompatibleAggregatorHandler(SecAggAggregatorHandler):
    """Buffers and adds the masked updates if the cohort has no shard owners."""

    def __init__(
        self, context: Context, unmasker: Unmasker, shards: ShardHandler, *, jobs: CompatibleSecAggJobs
    ) -> None:
        super().__init__(context, unmasker, shards, jobs=jobs)
        self._sum_masked = jobs.sum_masked
        self._masked_updates: dict[NodeName, memoryview] = {}

    def _current_cohort(self, peer: NodeName, cohort_id: bytes) -> Cohort | None:
        previous_id = self._cohort_id
        cohort = super()._current_cohort(peer, cohort_id)
        if self._cohort_id != previous_id:
            self._masked_updates = {}
        return cohort

    def on_masked_update(self, peer: NodeName, message: MaskedUpdate) -> None:
        """Accept a cohort member's masked update. Raises RemoteError if it has the wrong length."""
        cohort = self._current_cohort(peer, message.roster)
        if cohort is None or cohort.owners:
            return

        check_length("masked update", len(message.numbers), self._shape.size)
        self._masked_updates.setdefault(peer, message.numbers)
        self._mesh.send(peer, MaskedUpdateAck(cohort.id))

        event = MaskedUpdateReceived(member=peer, cohort_id=cohort.id)
        self._dispatch(self._core.aggregator.on_collector_event(event, self._clock()))

    def sum_updates(self, action: Aggregate) -> None:
        """Sum the masked updates that members have pushed. If there are none, report the sum of the shards."""
        if not self._masked_updates:
            super().sum_updates(action)
            return

        updates = self._masked_updates
        self._masked_updates = {}
        self._cohort_id = b""

        def on_error(error: Exception) -> None:
            self._executor.report_fault("aggregation", error)
            self._dispatch(
                self._core.aggregator.on_aggregation_failed(action.term, action.round, str(error), self._clock())
            )

        sum_masked = functools.partial(self._sum_masked, updates, self._shape)
        on_summed = functools.partial(self._on_summed, action)
        self._executor.run_on_aggregator(sum_masked, on_summed, on_error)
