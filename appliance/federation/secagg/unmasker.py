"""Every node's work once the masked sum is committed: releasing its shares, and unmasking the sum itself."""

import functools
import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from appliance.cluster.crypto.envelope.header import parse_header
from appliance.cluster.crypto.envelope.keys import round_key_id
from appliance.cluster.crypto.envelope.seal import open_under_key
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, Monotonic, NodeName
from appliance.common.random import RandomBytes
from appliance.common.timing import Backoff
from appliance.federation.rounds.exchange_interfaces import REPLY_TIMEOUT_S
from appliance.federation.runtime.callbacks import check_model_lost
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.jobs import SecAggJobs, UnmaskedSum
from appliance.federation.secagg.masking import COMMITMENT_BYTES, seed_commitment
from appliance.federation.secagg.shamir import SECRET_BYTES
from appliance.federation.secagg.share_store import CohortSecrets, ShareStore
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.validation.context import UnmaskResult
from appliance.protocol.messages import EnvelopeMessage
from appliance.protocol.model_metadata import MaskedSum
from appliance.protocol.secagg_messages import (
    SelfMaskSeeds,
)

MAX_REPLY_SECRETS = 8
_INVALID_STATISTICS_TEXT = (
    "a site sent invalid evaluation statistics, so metrics are missing; the sum does not show which site: "
    "ask the operators to check their nodes and any custom training code"
)

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _CommittedSum:
    """A committed masked sum.

    Attributes:
        plan: the plan of the sum's round.
        since: when this node began to track the sum.
        seeds: the self-mask seeds; empty until they arrive, and again once unmasking has begun.
    """

    sum: MaskedSum
    plan: RoundPlan
    since: Monotonic
    seeds: Sequence[bytes] = ()

    @property
    def pins(self) -> tuple[Digest, Digest]:
        """The files that unmasking needs: the masked sum and its base model."""
        return self.sum.digest, self.sum.base


class Unmasker(Handler):
    """Turns each committed masked sum into the round's result. Runs on the event loop."""

    def __init__(
        self,
        context: Context,
        *,
        jobs: SecAggJobs,
        share_store: ShareStore,
        random: RandomBytes,
        on_unmasked: Callable[[], None],
    ) -> None:
        """``on_unmasked``: called after a sum is unmasked, so that the leader need not wait for its next tick."""
        super().__init__(context)
        self._on_unmasked = on_unmasked
        self._jobs = jobs
        self._share_store = share_store
        self._random = random

        self._unmask_backoff = Backoff(initial_s=1.0, max_s=10.0)
        self._reply_secrets: OrderedDict[bytes, bytes] = OrderedDict()
        self._committed: _CommittedSum | None = None
        self._unmasking_id: bytes = b""
        """The cohort id of the sum that is being unmasked; empty while no sum is."""
        self._unverified_id: bytes = b""
        """The cohort id of a sum whose seeds this node could not verify: it is a share holder, but lacks the shares."""
        self.last_result: tuple[MaskedSum, UnmaskedSum | InvalidSumError] | None = None
        """The latest masked sum that this node has unmasked, and the result."""

    def advance(self, now: Monotonic) -> None:
        """Take the next step, or send this node's shares again if that is due."""
        self._advance_unmasking(now)

        masked_sum = self._core.studies.masked_sum or self._sum_without_seeds
        if masked_sum is not None:
            self._send_unmask_shares(masked_sum, now)

    @property
    def _sum_without_seeds(self) -> MaskedSum | None:
        """The tracked sum, if only its seeds are missing for unmasking; otherwise None.

        A quorum may end the round, and the leader rotate its key, before a slow node's request for them has arrived.
        """
        committed = self._committed
        if committed is None or committed.seeds:
            return None
        if self._unmasking_id or self._has_unmasked(committed.sum):
            return None
        if not self._core.stored.issuperset(committed.pins):
            return None
        return committed.sum

    def _advance_unmasking(self, now: Monotonic) -> None:
        """Track the committed sum, and unmask it once its seeds and files are here.

        A quorum may commit the round's model before that. This node still computes the model, rather than download it.
        """
        core = self._core
        committed = self._committed
        masked_sum = core.studies.masked_sum

        if committed is not None:
            is_unmasking = self._unmasking_id == committed.sum.roster
            if not is_unmasking and self._is_obsolete(committed):
                core.retention.unpin_models(committed.pins)
                self._dispatch(core.on_sum_obsolete(committed.sum.digest))
                committed = None
                self._committed = None

        tracked_sum = None if committed is None else committed.sum
        if masked_sum is not None and masked_sum != tracked_sum:
            plan = core.plan_for(masked_sum.study)
            if plan is not None:
                if committed is not None:
                    core.retention.unpin_models(committed.pins)
                committed = _CommittedSum(sum=masked_sum, plan=plan, since=now)
                self._committed = committed
                for digest in committed.pins:
                    core.retention.pin_model(digest)

        if committed is None:
            return
        if committed.seeds and core.stored.issuperset(committed.pins):
            self._unmask(committed)

    def _is_obsolete(self, committed: _CommittedSum) -> bool:
        """Return whether the sum's round is over, and this node no longer needs to compute the round's model."""
        studies = self._core.studies
        masked_sum = committed.sum
        if studies.masked_sum == masked_sum:
            return False
        if not studies.has_committed_sum(masked_sum.study, masked_sum.roster) or self._has_unmasked(masked_sum):
            return True

        entry = studies.by_name[masked_sum.study].lineage.last_entry
        return entry is None or entry.digest in self._core.stored

    def may_produce(self, digest: Digest) -> bool:
        """Return whether this node is about to compute a model that may have this digest."""
        committed = self._committed
        if committed is None or digest in committed.pins:
            return False
        if not self._core.stored.issuperset(committed.pins):
            return False

        is_recent = self._clock() < committed.since + REPLY_TIMEOUT_S
        awaits_seeds = is_recent and not self._has_unmasked(committed.sum)
        return awaits_seeds or bool(self._unmasking_id)

    def _send_unmask_shares(self, masked_sum: MaskedSum, now: Monotonic) -> None:
        """Send this node's shares to the leader, even after unmasking locally: a new leader may need them again."""
        announcement = self._core.participant.key_announcement
        if announcement is None:
            return
        retry_target = (masked_sum.roster, announcement.key_id)
        if not self._unmask_backoff.try_attempt(retry_target, now):
            return

        secret = self._random(SECRET_BYTES)
        self._reply_secrets[round_key_id(secret)] = secret
        if len(self._reply_secrets) > MAX_REPLY_SECRETS:
            self._reply_secrets.popitem(last=False)

        def seal() -> EnvelopeMessage:
            secrets = self._share_store.release_for_unmasking(masked_sum.round, masked_sum.roster, masked_sum.base)
            if secrets is None:
                # A node without shares still needs the seeds, because it signs only a model that it has computed.
                secrets = CohortSecrets(roster=masked_sum.roster, round=masked_sum.round, lock=b"", shares=())
            return self._jobs.seal_unmask_shares(secrets, secret, announcement)

        def on_sealed(envelope: EnvelopeMessage) -> None:
            if self._core.leader is not None:
                self._mesh.send(self._core.leader, envelope)

        on_error = functools.partial(self._executor.report_fault, "state")  # the backoff repeats the job
        self._executor.run_in_pool(seal, on_sealed, on_error)

    def on_seeds(self, peer: NodeName, message: SelfMaskSeeds) -> None:
        """Handle the self-mask seeds that the leader reconstructed for the committed sum."""
        if peer != self._core.leader or self._committed is None:
            return

        masked_sum = self._committed.sum
        if message.roster != masked_sum.roster:
            return

        header = parse_header(message.sealed)
        secret = self._reply_secrets.get(header.key_id)
        if secret is None:
            return

        content = open_under_key(message.sealed, secret)
        if len(content) != SECRET_BYTES * len(masked_sum.members):
            raise RemoteError("sum: the number of self-mask seeds does not match the cohort size")

        offsets = range(0, len(content), SECRET_BYTES)
        seeds = [content[offset : offset + SECRET_BYTES] for offset in offsets]
        self.unmask(masked_sum, seeds)

    def unmask(self, masked_sum: MaskedSum, seeds: Sequence[bytes]) -> None:
        """Unmask the committed sum with these seeds, as soon as the sum and its base model are on this node."""
        if self._committed is not None and self._committed.sum == masked_sum:
            self._committed.seeds = seeds
            self._advance_unmasking(self._clock())

    def _unmask(self, committed: _CommittedSum) -> None:
        """Verify the seeds, unmask the sum, and compute the round's result."""
        masked_sum = committed.sum
        plan = committed.plan
        seeds = committed.seeds
        committed.seeds = ()  # after a failure, wait until they are sent again

        if self._unmasking_id == masked_sum.roster or self._has_unmasked(masked_sum):
            return
        self._unmasking_id = masked_sum.roster

        def verify_and_unmask() -> UnmaskedSum:
            secrets = self._share_store.release_for_unmasking(masked_sum.round, masked_sum.roster, masked_sum.base)
            if secrets is not None:
                for seed, share in zip(seeds, secrets.shares, strict=False):
                    if seed_commitment(seed) != share[:COMMITMENT_BYTES]:
                        raise RemoteError("sum: a self-mask seed does not match the share that its owner sent")
            elif self._core.node in masked_sum.holders:
                self._unverified_id = masked_sum.roster

            return self._jobs.unmask(masked_sum, list(seeds), plan)

        def on_done(result: UnmaskedSum) -> None:
            self._unmasking_id = b""
            self.last_result = masked_sum, result

            if result.has_invalid_statistics:
                self._executor.report_fault("metrics", OperatorError(_INVALID_STATISTICS_TEXT))
            else:
                self._executor.clear_fault("metrics")

            if masked_sum == self._core.studies.masked_sum:
                self._dispatch(self._core.on_sum_unmasked(result.digest, self._clock()))
            self._dispatch(self._core.on_model_stored(result.digest, self._clock()))
            self._on_unmasked()

        def on_error(error: Exception) -> None:
            self._unmasking_id = b""
            if isinstance(error, InvalidSumError):
                self.last_result = masked_sum, error
                log.error("%s: the sum of the updates is invalid: %s", plan.name, error)
                self._on_unmasked()
            elif isinstance(error, RemoteError):
                self._executor.log_rejection("the leader's self-mask seeds", error.reason)
            else:
                self._executor.report_fault("aggregation", error)
                for digest in committed.pins:
                    check_model_lost(digest, self._core, self._models)
                aggregator = self._core.aggregator  # only the leader's has a round
                now = self._clock()
                self._dispatch(aggregator.on_aggregation_failed(self._core.term, masked_sum.round, str(error), now))

        self._executor.run_in_pool(verify_and_unmask, on_done, on_error)

    @property
    def unmasked(self) -> UnmaskResult | None:
        """This node's own result of unmasking the latest sum; None if it has none, or could not verify the seeds."""
        if self.last_result is None:
            return None
        masked_sum, result = self.last_result
        if masked_sum.roster == self._unverified_id:
            return None

        if isinstance(result, InvalidSumError):
            return UnmaskResult(cohort=masked_sum.roster, digest=None)
        return UnmaskResult(
            cohort=masked_sum.roster, digest=result.digest, samples=result.samples, metrics=result.metrics
        )

    def _has_unmasked(self, masked_sum: MaskedSum) -> bool:
        if self.last_result is None:
            return False
        last_sum, _ = self.last_result
        return last_sum.roster == masked_sum.roster
