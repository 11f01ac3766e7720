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
from appliance.node.status.peer_reports import PeerVersions
from appliance.protocol.messages import ForwardedRequest
from appliance.protocol.model_metadata import MAX_WALL_TIME
from appliance.protocol.operator_requests import (
    AddMember,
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
from appliance.protocol.versioning import PROTOCOL_VERSION

POLL_INTERVAL_S = 0.05


class RequestProcessor(Handler):
    """Validates and executes requests on the leader. Runs on the event loop."""

    def __init__(
        self,
        context: Context,
        cluster: Cluster,
        *,
        wall_clock: WallClock,
        peer_versions: PeerVersions,
        validation: ValidationHandler,
        upgrade: ProtocolUpgradeHandler,
    ) -> None:
        super().__init__(context)
        self._cluster = cluster
        self._wall_clock = wall_clock
        self._peer_versions = peer_versions
        self._validation = validation
        self._upgrade = upgrade
        self._removal_lock = asyncio.Lock()

    async def execute(self, sender: NodeName, message: ForwardedRequest) -> str | None:
        """Execute a request. Return the rejection reason, "" once it is committed, or None if the outcome is unknown.

        A previous leader may have executed it already. In a new cluster, it waits until the protocol version is
        committed. Raises OperatorError.
        """
        if await self._wait_for_result(lambda: None if self._upgrade.is_bootstrapping else "") is None:
            return None
        return await self._execute(sender, message)

    async def _execute(self, sender: NodeName, message: ForwardedRequest) -> str | None:
        id_, request = message.id, message.request
        is_new = id_ not in self._core.studies.results
        if isinstance(request, SignedRequest):
            return await self._execute_signed(sender, id_, request, is_new=is_new)
        if is_new:
            self._peer_versions.check(request)  # check again: the sender may know less about the other members
        consensus = self._consensus
        match request:
            case RollBack(version):
                if is_new:
                    self._dispatch(self._core.roll_back(version, self._clock(), id_))
                return await self._wait_for_result(lambda: self._rollback_result(id_))
            case AddMember():
                return await self._add(request)
            case Finalize():
                return await self._finalize()
            case EnableBft():
                if not consensus.status().membership.guarded:
                    await consensus.enable_bft()
                return await self._wait_for_result(lambda: "" if consensus.status().membership.guarded else None)
            case _:
                return "this request must be signed by the requesting site"

    async def _execute_signed(
        self, sender: NodeName, id_: RequestId, signed: SignedRequest, *, is_new: bool
    ) -> str | None:
        """Execute a signed request. Returns the same values as ``execute``."""
        request = decode_site_request(signed)
        if (request.request, request.by) != (id_, sender) or not self._validation.may_propose(signed):
            return "the requesting site's signature is invalid, or its certificate is revoked or expired"
        if is_new:
            self._peer_versions.check(request.change)
        if isinstance(request.change, StartStudy) and (problem := self._check_study(request.change, is_new=is_new)):
            return problem  # reject it before it is replicated
        if isinstance(request.change, AddMember):
            is_pending = self._check_addition(request.change)
            rejection = await self._commit(id_, signed, is_new=is_new) if is_pending else ""
            return await self._add(request.change) if rejection == "" else rejection
        if isinstance(request.change, AuthorizeRollback) and is_new:
            self._core.rollback_target(request.change.version)  # or the log would authorize a rejected rollback
        if not isinstance(request.change, RemoveMember):
            return await self._commit(id_, signed, is_new=is_new)
        node, wanted = request.change.node, request.change.wanted
        # Handle one removal request at a time. If a site withdrew its request after the requests were counted, no node
        # would sign the membership change.
        async with self._removal_lock:
            if is_new and wanted and node not in self._consensus.status().membership.names:
                return f"{node} is not a member of the cluster"
            rejection = await self._commit(id_, signed, is_new=is_new)
            return await self._remove(node) if rejection == "" and wanted else rejection

    def _check_study(self, request: StartStudy, *, is_new: bool) -> str:
        members = self._consensus.status().membership.names
        return find_study_error(request.study) or (find_unknown_site_error(request.study, members) if is_new else "")

    async def _commit(self, id_: RequestId, signed: SignedRequest, *, is_new: bool) -> str | None:
        if is_new:
            now = min(max(self._wall_clock().timestamp(), 0.0), MAX_WALL_TIME)
            entry = msgspec.structs.replace(signed, at=now)
            if await self._consensus.propose(msgspec.msgpack.encode(entry)) is None:
                return None
        rejection = await self._wait_for_result(lambda: self._core.studies.results.get(id_))
        return rejection and display_text(rejection)

    async def _finalize(self) -> str | None:
        if self._core.studies.protocol < PROTOCOL_VERSION and not await self._upgrade.finalize():
            return None
        return await self._wait_for_result(lambda: "" if self._core.studies.protocol >= PROTOCOL_VERSION else None)

    def _check_addition(self, request: AddMember) -> bool:
        """Return whether the node still has to be added. Raises OperatorError if it can't be."""
        current = members_view(self._consensus.status().membership, self._cluster)
        check_addition(request.node, request.member, current)
        existing = {**current.voters, **current.learners}.get(request.node)
        if existing not in (None, request.member):
            raise OperatorError(f"{request.node} is already a member of the cluster")
        return existing is None

    async def _add(self, request: AddMember) -> str | None:
        consensus = self._consensus
        if self._check_addition(request):
            await consensus.add_member(request.node, request.member)
        return await self._wait_for_result(lambda: "" if request.node in consensus.status().membership.names else None)

    async def _remove(self, node: NodeName) -> str | None:
        """Remove a member if enough sites have requested it."""
        consensus = self._consensus
        membership, studies = consensus.status().membership, self._core.studies
        requested_by, demoted = studies.removals.get(node, ()), studies.member_requests.demoted
        if node not in membership.names or not may_remove(node, requested_by, membership, demoted):
            return ""
        await consensus.remove_member(node)
        return await self._wait_for_result(lambda: None if node in consensus.status().membership.names else "")

    async def _wait_for_result(self, poll: Callable[[], str | None]) -> str | None:
        """Poll until there is a result. Return None if this node loses leadership first."""
        term = self._core.term
        while (result := poll()) is None:
            if self._core.term != term or not self._core.is_leading:
                return None
            await asyncio.sleep(POLL_INTERVAL_S)
        return result

    def _rollback_result(self, id_: RequestId) -> str | None:
        rollback = self._core.aggregator.rollback
        if not self._core.is_leading or (rollback is not None and rollback.request == id_):
            return None
        aborted = f"the rollback was aborted: see the log of {self._core.node}, then retry"
        return self._core.studies.results.get(id_, aborted)
