"""Whether each request of an operator happened as often as its answer says: once, or not at all."""

import hashlib
from collections import Counter
from dataclasses import dataclass, field
from typing import Literal

from appliance.common.errors import OperatorError
from appliance.common.ids import RequestId
from appliance.node.node import RunningNode
from appliance.protocol.requests import AddMember, RemoveMember, Request
from appliance.rounds.studies import Studies
from tests.virtual.node_process import Life

Answer = Literal["done", "refused", "unknown"]

_UNKNOWN = "may still take effect"
"""So says a node that does not know what has become of a request."""


@dataclass
class Effects:
    """What operators were told, and what the cluster did.

    Attributes:
        answers: to each request that an operator made.
        done: the requests that consensus has committed, and that were not refused then.
        changes: how often each request changed anything.
    """

    answers: dict[RequestId, tuple[Request, Answer, str]] = field(default_factory=dict)
    done: set[RequestId] = field(default_factory=set)
    changes: Counter[RequestId] = field(default_factory=Counter)

    def watch(self, life: Life, node: RunningNode) -> None:
        """Hear what this node's operators ask for, and what they are answered."""
        requests, ask = node._dispatcher.requests, node._dispatcher.requests.submit

        async def watched(request: Request, id_: RequestId | None = None) -> None:
            id_ = id_ or node._services.random(16)
            self.answers[id_] = request, "unknown", ""
            try:
                await ask(request, id_)
            except OperatorError as error:
                if life.node is node and _UNKNOWN not in str(error):
                    self.answers[id_] = request, "refused", str(error)
                raise
            self.answers[id_] = request, "done", ""

        vars(requests)["submit"] = watched

    def applied(self, id_: RequestId, studies: Studies, before: bytes) -> None:
        """A request was applied for the first time anywhere; ``before``: what ``look`` returned just before."""
        self.changes[id_] += look(studies) != before
        if not studies.results[id_]:
            self.done.add(id_)

    def rolled_back(self, id_: RequestId) -> None:
        """A model is committed because this request asked for an earlier one."""
        self.changes[id_] += 1
        self.done.add(id_)

    def check(self) -> None:
        """Compare what operators were told with what was done. Nothing may be on its way any more."""
        twice = {id_: count for id_, count in self.changes.items() if count > 1}
        assert not twice, f"done more than once: {twice}"
        for id_, (request, answer, text) in self.answers.items():
            if isinstance(request, AddMember | RemoveMember):
                continue  # consensus knows no ids of these
            assert answer != "done" or id_ in self.done, f"said to be done, and was not: {request}"
            assert answer != "refused" or id_ not in self.done, f"refused ({text}), and was done: {request}"


def look(studies: Studies) -> bytes:
    """Return what stands for all studies, but for the answers to requests."""
    answers, studies.results = studies.results, {}
    content = studies.encode()
    studies.results = answers
    return hashlib.sha256(content).digest()
