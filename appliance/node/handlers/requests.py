"""Operators' requests to the leader: passed on by any node, repeated until the leader answers, and done once."""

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

# Which nodes belong to the cluster, for operators, and which changes of that are refused before consensus is asked.


def members_view(membership: Membership, cluster: Cluster) -> MembersView:
    """Return a membership with where each node is reached."""
    members = members_of(membership, cluster)
    return MembersView(
        {name: members[name] for name in membership.voters}, {name: members[name] for name in membership.learners}
    )


def belongs(node: NodeName, latest: Collection[NodeName], committed: Membership) -> bool:
    """Tell whether a node is a member: it becomes one as soon as its log says so, and leaves only by a commit.

    Where no membership is committed, as on a node that is to join, ``latest`` is what it was configured with.
    """
    return bool(committed.names) and (node in latest or node in committed.names)


def check_addition(node: NodeName, member: Member, present: MembersView) -> None:
    """Refuse a node at the address of another one. Raises OperatorError."""
    for name, other in {**present.voters, **present.learners}.items():
        if name != node and (member.host, member.mesh_port) == (other.host, other.mesh_port):
            raise OperatorError(f"{node} can't be at {member.host}, mesh port {member.mesh_port}: {name} is there")


def check_removal(node: NodeName, present: MembersView, studies: Iterable[Study]) -> None:
    """Refuse a removal that leaves fewer nodes than a training or waiting study needs. Raises OperatorError."""
    left = len(present.voters.keys() - {node})
    for study in studies if node in present.voters else ():
        needed = study.updates_needed(left)
        if left < needed:
            raise OperatorError(
                f"without {node} there would be {left} nodes, and the study {study.name} needs {needed} updates "
                f"in each round; stop it before: p2pfl-node study stop {study.name}"
            )


AGAIN_S = 2.0
ANSWERED_WITHIN_S = 30.0
LOOK_S = 0.05
WAITING_AT_ONCE = 100
"""Requests of peers that this leader works on. More is a flood, and honest nodes ask again."""

log = logging.getLogger(__name__)


class RequestHandler:
    """Asks the leader, and answers as the leader. Its methods run on the event loop.

    Args:
        roll_back: begins a rollback to an earlier model; raises OperatorError.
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
        """Have the leader carry out a request.

        Raises:
            OperatorError: it can't be done, or nobody knows whether it is done.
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
                    return  # the leader does not talk to this node any more
                if answer.done():
                    if answer.result():
                        raise OperatorError(answer.result())
                    await self._here(request_id, request, end)
                    return
        finally:
            del self._answers[request_id]
        if not was_sent:
            raise OperatorError("there is no leader now, so it was not done; see p2pfl-node status")
        raise OperatorError(
            f"the leader has not answered within {ANSWERED_WITHIN_S:g} s, so it may still be done; look before you try "
            "again"
        )

    async def _here(self, id_: RequestId, request: Request | Change, end: float) -> None:
        """Wait until this node has the result, too: an operator may ask for a started study at once."""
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
        """As a learner, ask to become a voter. The leader promotes this node once it has caught up."""
        node, studies = self._core.node, self._core.studies
        if studies.protocol < SIGNED_CHANGES or node in studies.authorized.promotions:
            return
        is_learner = node in self._shells.consensus.status().membership.learners
        if is_learner and self._promotion.allows(node, self._shells.clock()):
            self._send(self._shells.random(16), Promote())

    def _send(self, id_: RequestId, request: Request | Change) -> bool:
        """Ask the leader; tell whether there is one."""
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
        """Carry out what the core asks for; the core asks again if nothing comes of it."""
        self._send(action.id, action.change)

    def take(self, peer: NodeName, message: ForwardedRequest | ForwardedReply) -> None:
        """A peer asks this node as the leader, or answers as the leader."""
        if isinstance(message, ForwardedRequest):
            self._asked(peer, message)
        elif peer == self._core.leader:
            self._answered(message)

    def _answered(self, message: ForwardedReply) -> None:
        answer = self._answers.get(message.id)
        if answer is not None and not answer.done():
            answer.set_result(message.refusal)

    def _asked(self, peer: NodeName, message: ForwardedRequest) -> None:
        # What is being done already is not begun again.
        if self._core.is_leading and message.id not in self._at_work and len(self._at_work) < WAITING_AT_ONCE:
            self._at_work.add(message.id)
            self._errands.keep(self._work(peer, message))

    async def _work(self, peer: NodeName, message: ForwardedRequest) -> None:
        refusal = self._done.get(message.id)  # the answer got lost
        try:
            if refusal is None and await self._settled(lambda: None if self._upgrade.is_founding else "") == "":
                refusal = await self._do(peer, message)
        except StateError:
            pass  # of consensus, which says itself what is wrong, and ends this node
        except OperatorError as error:
            refusal = str(error)[:300]
        finally:
            self._at_work.discard(message.id)
        if refusal is None:
            return  # leadership has moved: the node asks the next leader, which knows what was done
        self._done[message.id] = refusal
        if len(self._done) > ANSWERS_KEPT:
            del self._done[next(iter(self._done))]
        if peer == self._core.node:
            self._answered(ForwardedReply(message.id, refusal))
        else:
            self._shells.mesh.send(peer, ForwardedReply(message.id, refusal))

    async def _do(self, by: NodeName, message: ForwardedRequest) -> str | None:
        """Return why a request can't be done; empty once it is committed; None if this node can't say.

        A leader before this one may have done it. Raises OperatorError.
        """
        id_, request = message.id, message.request
        is_new = id_ not in self._core.studies.answers
        if isinstance(request, SignedRequest):
            return await self._demanded(by, id_, request, is_new=is_new)
        if is_new:
            self._protocols.check(request)  # here too: the node that asks may know less of the others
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
                return "this must be signed by the site that asks"

    async def _demanded(self, by: NodeName, id_: RequestId, demanded: SignedRequest, *, is_new: bool) -> str | None:
        """Do what a site has signed; see ``_do``."""
        demand = read_demand(demanded)
        if (demand.request, demand.by) != (id_, by) or not self._signing.may_propose(demanded):
            return "the site that asks has not signed this, or its certificate is revoked or expired"
        if is_new:
            self._protocols.check(demand.change)
        if isinstance(demand.change, StartStudy) and (problem := problem_of(demand.change.study)):
            return problem  # before it is in everybody's log
        if isinstance(demand.change, AddMember):
            is_pending = self._check_addition(demand.change)
            refusal = await self._commit(id_, demanded, is_new=is_new) if is_pending else ""
            return await self._add(demand.change) if refusal == "" else refusal
        if isinstance(demand.change, AuthorizeRollback) and is_new:
            self._core.rollback_target(demand.change.version)  # or the log would allow a rollback that was refused
        if not isinstance(demand.change, RemoveMember):
            return await self._commit(id_, demanded, is_new=is_new)
        node, wanted = demand.change.node, demand.change.wanted
        # One at a time: if a site took its demand back between the count and the removal, nobody would sign that.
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
        """Tell whether the node is yet to be added. Raises OperatorError if it can't be."""
        present = members_view(self._shells.consensus.status().membership, self._cluster)
        check_addition(request.node, request.member, present)
        known = {**present.voters, **present.learners}.get(request.node)
        if known not in (None, request.member):
            raise OperatorError(f"{request.node} is a member of the cluster already")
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
        """Remove a member, if enough sites want that by now."""
        consensus = self._shells.consensus
        membership = consensus.status().membership
        if node not in membership.names or not may_remove(node, self._core.studies.removals.get(node, ()), membership):
            return ""
        await consensus.remove(node)
        return await self._settled(lambda: None if node in consensus.status().membership.names else "")

    async def _settled(self, find: Callable[[], str | None]) -> str | None:
        """Wait until there is an answer; None if this node stops leading before."""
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
        given_up = f"the rollback was given up: see the log of {self._core.node}, and try again"
        return self._core.studies.answers.get(id_, given_up)
