"""The aggregator's side of secure aggregation: sums masked updates and reconstructs the self-mask seeds."""

import functools

from appliance.common.errors import ApplianceError, RemoteError
from appliance.common.ids import Digest, Monotonic, NodeName, Round
from appliance.crypto.envelope.seal import seal_under_key
from appliance.exchange.secagg.aggregator import MaskedUpdateReceived, ShareStatus
from appliance.exchange.secagg.jobs import InvalidSumError
from appliance.exchange.secagg.unmasking import SeedRecovery
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.base import CarryOut
from appliance.node.handlers.secagg_participant import SecAggParticipantHandler
from appliance.node.services import Services
from appliance.protocol.secagg_messages import (
    MaskedUpdate,
    MaskedUpdateAck,
    SelfMaskSeeds,
    SharesMissing,
    SharesStored,
    UnmaskShares,
)
from appliance.rounds import actions
from appliance.rounds.aggregator_state import AggregationResult, AggregatorPhase


class SecAggAggregatorHandler:
    """Buffers the cohort's masked updates, then collects the shares that unmask their sum. Runs on the event loop."""

    def __init__(
        self,
        core: NodeCore,
        shells: Services,
        errands: Executor,
        member: SecAggParticipantHandler,
        *,
        carry_out: CarryOut,
    ) -> None:
        """``participant``: this node's participant handler, which unmasks the sum as on every other node."""
        self._core = core
        self._shells = shells
        self._errands = errands
        self._member = member
        self._carry_out = carry_out
        self._roster = b""
        self._length = 0
        self._arrived: dict[NodeName, memoryview] = {}
        self._opening: SeedRecovery | None = None
        self._secrets: dict[NodeName, bytes] = {}
        self._locks: list[bytes] = []

    def take(self, peer: NodeName, message: MaskedUpdate) -> None:
        """Accept a cohort member's masked update. Raises RemoteError if it has the wrong length."""
        roster, agenda = self._core.aggregator.roster, self._core.aggregator.agenda
        if roster is None or agenda is None or message.roster != roster.id or peer not in roster.members:
            return  # for an earlier cohort; the member will receive the current one
        if self._roster != roster.id:
            try:
                self._length = self._shells.sums.length(agenda)
            except ApplianceError:
                return  # the base model is missing and is being fetched
            self._roster = roster.id
            self._arrived.clear()
        if len(message.numbers) != self._length:
            raise RemoteError(f"sum: the masked update has {len(message.numbers)} bytes instead of {self._length}")
        self._arrived.setdefault(peer, message.numbers)
        self._shells.mesh.send(peer, MaskedUpdateAck(roster.id))
        self._carry_out(self._core.aggregator.take(MaskedUpdateReceived(peer, roster.id), self._now()))

    def told(self, peer: NodeName, message: SharesStored | SharesMissing) -> None:
        """Handle a share holder's report on whether it has received its shares."""
        of = message.term, message.round
        self._carry_out(self._core.aggregator.take(ShareStatus(peer, message), self._now(), of=of))

    def has(self, round_: Round) -> bool:
        """Return whether a round is the current one and uses secure aggregation."""
        agenda = self._core.aggregator.agenda
        return agenda is not None and agenda.round == round_ and agenda.is_summed

    def add_up(self, action: actions.Aggregate) -> None:
        """Sum the masked updates, once all have arrived."""
        arrived, self._arrived, self._roster = self._arrived, {}, b""
        aggregator = self._core.aggregator

        def added(digest: Digest) -> None:
            self._carry_out(self._core.model_stored(digest, self._now()))
            self._carry_out(aggregator.aggregated(action.term, action.round, AggregationResult(digest), self._now()))

        def failed(error: Exception) -> None:
            self._errands.failed("aggregation", error)
            self._carry_out(aggregator.aggregation_failed(action.term, action.round, str(error), self._now()))

        self._errands.on_aggregator(functools.partial(self._shells.sums.add, arrived), added, failed)

    def unlocked(self, holder: NodeName, unlock: UnmaskShares) -> None:
        """Handle a share holder's shares for the committed masked sum."""
        locked = self._core.studies.locked
        if locked is None or unlock.roster != locked.roster or not self._core.is_leading:
            return
        opening = self._opening
        if opening is None or opening.locked != locked:
            privacy = self._core.studies.by_name[locked.study].study.privacy
            threshold = privacy.threshold(locked.voters, self._core.aggregator.electorate.liars)
            opening = self._opening = SeedRecovery(locked, threshold)
            self._secrets.clear()
            self._locks = []
        self._secrets[holder] = unlock.reply_secret
        if self._locks:
            self._send_locks()
            return
        if not unlock.shares:
            return  # the sender holds no shares and only wants the seeds

        def taken(_: None) -> None:
            found = opening.locks()
            if found is not None and opening is self._opening and not self._locks:
                self._locks = list(found)
                for liar in sorted(opening.liars):
                    self._errands.refused(f"a seed share from {liar}", "the share is invalid")
                self._send_locks()
                self._member.open(locked, self._locks)

        self._errands.on_aggregator(functools.partial(opening.take, holder, unlock), taken)

    def _send_locks(self) -> None:
        """Send the seeds to every node that has responded, so that each can unmask the sum itself."""
        assert self._opening is not None  # noqa: S101 - the seeds came from it
        locked, secrets = self._opening.locked, dict(self._secrets)
        self._secrets.clear()
        for holder, secret in secrets.items():
            if holder != self._core.node:
                content = seal_under_key(b"".join(self._locks), secret, term=self._core.term, round=locked.round)
                self._shells.mesh.send(holder, SelfMaskSeeds(locked.roster, content))

    def advance(self) -> None:
        """Report the result of unmasking to the aggregator, if it is waiting for one."""
        aggregator, locked = self._core.aggregator, self._core.studies.locked
        if aggregator.phase is not AggregatorPhase.UNLOCKING or locked is None:
            return
        if self._locks and self._opening is not None and self._opening.locked == locked:
            self._member.open(locked, self._locks)  # the masked sum may have arrived only after the seeds
        if self._member.opened is None or self._member.opened[0] != locked:
            return
        opened, what = self._member.opened[1], (self._core.term, locked.round)
        if isinstance(opened, InvalidSumError):
            self._carry_out(aggregator.sum_spoilt(*what, str(opened), self._now()))
        else:
            made = AggregationResult(opened.digest, opened.judged, opened.samples)
            self._carry_out(aggregator.aggregated(*what, made, self._now()))

    def _now(self) -> Monotonic:
        return self._shells.clock()
