"""Checks that each operator request took effect exactly once or not at all, in line with its reply."""

import hashlib
from collections import Counter
from dataclasses import dataclass, field
from typing import Literal

from appliance.common.errors import OperatorError
from appliance.common.ids import RequestId
from appliance.federation.studies.state_machine import Studies
from appliance.node.node import RunningNode
from appliance.protocol.operator_requests import AddMember, Finalize, RemoveMember, Request
from tests.simulated.virtual.node_process import VirtualProcess

Outcome = Literal["done", "refused", "unknown"]

_UNKNOWN = "may still take effect"
"""Part of the error that a node returns if it does not know a request's outcome."""


@dataclass
class RequestEffects:
    """The replies that operators received, and the actual effects of their requests.

    Attributes:
        replies: the reply to each request.
        done: the requests that were committed and applied without being rejected.
        changes: the number of state changes caused by each request.
    """

    replies: dict[RequestId, tuple[Request, Outcome, str]] = field(default_factory=dict)
    done: set[RequestId] = field(default_factory=set)
    changes: Counter[RequestId] = field(default_factory=Counter)

    def watch(self, process: VirtualProcess, node: RunningNode) -> None:
        """Record the requests submitted at this node, and their replies."""
        requests, submit = node._dispatcher.handlers.requests, node._dispatcher.handlers.requests.submit

        async def watched(request: Request, id_: RequestId | None = None) -> None:
            id_ = id_ or node._services.random(16)
            self.replies[id_] = request, "unknown", ""
            try:
                await submit(request, id_)
            except OperatorError as error:
                if process.node is node and _UNKNOWN not in str(error):
                    self.replies[id_] = request, "refused", str(error)
                raise
            self.replies[id_] = request, "done", ""

        vars(requests)["submit"] = watched

    def applied(self, id_: RequestId, studies: Studies, before: bytes) -> None:
        """Record the first application of a request on any node. ``before`` is ``hash_studies`` just before it."""
        self.changes[id_] += hash_studies(studies) != before
        if not studies.requests.results[id_]:
            self.done.add(id_)

    def rolled_back(self, id_: RequestId) -> None:
        """Record that the rollback of this request was committed."""
        self.changes[id_] += 1
        self.done.add(id_)

    def check(self) -> None:
        """Compare the replies with the effects. No request may be in flight."""
        twice = {id_: count for id_, count in self.changes.items() if count > 1}
        assert not twice, f"done more than once: {twice}"
        for id_, (request, outcome, text) in self.replies.items():
            if isinstance(request, AddMember | RemoveMember | Finalize):
                continue  # their entries carry no request id
            assert outcome != "done" or id_ in self.done, f"reported as done, but not applied: {request}"
            assert outcome != "refused" or id_ not in self.done, (
                f"reported as rejected ({text}), but applied: {request}"
            )


def hash_studies(studies: Studies) -> bytes:
    """Hash the state of all studies, excluding request results."""
    results, studies.requests.results = studies.requests.results, {}
    content = studies.encode()
    studies.requests.results = results
    return hashlib.sha256(content).digest()
