"""The participant's side of secure aggregation: key agreement, masking the update, and unmasking the committed sum."""

import contextlib
import functools
import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence

from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.model_metadata import MaskedSum
from appliance.crypto.envelope.header import parse_header
from appliance.crypto.envelope.keys import round_key_id
from appliance.crypto.envelope.seal import open_under_key
from appliance.crypto.shamir import SECRET_BYTES
from appliance.exchange.secagg.jobs import InvalidSumError, UnmaskedSum
from appliance.exchange.secagg.masking import CHECK_BYTES, MaskAgreement, check_of
from appliance.exchange.secagg.participant import MaskedUpdateAccepted
from appliance.exchange.secagg.share_store import CohortSecrets
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.base import CarryOut
from appliance.node.services import Services
from appliance.protocol.messages import EnvelopeMessage
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    Cohort,
    MaskedUpdate,
    MaskedUpdateAck,
    SeedShare,
    SelfMaskSeeds,
    SharesMissing,
    SharesStored,
)
from appliance.rounds.plan import RoundPlan
from appliance.rounds.timing import Backoff
from appliance.storage.checksummed import Absent
from appliance.validation.context import Unmasked

STUCK_AFTER = 2
"""Unanswered requests to a cohort member, after which the leader is told that its share is missing."""
SECRETS_HELD = 8

log = logging.getLogger(__name__)


class SecAggParticipantHandler:
    """Drives this node through a secure aggregation round, resending until the round ends. Runs on the event loop."""

    def __init__(
        self,
        core: NodeCore,
        shells: Services,
        errands: Executor,
        *,
        carry_out: CarryOut,
        opened_one: Callable[[], None],
    ) -> None:
        """``on_unmasked``: called after a sum is unmasked, so that the leader need not wait for its next tick."""
        self._opened_one = opened_one
        self._core = core
        self._shells = shells
        self._work = shells.sums
        self._errands = errands
        self._carry_out = carry_out
        self._agreement: MaskAgreement | None = None
        self._cohort: Cohort | None = None
        self._latest: tuple[Term, int] = 0, 0
        self._early: dict[NodeName, AdvertiseKeys] = {}
        self._ask = Backoff(first_s=1.0, most_s=10.0)
        self._is_kept = False
        self._masked: MaskedUpdate | None = None
        self._hand_in = Backoff(first_s=3.0, most_s=30.0, transfer=core.transfer)
        self._unlock = Backoff(first_s=1.0, most_s=10.0)
        self._secrets: OrderedDict[bytes, bytes] = OrderedDict()
        self._opening: bytes = b""
        self._without_shares: bytes = b""
        """The cohort id of a sum whose seeds this node should verify as a share holder, but has no shares for."""
        self.opened: tuple[MaskedSum, UnmaskedSum | InvalidSumError] | None = None
        """The latest masked sum that this node has unmasked, and the result."""

    # --- before the sum is committed ---------------------------------------------------------------------------------

    def heard(self, roster: Cohort) -> None:
        """Handle the leader's announcement of the cohort, which it repeats periodically."""
        if (roster.leader, roster.term) != (self._core.leader, self._core.term):
            return
        if self._cohort == roster:
            return
        problem = self._core.problem_with(roster)
        if problem is None and (roster.term, roster.attempt) <= self._latest:
            problem = "a newer cohort was already announced"
        if problem is not None:
            if problem:
                self._errands.refused("the leader's cohort", problem)
            return
        self._cohort, self._latest = roster, (roster.term, roster.attempt)
        if self._core.node not in roster.holders:
            self._agreement = self._masked = None
            return
        found = self._core.studies.by_name[roster.study]
        liars = self._core.aggregator.electorate.liars
        threshold = found.study.privacy.threshold(len(roster.voters), liars)
        self._agreement = MaskAgreement(self._core.node, roster, threshold, self._shells.random)
        self._masked, self._is_kept = None, False
        for retry in (self._ask, self._hand_in):
            retry.reset()
        early, self._early = self._early, {}
        for peer, key in early.items():
            with contextlib.suppress(RemoteError):  # for example, the key was for another cohort
                self.take(peer, key)
        self.advance()

    def take(self, peer: NodeName, message: AdvertiseKeys | SeedShare | MaskedUpdateAck | SelfMaskSeeds) -> None:
        """Handle a peer's secure aggregation message. Raises RemoteError if it is invalid."""
        agreement = self._agreement
        if isinstance(message, SelfMaskSeeds):
            self._take_locks(peer, message)
        elif agreement is None or message.roster != agreement.id:
            if isinstance(message, AdvertiseKeys):  # the peer received the cohort before this node did
                self._early[peer] = message
        elif isinstance(message, AdvertiseKeys):
            if peer not in agreement.roster.holders:
                raise RemoteError("sum: the sender is not a share holder of this cohort")
            if (answer := agreement.answer(peer, message)) is not None:
                self._shells.mesh.send(peer, answer)
        elif isinstance(message, SeedShare):
            self._take_share(agreement, peer, message)
        elif peer == self._core.leader:
            self._masked = None
            announcement = self._core.participant.announcement
            if announcement is not None:
                masked = MaskedUpdateAccepted(agreement.roster.round, announcement.key_id)
                self._carry_out(self._core.participant.take(masked, self._now()))
        self.advance()

    def _take_share(self, agreement: MaskAgreement, peer: NodeName, share: SeedShare) -> None:
        try:
            agreement.take(peer, share)
        except RemoteError as error:
            self._tell_stuck(agreement, (peer,))
            self._errands.refused(f"the seed share that {peer} sent to {self._core.node}", error.reason)

    def advance(self) -> None:
        """Take the next protocol step, or retry one that is due. Also called on every tick."""
        now = self._now()
        if (locked := self._core.studies.locked) is not None:
            self._agreement = self._masked = None
            self._help_to_open(locked, now)
            return
        agreement = self._agreement
        if agreement is None:
            return
        roster = agreement.roster
        if roster.round != self._core.studies.next_round or roster.term != self._core.term:
            self._agreement = self._masked = None
        elif not agreement.is_ready:
            if self._ask.due(now):
                self._ask.schedule(now)
                self._ask_members(agreement)
        elif not self._is_kept:
            self._keep(agreement)
        elif self._hand_in.due(now):
            self._hand_in.schedule(now)
            if self._masked is not None:
                self._shells.mesh.send(roster.leader, self._masked)
            elif not agreement.lock:
                self._shells.mesh.send(roster.leader, SharesStored(roster.term, roster.round, agreement.id))

    def _ask_members(self, agreement: MaskAgreement) -> None:
        for member in agreement.missing:
            self._shells.mesh.send(member, agreement.key)
        if self._ask.tries > STUCK_AFTER and agreement.missing:
            self._tell_stuck(agreement, agreement.missing)

    def _tell_stuck(self, agreement: MaskAgreement, missing: tuple[NodeName, ...]) -> None:
        roster = agreement.roster
        self._shells.mesh.send(roster.leader, SharesMissing(roster.term, roster.round, agreement.id, missing))

    def _keep(self, agreement: MaskAgreement) -> None:
        """Persist the seed and shares needed for unmasking, before sending anything that could enter the sum."""
        self._is_kept = True
        self._hand_in.put_off(Monotonic(float("inf")))
        roster = agreement.roster
        held = CohortSecrets(
            agreement.id, roster.round, agreement.lock, tuple(agreement.held[member] for member in roster.members)
        )

        def kept(_: None) -> None:
            agenda = self._agenda(roster.study)
            if agreement is not self._agreement or agenda is None:
                return
            if agreement.lock:
                mask = functools.partial(self._work.mask, agreement, agenda)
                # A failure appears in this node's status, and the leader continues without this node.
                failed = functools.partial(self._errands.failed, "aggregation")
                self._errands.aside(mask, functools.partial(self._is_masked, agreement), failed)
            else:
                self._go_on()

        self._errands.aside(functools.partial(self._shells.locks.keep, held), kept)

    def _is_masked(self, agreement: MaskAgreement, numbers: memoryview | Absent) -> None:
        kept = self._core.participant.kept
        if isinstance(numbers, Absent):
            if kept is not None:
                self._carry_out(self._core.participant.update_lost(kept.update_id, numbers.reason, self._now()))
        elif agreement is self._agreement:
            self._masked = MaskedUpdate(agreement.id, numbers)
            self._go_on()

    def _go_on(self) -> None:
        self._hand_in.reset()
        self.advance()

    # --- after the sum is committed ----------------------------------------------------------------------------------

    def _help_to_open(self, locked: MaskedSum, now: Monotonic) -> None:
        """Send this node's shares to the leader, even after unmasking locally: a new leader may need them again."""
        announcement = self._core.participant.announcement
        if announcement is None or not self._unlock.takes((locked.roster, announcement.key_id), now):
            return
        secret = self._shells.random(SECRET_BYTES)
        self._secrets[round_key_id(secret)] = secret
        if len(self._secrets) > SECRETS_HELD:
            self._secrets.popitem(last=False)

        def seal() -> EnvelopeMessage:
            held = self._shells.locks.claim(locked.round, locked.roster, locked.base)
            # A node without shares still needs the seeds, because it signs only a model that it has computed.
            held = held or CohortSecrets(locked.roster, locked.round, b"", ())
            return self._work.seal_unlock(held, secret, announcement)

        def sealed(envelope: EnvelopeMessage) -> None:
            if self._core.leader is not None:
                self._shells.mesh.send(self._core.leader, envelope)

        self._errands.aside(seal, sealed)

    def _take_locks(self, peer: NodeName, message: SelfMaskSeeds) -> None:
        """Handle the self-mask seeds that the leader reconstructed for the committed sum."""
        locked = self._core.studies.locked
        if peer != self._core.leader or locked is None or message.roster != locked.roster:
            return
        secret = self._secrets.get(parse_header(message.sealed).key_id)
        if secret is None:
            return
        content = open_under_key(message.sealed, secret)
        if len(content) != SECRET_BYTES * len(locked.members):
            raise RemoteError("sum: the number of self-mask seeds does not match the cohort size")
        self.open(locked, [content[at : at + SECRET_BYTES] for at in range(0, len(content), SECRET_BYTES)])

    def open(self, locked: MaskedSum, locks: Sequence[bytes]) -> None:
        """Verify the seeds, unmask the committed sum, and compute the round's result."""
        agenda = self._agenda(locked.study)
        if self._opening == locked.roster or self._has_opened(locked) or agenda is None:
            return
        if locked.digest not in self._core.stored or agenda.base not in self._core.stored:
            return  # both are being fetched, or this node will fetch the resulting model instead
        self._opening = locked.roster

        def check_and_open() -> UnmaskedSum:
            held = self._shells.locks.claim(locked.round, locked.roster, locked.base)
            if held is None and self._core.node in locked.holders:
                self._without_shares = locked.roster
            for lock, share in zip(locks, () if held is None else held.shares, strict=False):
                if check_of(lock) != share[:CHECK_BYTES]:
                    raise RemoteError("sum: a self-mask seed does not match the share that its owner sent")
            return self._work.open(locked, list(locks), agenda)

        def done(opened: UnmaskedSum) -> None:
            self._opening = b""
            self.opened = locked, opened
            self._carry_out(self._core.participant.calculated(opened.digest, self._now()))
            self._carry_out(self._core.model_stored(opened.digest, self._now()))
            self._opened_one()

        def failed(error: Exception) -> None:
            self._opening = b""
            if isinstance(error, InvalidSumError):
                self.opened = locked, error
                log.error("round %d: the sum of the updates is invalid: %s", locked.round, error)
                self._opened_one()
            elif isinstance(error, RemoteError):
                self._errands.refused("the leader's self-mask seeds", error.reason)
            else:
                self._errands.failed("aggregation", error)

        self._errands.aside(check_and_open, done, failed)

    @property
    def verified_cohort(self) -> Cohort | None:
        """The value of ``Observations.cohort``."""
        cohort, agreement = self._cohort, self._agreement
        if cohort is None or self._core.node not in cohort.holders:
            return cohort
        return cohort if agreement is not None and agreement.is_ready else None

    @property
    def unmasked(self) -> Unmasked | None:
        """The value of ``Observations.unmasked``."""
        if self.opened is None or self.opened[0].roster == self._without_shares:
            return None
        locked, result = self.opened
        if isinstance(result, InvalidSumError):
            return Unmasked(locked.roster, None)
        return Unmasked(locked.roster, result.digest, result.samples, result.judged)

    def _has_opened(self, locked: MaskedSum) -> bool:
        return self.opened is not None and self.opened[0].roster == locked.roster

    def _agenda(self, study: str) -> RoundPlan | None:
        found = self._core.studies.by_name.get(study)
        return None if found is None else self._core.studies.agenda(found)

    def _now(self) -> Monotonic:
        return self._shells.clock()
