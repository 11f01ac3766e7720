"""Validates and executes operator requests on the leader."""

import asyncio
from collections.abc import Callable

import msgspec

from appliance.common.clock import WallClock
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, RequestId
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.validation.membership import may_remove
from appliance.node.handlers.entry_validation import ValidationHandler
from appliance.node.handlers.member_checks import check_addition, members_view
from appliance.node.handlers.protocol_upgrade import ProtocolUpgradeHandler
from appliance.protocol.messages import ForwardedRequest
from appliance.protocol.model_metadata import MAX_WALL_TIME
from appliance.protocol.operator_requests import (
    OTHER_ROUND_IS_OPEN,
    AddMember,
    AmendStudy,
    AuthorizeRollback,
    EnableBft,
    Finalize,
    RemoveMember,
    RollBack,
    SignedRequest,
    StartStudy,
    decode_site_request,
)
from appliance.protocol.settings import Cluster
from appliance.protocol.stored_texts import display_text
from appliance.protocol.study_validation import find_study_error, find_unknown_site_error

POLL_INTERVAL_S = 0.05
ROLLBACK_WAIT_S = 20.0
"""How long a rollback waits for another study's round. It must not take effect after its request has timed out."""

SUCCESS = ""
"""The result of a committed request: there is no reason for a rejection."""


class RequestProcessor(Handler):
    """Validates and executes requests on the leader. Runs on the event loop.

    A request's result is the reason for its rejection, "" for success, or None if the outcome is unknown.
    """

    def __init__(
        self,
        context: Context,
        cluster: Cluster,
        *,
        wall_clock: WallClock,
        validation: ValidationHandler,
        upgrade: ProtocolUpgradeHandler,
    ) -> None:
        super().__init__(context)
        self._cluster = cluster
        self._wall_clock = wall_clock
        self._validation = validation
        self._upgrade = upgrade
        self._removal_lock = asyncio.Lock()

    async def execute(self, sender: NodeName, message: ForwardedRequest) -> str | None:
        """Execute a request. Return the rejection reason, "" once it is committed, or None if the outcome is unknown.

        A previous leader may have executed it already. Raises OperatorError.
        """
        id_ = message.id
        request = message.request
        is_new = id_ not in self._core.studies.requests.results
        if isinstance(request, SignedRequest):
            return await self._execute_signed(sender, id_, request, is_new=is_new)

        if is_new:
            await self._upgrade.wait_until_allowed(request)

        consensus = self._consensus
        match request:
            case RollBack(version):
                if is_new:
                    self._dispatch(self._core.roll_back(version, self._clock(), id_, request.study or None))
                deadline = self._clock() + ROLLBACK_WAIT_S
                return await self._wait_for_result(lambda: self._rollback_result(id_, deadline))
            case AddMember():
                return await self._add_member(request)
            case Finalize():
                return await self._finalize()
            case EnableBft():
                if not consensus.status().membership.guarded:
                    await consensus.enable_bft()
                return await self._wait_until(lambda: consensus.status().membership.guarded)
            case _:
                return "this request must be signed by the requesting site"

    async def _execute_signed(
        self, sender: NodeName, id_: RequestId, signed: SignedRequest, *, is_new: bool
    ) -> str | None:
        """Execute a signed request. Returns the same values as ``execute``."""
        request = decode_site_request(signed)
        matches_message = request.request == id_ and request.by == sender
        if not matches_message or not self._validation.may_propose(signed):
            return "the requesting site's signature is invalid, or its certificate is revoked or expired"

        change = request.change
        if is_new:
            await self._upgrade.wait_until_allowed(change)

        match change:
            case AddMember():
                return await self._execute_addition(id_, signed, change, is_new=is_new)
            case RemoveMember():
                return await self._execute_removal(id_, signed, change, is_new=is_new)
            case StartStudy() | AmendStudy():
                if problem := self._find_start_error(change, is_new=is_new):
                    return problem  # reject it before it is replicated
            case AuthorizeRollback() if is_new:
                # This raises for an invalid version. Otherwise the log would authorize a rejected rollback.
                names = (name for name, state in self._core.studies.by_name.items() if state.digest == change.study)
                self._core.rollback_target(change.version, next(names, None))
        return await self._commit(id_, signed, is_new=is_new)

    async def _execute_addition(
        self, id_: RequestId, signed: SignedRequest, addition: AddMember, *, is_new: bool
    ) -> str | None:
        is_pending = self._check_addition(addition)
        if is_pending:
            result = await self._commit(id_, signed, is_new=is_new)
            if result != SUCCESS:
                return result
        return await self._add_member(addition)

    async def _execute_removal(
        self, id_: RequestId, signed: SignedRequest, removal: RemoveMember, *, is_new: bool
    ) -> str | None:
        # Handle one removal request at a time. If a site withdrew its request after the requests were counted, no node
        # would sign the membership change.
        async with self._removal_lock:
            if not removal.wanted:  # the site withdraws its request
                return await self._commit(id_, signed, is_new=is_new)
            if is_new and removal.node not in self._consensus.status().membership.names:
                return f"{removal.node} is not a member of the cluster"

            result = await self._commit(id_, signed, is_new=is_new)
            if result != SUCCESS:
                return result
            return await self._remove_member_if_agreed(removal.node)

    def _find_start_error(self, request: StartStudy | AmendStudy, *, is_new: bool) -> str:
        """Return why a study can't be started or amended, or "" if it can."""
        members = self._consensus.status().membership.names
        if problem := find_study_error(request.study):
            return problem
        if is_new:
            return find_unknown_site_error(request.study, members)
        return ""

    async def _commit(self, id_: RequestId, signed: SignedRequest, *, is_new: bool) -> str | None:
        """Append a request to the log if it is new, and return the result that the state machine records."""
        if is_new:
            now = self._wall_clock().timestamp()
            clamped_now = min(max(now, 0.0), MAX_WALL_TIME)
            entry = msgspec.structs.replace(signed, at=clamped_now)
            position = await self._consensus.propose(msgspec.msgpack.encode(entry))
            if position is None:
                return None

        result = await self._wait_for_result(lambda: self._core.studies.requests.results.get(id_))
        return display_text(result) if result else result

    async def _finalize(self) -> str | None:
        if self._core.studies.awaits_upgrade:
            is_proposed = await self._upgrade.finalize()
            if not is_proposed:
                return None
        return await self._wait_until(lambda: not self._core.studies.awaits_upgrade)

    def _check_addition(self, request: AddMember) -> bool:
        """Return whether the node still has to be added. Raises OperatorError if it can't be."""
        current = members_view(self._consensus.status().membership, self._cluster)
        check_addition(request.node, request.member, current)

        members = {**current.voters, **current.learners}
        if request.node not in members:
            return True
        if members[request.node] != request.member:
            raise OperatorError(f"{request.node} is already a member of the cluster")
        return False

    async def _add_member(self, request: AddMember) -> str | None:
        consensus = self._consensus
        is_pending = self._check_addition(request)
        if is_pending:
            await consensus.add_member(request.node, request.member)
        return await self._wait_until(lambda: request.node in consensus.status().membership.names)

    async def _remove_member_if_agreed(self, node: NodeName) -> str | None:
        """Remove a member if enough sites have requested it."""
        consensus = self._consensus
        membership = consensus.status().membership
        studies = self._core.studies
        requested_by = studies.removals.get(node, ())
        demoted = studies.member_requests.demoted
        if node not in membership.names or not may_remove(node, requested_by, membership, demoted):
            return SUCCESS

        await consensus.remove_member(node)
        return await self._wait_until(lambda: node not in consensus.status().membership.names)

    async def _wait_until(self, is_done: Callable[[], bool]) -> str | None:
        """Return "" for success once ``is_done`` returns True, or None if this node loses leadership first."""

        def poll() -> str | None:
            return SUCCESS if is_done() else None

        return await self._wait_for_result(poll)

    async def _wait_for_result(self, poll: Callable[[], str | None]) -> str | None:
        """Poll until there is a result. Return None if this node loses leadership first."""
        term = self._core.term
        while True:
            result = poll()
            if result is not None:
                return result
            if self._core.term != term or not self._core.is_leading:
                return None
            await asyncio.sleep(POLL_INTERVAL_S)

    def _rollback_result(self, id_: RequestId, deadline: float) -> str | None:
        rollback = self._core.aggregator.rollback
        is_in_progress = rollback is not None and rollback.request == id_
        if is_in_progress and self._clock() > deadline:
            is_cancelled = self._core.aggregator.cancel_waiting_rollback()
            if is_cancelled:
                return OTHER_ROUND_IS_OPEN
        if not self._core.is_leading or is_in_progress:
            return None

        aborted = f"the rollback was aborted: see the log of {self._core.node}, then retry"
        return self._core.studies.requests.results.get(id_, aborted)
