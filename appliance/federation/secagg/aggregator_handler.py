"""The aggregator's side of secure aggregation: agrees on the ranges, and reconstructs the self-mask seeds."""

import functools

from appliance.aggregation.wide_ring import WORD_BYTES, to_words
from appliance.cluster.crypto.envelope.seal import seal_under_key
from appliance.common.errors import ApplianceError, RemoteError
from appliance.common.ids import NodeName, Round
from appliance.federation.rounds import actions
from appliance.federation.rounds.aggregator_state import AggregationResult, AggregatorPhase
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.secagg.aggregator import (
    MaskedRangesReceived,
    ShardReported,
    ShareStatus,
)
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.jobs import SecAggJobs
from appliance.federation.secagg.ranges import agree_on_ranges, range_ring
from appliance.federation.secagg.shard_handler import ShardHandler
from appliance.federation.secagg.shards import VectorShape
from appliance.federation.secagg.unmasker import Unmasker
from appliance.federation.secagg.unmasking import SeedRecovery
from appliance.protocol.secagg_messages import (
    Cohort,
    MaskedRanges,
    Ranges,
    SelfMaskSeeds,
    ShardStatus,
    SharesMissing,
    SharesStored,
    UnmaskShares,
)


class SecAggAggregatorHandler(Handler):
    """Adds the cohort's masked ranges, then collects the shares that unmask its sum. Runs on the event loop."""

    def __init__(self, context: Context, unmasker: Unmasker, shards: ShardHandler, *, jobs: SecAggJobs) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._unmasker = unmasker
        self._shards = shards

        self._cohort_id = b""
        self._shape: VectorShape | None = None
        self._masked_ranges: dict[NodeName, bytes] = {}
        self._ranges: Ranges | None = None

        self._recovery: SeedRecovery | None = None
        self._reply_secrets: dict[NodeName, bytes] = {}
        self._seeds: list[bytes] = []

    def _current_cohort(self, peer: NodeName, cohort_id: bytes) -> Cohort | None:
        """Return the current cohort if a member's message belongs to it, else None. Drops earlier cohorts' inputs."""
        cohort = self._core.aggregator.cohort
        plan = self._core.aggregator.plan
        if cohort is None or plan is None:
            return None
        if cohort_id != cohort.id or peer not in cohort.members:
            return None  # for an earlier cohort; the member will receive the current one

        if self._cohort_id != cohort_id:
            try:
                self._shape = self._jobs.vector_shape(plan, cohort)
            except ApplianceError:
                return None  # the base model is missing and is being fetched
            self._cohort_id = cohort_id
            self._masked_ranges = {}
            self._ranges = None
        return cohort

    def on_masked_ranges(self, peer: NodeName, message: MaskedRanges) -> None:
        """Accept a member's input to range agreement, and reply once all have arrived. Raises RemoteError."""
        cohort = self._current_cohort(peer, message.roster)
        if cohort is None or self._shape is None:
            return

        if self._ranges is not None:
            self._mesh.send(peer, self._ranges)
            return

        tensors = self._shape.tensors
        grid = self._shape.grid
        expected_bytes = WORD_BYTES * range_ring(tensors, grid).size
        check_length("masked range vector", len(message.numbers), expected_bytes)
        self._masked_ranges.setdefault(peer, message.numbers)

        if len(self._masked_ranges) == len(cohort.members):
            vectors = map(to_words, self._masked_ranges.values())
            self._ranges = agree_on_ranges(message.roster, vectors, tensors, grid)
            for member in cohort.members:
                self._mesh.send(member, self._ranges)

        event = MaskedRangesReceived(member=peer, cohort_id=message.roster)
        self._dispatch(self._core.aggregator.on_collector_event(event, self._clock()))

    def on_status(self, peer: NodeName, message: SharesStored | SharesMissing | ShardStatus) -> None:
        """Handle a node's report on its shares, or on its shard."""
        event: ShardReported | ShareStatus
        if isinstance(message, ShardStatus):
            event = ShardReported(owner=peer, message=message)
        else:
            event = ShareStatus(member=peer, message=message)

        term_and_round = (message.term, message.round)
        self._dispatch(self._core.aggregator.on_collector_event(event, self._clock(), for_round=term_and_round))

    def handles_round(self, round_: Round) -> bool:
        """Return whether a round is the current one and uses secure aggregation."""
        plan = self._core.aggregator.plan
        if plan is None:
            return False
        return plan.round == round_ and plan.uses_secagg

    def sum_updates(self, action: actions.Aggregate) -> None:
        """Report the masked sum that this node has gathered."""
        self._cohort_id = b""
        digest = self._shards.masked_sum
        self._dispatch(self._core.on_model_stored(digest, self._clock()))
        result = AggregationResult(digest=digest, sum_bytes=self._shards.sum_bytes)
        self._dispatch(self._core.aggregator.on_aggregated(action.term, action.round, result, self._clock()))

    def on_unmask_shares(self, holder: NodeName, message: UnmaskShares) -> None:
        """Handle a share holder's shares for the committed masked sum."""
        recovery = self._recovery
        masked_sum = self._core.studies.masked_sum
        if masked_sum is None:
            if recovery is None or not self._seeds:
                return
            # A slow node may ask for the seeds after the round's model is committed.
            masked_sum = recovery.masked_sum
        if message.roster != masked_sum.roster or not self._core.is_leading:
            return

        if recovery is None or recovery.masked_sum != masked_sum:
            privacy = self._core.studies.by_name[masked_sum.study].study.privacy
            threshold = privacy.threshold(masked_sum.voters, self._core.aggregator.membership.byzantine)
            recovery = SeedRecovery(masked_sum, threshold)
            self._recovery = recovery
            self._reply_secrets.clear()
            self._seeds = []

        self._reply_secrets[holder] = message.reply_secret
        if self._seeds:
            self._send_seeds()
            return
        if not message.shares:
            return  # the sender holds no shares and only wants the seeds

        def on_shares_added(_: None) -> None:
            seeds = recovery.seeds()
            awaits_seeds = recovery is self._recovery and not self._seeds
            if seeds is None or not awaits_seeds:
                return

            self._seeds = list(seeds)
            for faulty_holder in sorted(recovery.faulty_holders):
                self._executor.log_rejection(f"a seed share from {faulty_holder}", "the share is invalid")
            self._send_seeds()
            self._unmasker.unmask(masked_sum, self._seeds)

        term = self._core.term

        def on_error(error: Exception) -> None:
            if recovery is self._recovery and not self._seeds:
                self._recovery = None  # it would ignore this holder's next message
            self._executor.report_fault("aggregation", error)
            reason = str(error)
            self._dispatch(self._core.aggregator.on_aggregation_failed(term, masked_sum.round, reason, self._clock()))

        add_shares = functools.partial(recovery.add_shares, holder, message)
        self._executor.run_on_aggregator(add_shares, on_shares_added, on_error)

    def _send_seeds(self) -> None:
        """Send the seeds to every node that has responded, so that each can unmask the sum itself."""
        assert self._recovery is not None  # noqa: S101 - the seeds came from it
        masked_sum = self._recovery.masked_sum
        secrets = dict(self._reply_secrets)
        self._reply_secrets.clear()

        for holder, secret in secrets.items():
            if holder != self._core.node:
                content = seal_under_key(b"".join(self._seeds), secret, term=self._core.term, round=masked_sum.round)
                self._mesh.send(holder, SelfMaskSeeds(roster=masked_sum.roster, sealed=content))

    def advance(self) -> None:
        """Report the result of unmasking to the aggregator, if it is waiting for one."""
        masked_sum = self._core.studies.masked_sum
        if self._core.aggregator.phase is not AggregatorPhase.UNMASKING or masked_sum is None:
            return

        if self._seeds and self._recovery is not None:
            if self._recovery.masked_sum == masked_sum:
                self._unmasker.unmask(masked_sum, self._seeds)  # the masked sum may have arrived only after the seeds

        if self._unmasker.last_result is None:
            return
        last_sum, result = self._unmasker.last_result
        if last_sum != masked_sum:
            return

        term = self._core.term
        if isinstance(result, InvalidSumError):
            self._dispatch(self._core.aggregator.on_invalid_sum(term, masked_sum.round, str(result), self._clock()))
        else:
            self._dispatch(self._core.aggregator.on_aggregated(term, masked_sum.round, result, self._clock()))


def check_length(subject: str, length: int, expected: int) -> None:
    """Raise RemoteError if a member's vector has the wrong length."""
    if length != expected:
        raise RemoteError(f"sum: the {subject} has {length} bytes instead of {expected}")
