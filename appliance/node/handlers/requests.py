"""Operator requests: any node forwards them to the leader and retries until it replies. Each is executed once.

Also holds the checks that reject a membership change before it reaches consensus.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from typing import cast

import msgspec

from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import NodeName, RequestId, Version
from appliance.common.log_throttle import Throttle
from appliance.common.model_metadata import LATEST
from appliance.common.settings import Cluster, Member
from appliance.common.study import Study, problem_of
from appliance.consensus.addresses import members_of
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.entry_validation import ValidationHandler
from appliance.node.handlers.protocol_upgrade import ProtocolUpgradeHandler
from appliance.node.monitoring.peer_reports import PeerVersions
from appliance.node.services import Services
from appliance.operator.views import MembersView
from appliance.pki.request_signing import sign
from appliance.protocol.messages import ForwardedReply, ForwardedRequest
from appliance.protocol.requests import (
    AddMember,
    AuthorizeRollback,
    Change,
    EnableBft,
    Finalize,
    Promote,
    RemoveMember,
    Request,
    RollBack,
    SignedRequest,
    SiteRequest,
    StartStudy,
    read_demand,
)
from appliance.protocol.versioning import PROTOCOL, SIGNED_CHANGES, fitted
from appliance.raft.membership import Membership
from appliance.rounds.actions import SubmitRequest
from appliance.rounds.studies import ANSWERS_KEPT
from appliance.validation.membership import may_remove


def members_view(membership: Membership, cluster: Cluster) -> MembersView:
    """Return the voters and learners with their addresses."""
    members = members_of(membership, cluster)
    return MembersView(
        {name: members[name] for name in membership.voters}, {name: members[name] for name in membership.learners}
    )


def belongs(node: NodeName, latest: Collection[NodeName], committed: Membership) -> bool:
    """Return whether a node is a member. An addition counts once it is in the log, a removal once it is committed.

    While no membership is committed, as on a joining node, ``latest`` holds the configured members.
    """
    return bool(committed.names) and (node in latest or node in committed.names)


def check_addition(node: NodeName, member: Member, present: MembersView) -> None:
    """Raise OperatorError if another member already has the new node's address."""
    for name, other in {**present.voters, **present.learners}.items():
        if name != node and (member.host, member.mesh_port) == (other.host, other.mesh_port):
            raise OperatorError(f"{node} can't use {member.host}, mesh port {member.mesh_port}: {name} already does")


def check_removal(node: NodeName, present: MembersView, studies: Iterable[Study]) -> None:
    """Raise OperatorError if the removal leaves fewer nodes than a training or waiting study needs."""
    left = len(present.voters.keys() - {node})
    for study in studies if node in present.voters else ():
        needed = study.updates_needed(left)
        if left < needed:
            raise OperatorError(
                f"removing {node} would leave {left} nodes, but study {study.name} needs {needed} updates "
                f"per round; stop it first: p2pfl-node study stop {study.name}"
            )


AGAIN_S = 2.0
ANSWERED_WITHIN_S = 30.0
LOOK_S = 0.05
WAITING_AT_ONCE = 100
"""Limit on the requests that the leader processes concurrently. More are dropped; honest nodes retry."""

log = logging.getLogger(__name__)


class RequestHandler:
    """Forwards requests to the leader, and executes them on the leader. Runs on the event loop.

    Args:
        roll_back: starts a rollback to an earlier model; raises OperatorError.
    """

    def __init__(
        self,
        core: NodeCore,
        shells: Services,
        errands: Executor,
        cluster: Cluster,
        *,
        protocols: PeerVersions,
        roll_back: Callable[[Version, RequestId], None],
        signing: ValidationHandler,
        upgrade: ProtocolUpgradeHandler,
    ) -> None:
        self._core = core
        self._shells = shells
        self._errands = errands
        self._cluster = cluster
        self._protocols = protocols
        self._roll_back = roll_back
        self._signing = signing
        self._upgrade = upgrade
        self._promotion = Throttle(AGAIN_S)
        self._number = 0
        self._removing = asyncio.Lock()
        self._answers: dict[RequestId, asyncio.Future[str]] = {}
        self._at_work: set[RequestId] = set()
        self._done: dict[RequestId, str] = {}

    async def ask(self, request: Request, id_: RequestId | None = None) -> None:
        """Submit a request to the leader and wait for the result.

        Raises:
            OperatorError: the request was rejected, or its outcome is unknown.
        """
        self._protocols.check(request)
        request_id = id_ or self._shells.random(16)
        studies = self._core.studies
        if isinstance(request, Finalize) and studies.protocol >= PROTOCOL:
            return
        if isinstance(request, RollBack) and studies.protocol >= SIGNED_CHANGES and studies.present is not None:
            authorization = AuthorizeRollback(request_id, studies.present.digest, request.version)
            await self._ask(self._shells.random(16), authorization)
        await self._ask(request_id, request)

    async def _ask(self, request_id: RequestId, request: Request | Change) -> None:
        answer = self._answers[request_id] = asyncio.get_running_loop().create_future()
        end, was_sent = self._shells.clock() + ANSWERED_WITHIN_S, False
        try:
            while self._shells.clock() < end:
                was_sent |= self._send(request_id, request)
                await asyncio.wait([answer], timeout=AGAIN_S)
                if request == RemoveMember(self._core.node) and not self._core.is_member:
                    return  # the leader sends no reply to a removed node
                if answer.done():
                    if answer.result():
                        raise OperatorError(answer.result())
                    await self._here(request_id, request, end)
                    return
        finally:
            del self._answers[request_id]
        if not was_sent:
            raise OperatorError("there is no leader, so the request was not executed; see p2pfl-node status")
        raise OperatorError(
            f"the leader did not reply within {ANSWERED_WITHIN_S:g} s; the request may still take effect, so check "
            "before retrying"
        )

    async def _here(self, id_: RequestId, request: Request | Change, end: float) -> None:
        """Wait until this node has applied the result, so that an operator's next query sees it (read-your-writes)."""
        while (self._is_to_sign(request) or isinstance(request, EnableBft | Finalize)) and self._shells.clock() < end:
            if isinstance(request, Finalize) and self._core.studies.protocol >= PROTOCOL:
                return
            is_guarded = isinstance(request, EnableBft) and self._shells.consensus.status().membership.guarded
            is_added = (
                isinstance(request, AddMember) and request.node in self._shells.consensus.status().membership.names
            )
            if is_guarded or is_added or id_ in self._core.studies.answers:
                return
            await asyncio.sleep(LOOK_S)

    def _is_to_sign(self, request: Request | Change) -> bool:
        if isinstance(request, AddMember):
            return self._core.studies.protocol >= SIGNED_CHANGES
        return isinstance(request, Change)

    def tick(self) -> None:
        """On a learner: request promotion to voter. The leader grants it once this node has caught up."""
        node, studies = self._core.node, self._core.studies
        if studies.protocol < SIGNED_CHANGES or node in studies.authorized.promotions:
            return
        is_learner = node in self._shells.consensus.status().membership.learners
        if is_learner and self._promotion.allows(node, self._shells.clock()):
            self._send(self._shells.random(16), Promote())

    def _send(self, id_: RequestId, request: Request | Change) -> bool:
        """Send a request to the leader. Return False if there is none, or if this node is not a member."""
        leader = self._core.leader
        if leader is None or not self._core.is_member:
            return False
        if self._is_to_sign(request):
            message = ForwardedRequest(id_, self._signed(id_, cast(Change, request)))
        else:
            message = ForwardedRequest(id_, cast(Request, request))
        if leader == self._core.node:
            self._asked(leader, message)
        else:
            self._shells.mesh.send(leader, message)
        return True

    def _signed(self, id_: RequestId, change: Change) -> SignedRequest:
        node = self._core.node
        self._number = max(self._number + 1, self._core.studies.next_number(node))
        demand = SiteRequest(id_, node, self._number, fitted(change, self._shells.mesh.level))
        return sign(demand, self._shells.credentials.identity, self._cluster.name)

    def begin(self, action: SubmitRequest) -> None:
        """Send a request of the core without waiting for the reply. The core retries if it has no effect."""
        self._send(action.id, action.change)

    def take(self, peer: NodeName, message: ForwardedRequest | ForwardedReply) -> None:
        """Handle a request forwarded to this leader, or the leader's reply."""
        if isinstance(message, ForwardedRequest):
            self._asked(peer, message)
        elif peer == self._core.leader:
            self._answered(message)

    def _answered(self, message: ForwardedReply) -> None:
        answer = self._answers.get(message.id)
        if answer is not None and not answer.done():
            answer.set_result(message.refusal)

    def _asked(self, peer: NodeName, message: ForwardedRequest) -> None:
        # Ignore retries of a request that is still in progress.
        if self._core.is_leading and message.id not in self._at_work and len(self._at_work) < WAITING_AT_ONCE:
            self._at_work.add(message.id)
            self._errands.keep(self._work(peer, message))

    async def _work(self, peer: NodeName, message: ForwardedRequest) -> None:
        refusal = self._done.get(message.id)  # present if the earlier reply was lost
        try:
            if refusal is None and await self._settled(lambda: None if self._upgrade.is_founding else "") == "":
                refusal = await self._do(peer, message)
        except StateError:
            pass  # raised by consensus, which reports the error itself and stops this node
        except OperatorError as error:
            refusal = str(error)[:300]
        finally:
            self._at_work.discard(message.id)
        if refusal is None:
            return  # leadership was lost: the sender retries with the next leader, which knows what was committed
        self._done[message.id] = refusal
        if len(self._done) > ANSWERS_KEPT:
            del self._done[next(iter(self._done))]
        if peer == self._core.node:
            self._answered(ForwardedReply(message.id, refusal))
        else:
            self._shells.mesh.send(peer, ForwardedReply(message.id, refusal))

    async def _do(self, by: NodeName, message: ForwardedRequest) -> str | None:
        """Execute a request. Return the rejection reason, "" once it is committed, or None if the outcome is unknown.

        A previous leader may have executed it already. Raises OperatorError.
        """
        id_, request = message.id, message.request
        is_new = id_ not in self._core.studies.answers
        if isinstance(request, SignedRequest):
            return await self._demanded(by, id_, request, is_new=is_new)
        if is_new:
            self._protocols.check(request)  # check again: the sender may know less about the other members
        consensus = self._shells.consensus
        match request:
            case RollBack(version):
                if is_new:
                    self._roll_back(version, id_)
                return await self._settled(lambda: self._end_of_rollback(id_))
            case AddMember():
                return await self._add(request)
            case Finalize():
                return await self._finalize()
            case EnableBft():
                if not consensus.status().membership.guarded:
                    await consensus.guard()
                return await self._settled(lambda: "" if consensus.status().membership.guarded else None)
            case _:
                return "this request must be signed by the requesting site"

    async def _demanded(self, by: NodeName, id_: RequestId, demanded: SignedRequest, *, is_new: bool) -> str | None:
        """Execute a signed request. Returns the same values as ``_execute``."""
        demand = read_demand(demanded)
        if (demand.request, demand.by) != (id_, by) or not self._signing.may_propose(demanded):
            return "the requesting site's signature is invalid, or its certificate is revoked or expired"
        if is_new:
            self._protocols.check(demand.change)
        if isinstance(demand.change, StartStudy) and (problem := problem_of(demand.change.study)):
            return problem  # reject it before it is replicated
        if isinstance(demand.change, AddMember):
            is_pending = self._check_addition(demand.change)
            refusal = await self._commit(id_, demanded, is_new=is_new) if is_pending else ""
            return await self._add(demand.change) if refusal == "" else refusal
        if isinstance(demand.change, AuthorizeRollback) and is_new:
            self._core.rollback_target(demand.change.version)  # or the log would authorize a rejected rollback
        if not isinstance(demand.change, RemoveMember):
            return await self._commit(id_, demanded, is_new=is_new)
        node, wanted = demand.change.node, demand.change.wanted
        # Serialize removals: if a site withdrew its request between the count and the removal, no node would sign it.
        async with self._removing:
            if is_new and wanted:
                self._check_removal(node)
            refusal = await self._commit(id_, demanded, is_new=is_new)
            return await self._remove(node) if refusal == "" and wanted else refusal

    async def _commit(self, id_: RequestId, demanded: SignedRequest, *, is_new: bool) -> str | None:
        if is_new:
            now = min(max(self._shells.wall().timestamp(), 0.0), LATEST)
            entry = msgspec.structs.replace(demanded, at=now)
            if await self._shells.consensus.propose(msgspec.msgpack.encode(entry)) is None:
                return None
        return await self._settled(lambda: self._core.studies.answers.get(id_))

    async def _finalize(self) -> str | None:
        if self._core.studies.protocol < PROTOCOL and not await self._upgrade.finalize():
            return None
        return await self._settled(lambda: "" if self._core.studies.protocol >= PROTOCOL else None)

    def _check_addition(self, request: AddMember) -> bool:
        """Return whether the node still has to be added. Raises OperatorError if it can't be."""
        present = members_view(self._shells.consensus.status().membership, self._cluster)
        check_addition(request.node, request.member, present)
        known = {**present.voters, **present.learners}.get(request.node)
        if known not in (None, request.member):
            raise OperatorError(f"{request.node} is already a member of the cluster")
        return known is None

    async def _add(self, request: AddMember) -> str | None:
        consensus = self._shells.consensus
        if self._check_addition(request):
            await consensus.add(request.node, request.member)
        return await self._settled(lambda: "" if request.node in consensus.status().membership.names else None)

    def _check_removal(self, node: NodeName) -> None:
        membership = self._shells.consensus.status().membership
        if node not in membership.names:
            raise OperatorError(f"{node} is not a member of the cluster")
        waiting = (state.study for state in self._core.studies.waiting())
        check_removal(node, members_view(membership, self._cluster), waiting)

    async def _remove(self, node: NodeName) -> str | None:
        """Remove a member if enough sites have requested it."""
        consensus = self._shells.consensus
        membership = consensus.status().membership
        if node not in membership.names or not may_remove(node, self._core.studies.removals.get(node, ()), membership):
            return ""
        await consensus.remove(node)
        return await self._settled(lambda: None if node in consensus.status().membership.names else "")

    async def _settled(self, find: Callable[[], str | None]) -> str | None:
        """Poll until there is a result. Return None if this node loses leadership first."""
        term = self._core.term
        while (answer := find()) is None:
            if self._core.term != term or not self._core.is_leading:
                return None
            await asyncio.sleep(LOOK_S)
        return answer

    def _end_of_rollback(self, id_: RequestId) -> str | None:
        under_way = self._core.aggregator.rollback
        if not self._core.is_leading or (under_way is not None and under_way.request == id_):
            return None
        given_up = f"the rollback was aborted: see the log of {self._core.node}, then retry"
        return self._core.studies.answers.get(id_, given_up)
