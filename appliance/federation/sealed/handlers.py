"""Handlers for the ``sealed`` exchange, in which each update is encrypted to the leader and sent anonymously."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import assert_never

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName, Term
from appliance.federation.rounds.actions import ExchangeAction
from appliance.federation.runtime.callbacks import check_model_lost, ignore
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.sealed import actions
from appliance.federation.sealed.actions import RequestToken, SendUpdate, TokenReceived
from appliance.federation.sealed.aggregator_jobs import SealedAggregatorJobs
from appliance.federation.sealed.envelope_sender import EnvelopeSender
from appliance.federation.sealed.participant_jobs import SealedParticipantJobs
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.messages import EnvelopeMessage, RelayedEnvelope, TokenReply, TokenRequest
from appliance.system.checksummed import Absent


class SealedAggregatorHandler(Handler):
    """The aggregator's side of a sealed round: keys, blind tokens and decrypted updates. Runs on the event loop."""

    def __init__(self, context: Context, sender: EnvelopeSender, *, jobs: SealedAggregatorJobs) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._sender = sender

    def on_update(self, update: actions.UpdateDecrypted) -> None:
        """Pass a decrypted update to the aggregator."""
        # An update for a past round is a duplicate or comes from a restarted node, so its rejection is not logged.
        if update.rejection and update.round >= self._core.studies.next_round:
            # Omit the delivering peer: the log must not reveal an update's author.
            self._executor.log_rejection("an update", update.rejection)
        self._dispatch(self._core.aggregator.on_collector_event(update, self._clock()))

    def on_token_request(self, member: NodeName, request: TokenRequest) -> None:
        """Handle a member's request for a blind token."""
        if member in self._core.aggregator.membership.members:
            event = actions.TokenRequested(member=member, blinded=request.blinded)
            term_and_round = (request.term, request.round)
            self._dispatch(self._core.aggregator.on_collector_event(event, self._clock(), for_round=term_and_round))

    def execute(
        self, action: actions.StartCollecting | actions.SignToken | actions.AddUpdate | actions.SendReceipt
    ) -> None:
        jobs = self._jobs
        match action:
            case actions.StartCollecting(term, plan):
                self._start_round(term, plan)
            case actions.SignToken(member, blinded):
                self._sign_token(member, blinded)
            case actions.AddUpdate(handle):
                add_update = functools.partial(jobs.add_update, handle)
                self._executor.run_on_aggregator(add_update, ignore, self._failing_round())
            case actions.SendReceipt(handle, accepted, reason):
                seal_receipt = functools.partial(jobs.seal_receipt, handle, accepted=accepted, reason=reason)
                # Without a receipt, the participant sends its update again.
                on_error = functools.partial(self._executor.report_fault, "aggregation")
                self._executor.run_on_aggregator(seal_receipt, self._sender.broadcast, on_error)
            case _:
                assert_never(action)

    def _failing_round(self) -> Callable[[Exception], None]:
        """Return the error handler of a job without which the present round can't close on this node."""
        term = self._core.term
        round_ = self._core.studies.next_round

        def fail_round(error: Exception) -> None:
            self._executor.report_fault("aggregation", error)
            self._dispatch(self._core.aggregator.on_aggregation_failed(term, round_, str(error), self._clock()))

        return fail_round

    def _start_round(self, term: Term, plan: RoundPlan) -> None:
        round_ = plan.round

        def on_started(token_key: bytes) -> None:
            event = actions.TokenKeyCreated(token_key)
            self._dispatch(self._core.aggregator.on_collector_event(event, self._clock(), for_round=(term, round_)))

        def on_error(error: Exception) -> None:
            self._executor.report_fault("aggregation", error)
            check_model_lost(plan.base, self._core, self._models)
            self._dispatch(self._core.aggregator.on_aggregation_failed(term, round_, str(error), self._clock()))

        start = functools.partial(self._jobs.start_round, round_, plan.base, plan.study, plan.initial, kind=plan.kind)
        self._executor.run_on_aggregator(start, on_started, on_error)

    def _sign_token(self, member: NodeName, blinded: bytes) -> None:
        fail_round = self._failing_round()

        def on_error(error: Exception) -> None:
            if isinstance(error, RemoteError):
                self._executor.log_rejection(f"a token request from {member}", error.reason)
            else:
                fail_round(error)

        sign = functools.partial(self._jobs.sign_token, member, blinded)
        send_reply = functools.partial(self._mesh.send, member)
        self._executor.run_on_aggregator(sign, send_reply, on_error)


class SealedParticipantHandler(Handler):
    """The participant's side of a sealed round: obtains a token and submits the update. Runs on the event loop."""

    def __init__(self, context: Context, sender: EnvelopeSender, *, jobs: SealedParticipantJobs) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._sender = sender
        self._token_request: RequestToken | None = None

    def execute(self, action: RequestToken | SendUpdate) -> None:
        match action:
            case RequestToken():
                self._request_token(action)
            case SendUpdate():
                self._deliver(action)
            case _:
                assert_never(action)

    def _request_token(self, action: RequestToken) -> None:
        self._token_request = action
        build_request = functools.partial(self._jobs.build_token_request, action.term, action.round, action.token_key)
        send_request = functools.partial(self._mesh.send, action.leader)
        self._executor.run_in_pool(build_request, send_request, self._on_token_failed)

    def on_token_reply(self, peer: NodeName, message: TokenReply) -> None:
        """Handle the leader's blind signature on this node's token."""
        request = self._token_request
        if peer != self._core.leader or request is None:
            return
        if request.term != message.term or request.round != message.round:
            return

        def on_done(_: None) -> None:
            event = TokenReceived(request.token_key)
            self._dispatch(self._core.participant.on_submitter_event(event, self._clock()))

        unblind = functools.partial(self._jobs.finalize_token, request.token_key, message.signature)
        self._executor.run_in_pool(unblind, on_done, self._on_token_failed)

    def _on_token_failed(self, error: Exception) -> None:
        if isinstance(error, RemoteError):
            self._executor.log_rejection("the leader's token", error.reason)
        else:
            self._executor.report_fault("state", error)

    def _deliver(self, action: SendUpdate) -> None:
        """Encrypt and send the update. Without a leader key, do nothing: the core retries once one is announced."""
        announcement = self._core.participant.key_announcement
        if announcement is None:
            return

        seal = functools.partial(self._jobs.seal_update, action.update, announcement, action.token_key, action.encoding)
        on_sealed = functools.partial(self._on_update_sealed, action)
        self._executor.run_in_pool(seal, on_sealed, self._on_seal_failed)

    def _on_update_sealed(self, action: SendUpdate, sealed: EnvelopeMessage | Absent | None) -> None:
        self._executor.clear_fault("envelopes")
        if isinstance(sealed, Absent):
            self._dispatch(self._core.participant.on_update_lost(action.update.update_id, sealed.reason, self._clock()))
        else:
            self._sender.send_update(action.max_delay_s, sealed)

    def _on_seal_failed(self, error: Exception) -> None:
        """Report a fault: the leader may use a key type that this node does not allow, or the base model is corrupt."""
        self._executor.report_fault("envelopes", error)
        current_round = self._core.participant.round_announcement
        if current_round is not None:
            check_model_lost(current_round.base, self._core, self._models)


@dataclass(frozen=True, slots=True)
class SealedExchange:
    """Routes the messages and actions of the sealed exchange to its handlers."""

    aggregator: SealedAggregatorHandler
    participant: SealedParticipantHandler
    sender: EnvelopeSender

    def on_message(self, peer: NodeName, message: TokenRequest | TokenReply | RelayedEnvelope) -> None:
        """Handle a peer's message. Raises RemoteError if it is invalid."""
        if isinstance(message, TokenRequest):
            self.aggregator.on_token_request(peer, message)
        elif isinstance(message, TokenReply):
            self.participant.on_token_reply(peer, message)
        else:
            self.sender.forward(message)

    def execute(self, action: ExchangeAction) -> None:
        if isinstance(action, RequestToken | SendUpdate):
            self.participant.execute(action)
        elif isinstance(action, actions.StartCollecting | actions.SignToken | actions.AddUpdate | actions.SendReceipt):
            self.aggregator.execute(action)
        else:
            raise TypeError(f"no handler for {action}")
