"""The participant's side of secure aggregation: key agreement, masking the update, and unmasking the committed sum."""

import contextlib
import functools
import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence

from appliance.common.clock import Clock
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.model_metadata import MaskedSum, SiteReport
from appliance.common.random import RandomBytes
from appliance.crypto.envelope.header import parse_header
from appliance.crypto.envelope.keys import round_key_id
from appliance.crypto.envelope.seal import open_under_key
from appliance.crypto.shamir import SECRET_BYTES
from appliance.exchange.secagg.decoding import InvalidSumError
from appliance.exchange.secagg.jobs import SecAggJobs, UnmaskedSum
from appliance.exchange.secagg.masking import COMMITMENT_BYTES, MaskAgreement, seed_commitment
from appliance.exchange.secagg.participant import MaskedUpdateAccepted
from appliance.exchange.secagg.share_store import CohortSecrets, ShareStore
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.callbacks import Dispatch
from appliance.node.service_interfaces import Mesh
from appliance.protocol.messages import EnvelopeMessage
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    Cohort,
    MaskedRanges,
    MaskedUpdate,
    MaskedUpdateAck,
    Ranges,
    SeedShare,
    SelfMaskSeeds,
    SharesMissing,
    SharesStored,
)
from appliance.rounds.exchange_interfaces import FinishedUpdate
from appliance.rounds.round_plan import RoundPlan
from appliance.rounds.timing import Backoff
from appliance.storage.checksummed import Absent
from appliance.validation.context import UnmaskResult

MAX_UNANSWERED_REQUESTS = 2
"""The number of unanswered requests for a member's share, after which this node reports it to the leader as missing."""
MAX_REPLY_SECRETS = 8
_INVALID_STATISTICS_TEXT = (
    "a site sent invalid evaluation statistics, so metrics are missing; the sum does not show which site: "
    "ask the operators to check their nodes and any custom training code"
)

log = logging.getLogger(__name__)


class SecAggParticipantHandler:
    """Drives this node through a secure aggregation round, resending until the round ends. Runs on the event loop."""

    def __init__(
        self,
        core: NodeCore,
        executor: Executor,
        *,
        jobs: SecAggJobs,
        share_store: ShareStore,
        mesh: Mesh,
        random: RandomBytes,
        clock: Clock,
        dispatch: Dispatch,
        on_unmasked: Callable[[], None],
    ) -> None:
        """``on_unmasked``: called after a sum is unmasked, so that the leader need not wait for its next tick."""
        self._on_unmasked = on_unmasked
        self._core = core
        self._jobs = jobs
        self._share_store = share_store
        self._mesh = mesh
        self._random = random
        self._clock = clock
        self._executor = executor
        self._dispatch = dispatch
        self._agreement: MaskAgreement | None = None
        self._cohort: Cohort | None = None
        self._latest_attempt: tuple[Term, int] = 0, 0
        self._early_keys: dict[NodeName, AdvertiseKeys] = {}
        self._share_backoff = Backoff(initial_s=1.0, max_s=10.0)
        self._persist_started = False
        self._outgoing: MaskedRanges | MaskedUpdate | None = None
        """The message that is resent to the leader until it replies."""
        self._submit_backoff = Backoff(initial_s=3.0, max_s=30.0, transfer=core.transfer)
        self._unmask_backoff = Backoff(initial_s=1.0, max_s=10.0)
        self._reply_secrets: OrderedDict[bytes, bytes] = OrderedDict()
        self._unmasking_id: bytes = b""
        self._unverified_id: bytes = b""
        """The cohort id of a sum whose seeds this node could not verify: it is a share holder, but lacks the shares."""
        self.last_result: tuple[MaskedSum, UnmaskedSum | InvalidSumError] | None = None
        """The latest masked sum that this node has unmasked, and the result."""

    # --- before the sum is committed ---------------------------------------------------------------------------------

    def prepare_report(self, update: FinishedUpdate) -> None:
        """Compute this site's report on its pending update."""

        def on_done(report: SiteReport | Absent) -> None:
            if isinstance(report, Absent):
                self._on_update_lost(report)
            else:
                self._dispatch(self._core.on_report_ready(update.update_id, report, self._clock()))

        def on_error(error: Exception) -> None:
            if self._core.participant.pending_update == update:
                self._executor.report_fault("aggregation", error)

        plan = self._plan_for(update.study)
        if plan is not None and plan.round == update.round:
            self._executor.run_in_pool(functools.partial(self._jobs.report, plan), on_done, on_error)

    def on_cohort(self, cohort: Cohort) -> None:
        """Handle the leader's announcement of the cohort, which it repeats periodically."""
        if (cohort.leader, cohort.term) != (self._core.leader, self._core.term):
            return
        if self._cohort == cohort:
            return
        problem = self._core.validate_cohort(cohort)
        if problem is None and (cohort.term, cohort.attempt) <= self._latest_attempt:
            problem = "a newer cohort was already announced"
        if problem is not None:
            if problem:
                self._executor.log_rejection("the leader's cohort", problem)
            return
        self._cohort, self._latest_attempt = cohort, (cohort.term, cohort.attempt)
        if self._core.node not in cohort.holders:
            self._agreement = self._outgoing = None
            return
        state = self._core.studies.by_name[cohort.study]
        max_faulty = self._core.aggregator.membership.byzantine
        threshold = state.study.privacy.threshold(len(cohort.voters), max_faulty)
        self._agreement = MaskAgreement(self._core.node, cohort, threshold, self._random)
        self._outgoing, self._persist_started = None, False
        for backoff in (self._share_backoff, self._submit_backoff):
            backoff.reset()
        early_keys, self._early_keys = self._early_keys, {}
        for peer, key in early_keys.items():
            with contextlib.suppress(RemoteError):  # for example, the key was for another cohort
                self.on_message(peer, key)
        self.advance()

    def on_message(
        self, peer: NodeName, message: AdvertiseKeys | SeedShare | Ranges | MaskedUpdateAck | SelfMaskSeeds
    ) -> None:
        """Handle a peer's secure aggregation message. Raises RemoteError if it is invalid."""
        agreement = self._agreement
        if isinstance(message, SelfMaskSeeds):
            self._on_seeds(peer, message)
        elif agreement is None or message.roster != agreement.cohort_id:
            if isinstance(message, AdvertiseKeys):  # the peer received the cohort before this node did
                self._early_keys[peer] = message
        elif isinstance(message, AdvertiseKeys):
            if peer not in agreement.cohort.holders:
                raise RemoteError("sum: the sender is not a share holder of this cohort")
            if (reply := agreement.handle_keys(peer, message)) is not None:
                self._mesh.send(peer, reply)
        elif isinstance(message, SeedShare):
            self._on_share(agreement, peer, message)
        elif isinstance(message, Ranges):
            if peer == self._core.leader and isinstance(self._outgoing, MaskedRanges):
                self._outgoing = None
                self._mask(agreement, message)
        elif peer == self._core.leader:
            self._outgoing = None
            announcement = self._core.participant.key_announcement
            if announcement is not None:
                event = MaskedUpdateAccepted(agreement.cohort.round, announcement.key_id)
                self._dispatch(self._core.on_submitter_event(event, self._clock()))
        self.advance()

    def _on_share(self, agreement: MaskAgreement, peer: NodeName, share: SeedShare) -> None:
        try:
            agreement.handle_share(peer, share)
        except RemoteError as error:
            self._report_missing_shares(agreement, (peer,))
            self._executor.log_rejection(f"the seed share that {peer} sent to {self._core.node}", error.reason)

    def advance(self) -> None:
        """Take the next protocol step, or retry one that is due. Also called on every tick."""
        now = self._clock()
        if (masked_sum := self._core.studies.masked_sum) is not None:
            self._agreement = self._outgoing = None
            self._send_unmask_shares(masked_sum, now)
            return
        agreement = self._agreement
        if agreement is None:
            return
        cohort = agreement.cohort
        if cohort.round != self._core.studies.next_round or cohort.term != self._core.term:
            self._agreement = self._outgoing = None
        elif not agreement.is_ready:
            if self._share_backoff.is_due(now):
                self._share_backoff.record_attempt(now)
                self._request_shares(agreement)
        elif not self._persist_started:
            self._persist_secrets(agreement)
        elif self._submit_backoff.is_due(now):
            self._submit_backoff.record_attempt(now)
            if self._outgoing is not None:
                self._mesh.send(cohort.leader, self._outgoing)
            elif not agreement.seed:
                self._mesh.send(cohort.leader, SharesStored(cohort.term, cohort.round, agreement.cohort_id))

    def _request_shares(self, agreement: MaskAgreement) -> None:
        for member in agreement.missing:
            self._mesh.send(member, agreement.advertisement)
        if self._share_backoff.attempts > MAX_UNANSWERED_REQUESTS and agreement.missing:
            self._report_missing_shares(agreement, agreement.missing)

    def _report_missing_shares(self, agreement: MaskAgreement, missing: tuple[NodeName, ...]) -> None:
        cohort = agreement.cohort
        self._mesh.send(cohort.leader, SharesMissing(cohort.term, cohort.round, agreement.cohort_id, missing))

    def _persist_secrets(self, agreement: MaskAgreement) -> None:
        """Persist the seed and shares needed for unmasking, before sending anything that could enter the sum."""
        self._persist_started = True
        self._submit_backoff.postpone(Monotonic(float("inf")))
        cohort = agreement.cohort
        secrets = CohortSecrets(
            agreement.cohort_id,
            cohort.round,
            agreement.seed,
            tuple(agreement.shares[member] for member in cohort.members),
        )

        def on_persisted(_: None) -> None:
            if agreement is not self._agreement:
                return
            if agreement.seed:
                self._mask(agreement)
            else:
                self._start_submitting()

        self._executor.run_in_pool(functools.partial(self._share_store.save, secrets), on_persisted)

    def _mask(self, agreement: MaskAgreement, ranges: Ranges | None = None) -> None:
        """Mask the update, or this node's input to range agreement if the ranges are still needed."""
        plan = self._plan_for(agreement.cohort.study)
        if plan is None:
            return

        def mask() -> MaskedRanges | MaskedUpdate | Absent:
            if ranges is None and agreement.cohort.is_exact and plan.kind == "train":
                vector = self._jobs.mask_ranges(agreement, plan)
                return vector if isinstance(vector, Absent) else MaskedRanges(agreement.cohort_id, vector)
            values = self._jobs.mask(agreement, plan, ranges)
            return values if isinstance(values, Absent) else MaskedUpdate(agreement.cohort_id, values)

        def on_masked(message: MaskedRanges | MaskedUpdate | Absent) -> None:
            if isinstance(message, Absent):
                self._on_update_lost(message)
            elif agreement is self._agreement:
                self._outgoing = message
                self._start_submitting()

        # A failure appears in this node's status, and the leader continues without this node.
        self._executor.run_in_pool(mask, on_masked, functools.partial(self._executor.report_fault, "aggregation"))

    def _on_update_lost(self, absent: Absent) -> None:
        if (update := self._core.participant.pending_update) is not None:
            self._dispatch(self._core.on_update_lost(update.update_id, absent.reason, self._clock()))

    def _start_submitting(self) -> None:
        self._submit_backoff.reset()
        self.advance()

    # --- after the sum is committed ----------------------------------------------------------------------------------

    def _send_unmask_shares(self, masked_sum: MaskedSum, now: Monotonic) -> None:
        """Send this node's shares to the leader, even after unmasking locally: a new leader may need them again."""
        announcement = self._core.participant.key_announcement
        if announcement is None or not self._unmask_backoff.try_attempt((masked_sum.roster, announcement.key_id), now):
            return
        secret = self._random(SECRET_BYTES)
        self._reply_secrets[round_key_id(secret)] = secret
        if len(self._reply_secrets) > MAX_REPLY_SECRETS:
            self._reply_secrets.popitem(last=False)

        def seal() -> EnvelopeMessage:
            secrets = self._share_store.release_for_unmasking(masked_sum.round, masked_sum.roster, masked_sum.base)
            # A node without shares still needs the seeds, because it signs only a model that it has computed.
            secrets = secrets or CohortSecrets(masked_sum.roster, masked_sum.round, b"", ())
            return self._jobs.seal_unmask_shares(secrets, secret, announcement)

        def on_sealed(envelope: EnvelopeMessage) -> None:
            if self._core.leader is not None:
                self._mesh.send(self._core.leader, envelope)

        self._executor.run_in_pool(seal, on_sealed)

    def _on_seeds(self, peer: NodeName, message: SelfMaskSeeds) -> None:
        """Handle the self-mask seeds that the leader reconstructed for the committed sum."""
        masked_sum = self._core.studies.masked_sum
        if peer != self._core.leader or masked_sum is None or message.roster != masked_sum.roster:
            return
        secret = self._reply_secrets.get(parse_header(message.sealed).key_id)
        if secret is None:
            return
        content = open_under_key(message.sealed, secret)
        if len(content) != SECRET_BYTES * len(masked_sum.members):
            raise RemoteError("sum: the number of self-mask seeds does not match the cohort size")
        self.unmask(
            masked_sum, [content[offset : offset + SECRET_BYTES] for offset in range(0, len(content), SECRET_BYTES)]
        )

    def unmask(self, masked_sum: MaskedSum, seeds: Sequence[bytes]) -> None:
        """Verify the seeds, unmask the committed sum, and compute the round's result."""
        plan = self._plan_for(masked_sum.study)
        if self._unmasking_id == masked_sum.roster or self._has_unmasked(masked_sum) or plan is None:
            return
        if masked_sum.digest not in self._core.stored or plan.base not in self._core.stored:
            return  # both are being fetched, or this node will fetch the resulting model instead
        self._unmasking_id = masked_sum.roster

        def verify_and_unmask() -> UnmaskedSum:
            secrets = self._share_store.release_for_unmasking(masked_sum.round, masked_sum.roster, masked_sum.base)
            if secrets is None and self._core.node in masked_sum.holders:
                self._unverified_id = masked_sum.roster
            for seed, share in zip(seeds, () if secrets is None else secrets.shares, strict=False):
                if seed_commitment(seed) != share[:COMMITMENT_BYTES]:
                    raise RemoteError("sum: a self-mask seed does not match the share that its owner sent")
            return self._jobs.unmask(masked_sum, list(seeds), plan)

        def on_done(result: UnmaskedSum) -> None:
            self._unmasking_id = b""
            self.last_result = masked_sum, result
            if result.has_invalid_statistics:
                self._executor.report_fault("metrics", OperatorError(_INVALID_STATISTICS_TEXT))
            else:
                self._executor.clear_fault("metrics")
            self._dispatch(self._core.on_sum_unmasked(result.digest, self._clock()))
            self._dispatch(self._core.on_model_stored(result.digest, self._clock()))
            self._on_unmasked()

        def on_error(error: Exception) -> None:
            self._unmasking_id = b""
            if isinstance(error, InvalidSumError):
                self.last_result = masked_sum, error
                log.error("round %d: the sum of the updates is invalid: %s", masked_sum.round, error)
                self._on_unmasked()
            elif isinstance(error, RemoteError):
                self._executor.log_rejection("the leader's self-mask seeds", error.reason)
            else:
                self._executor.report_fault("aggregation", error)

        self._executor.run_in_pool(verify_and_unmask, on_done, on_error)

    @property
    def verified_cohort(self) -> Cohort | None:
        """The latest cohort that this node has validated; None on a share holder until key agreement is done."""
        cohort, agreement = self._cohort, self._agreement
        if cohort is None or self._core.node not in cohort.holders:
            return cohort
        return cohort if agreement is not None and agreement.is_ready else None

    @property
    def unmasked(self) -> UnmaskResult | None:
        """This node's own result of unmasking the latest sum; None if it has none, or could not verify the seeds."""
        if self.last_result is None or self.last_result[0].roster == self._unverified_id:
            return None
        masked_sum, result = self.last_result
        if isinstance(result, InvalidSumError):
            return UnmaskResult(masked_sum.roster, None)
        return UnmaskResult(masked_sum.roster, result.digest, result.samples, result.metrics)

    def _has_unmasked(self, masked_sum: MaskedSum) -> bool:
        return self.last_result is not None and self.last_result[0].roster == masked_sum.roster

    def _plan_for(self, study: str) -> RoundPlan | None:
        state = self._core.studies.by_name.get(study)
        return None if state is None else self._core.studies.build_plan(state)
