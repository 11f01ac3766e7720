"""Committed signed requests that authorize a later log entry: a new member, a learner's promotion, or a rollback."""

from collections.abc import Collection

from msgspec import Struct

from appliance.common.ids import NodeName, RequestId
from appliance.protocol.operator_requests import AddMember, AuthorizeRollback, Promote

MAX_ADDITIONS = 100


class AuthorizedRequests(Struct, forbid_unknown_fields=True):
    """The committed requests that permit the leader to add a node, promote a learner or roll back, until it does so.

    They are part of the replicated state.

    Attributes:
        additions: the requested address of each node to be added.
        promotions: the learners that asked to become voters.
        rollbacks: each member's latest rollback request.
    """

    additions: dict[NodeName, str] = {}
    promotions: list[NodeName] = []
    rollbacks: dict[NodeName, AuthorizeRollback] = {}

    def copy(self) -> "AuthorizedRequests":
        return AuthorizedRequests(
            additions=dict(self.additions), promotions=list(self.promotions), rollbacks=dict(self.rollbacks)
        )

    def add(self, by: NodeName, request: AddMember | Promote | AuthorizeRollback) -> None:
        match request:
            case AddMember():
                self.additions.pop(request.node, None)  # a repeated request becomes the newest
                self.additions[request.node] = request.member.address
                if len(self.additions) > MAX_ADDITIONS:
                    oldest = next(iter(self.additions))
                    del self.additions[oldest]
            case Promote():
                self.promotions = sorted({*self.promotions, by})
            case AuthorizeRollback():
                self.rollbacks[by] = request

    def on_rollback(self, request: RequestId) -> None:
        self.rollbacks = {by: rollback for by, rollback in self.rollbacks.items() if rollback.request != request}

    def retain_signers(self, signers: Collection[NodeName]) -> None:
        """Keep only the promotions and rollbacks that ``signers`` have requested."""
        self.promotions = [node for node in self.promotions if node in signers]
        self.rollbacks = {by: rollback for by, rollback in self.rollbacks.items() if by in signers}

    def on_membership(self, members: Collection[NodeName], learners: Collection[NodeName]) -> None:
        """Drop the authorizations that are used up or obsolete, so that none can be used twice."""
        self.additions = {node: address for node, address in self.additions.items() if node not in members}
        self.promotions = [node for node in self.promotions if node in learners]
        self.rollbacks = {by: rollback for by, rollback in self.rollbacks.items() if by in members}
