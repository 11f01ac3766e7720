"""The methods that the operator API needs from a node."""

import contextlib
from collections.abc import Iterator
from typing import Protocol

from aiohttp import web

from appliance.common.ids import Digest, StudyName
from appliance.common.study import Study
from appliance.operator.views import EventView, LineageEntry, MembersView, ReloadedView, Status, StudyDetails
from appliance.protocol.requests import Request


class NodeBackend(Protocol):
    """A node. Methods that may wait are coroutines."""

    def status(self) -> Status:
        """Return the state of the node now."""

    def lineage(self, newest: int = 0, study: StudyName | None = None) -> list[LineageEntry]:
        """Return a study's models, oldest first; None: those of the study that trained last.

        ``newest``: how many of the newest models; 0: all. Raises OperatorError if there is no such study.
        """

    def studies(self) -> list[StudyDetails]:
        """Return all studies with all details, in the order of their turns."""

    async def keep_model(self, content: bytes) -> Digest:
        """Make a model durable on this node, for a study that will begin with it."""

    async def start_study(self, study: Study, initial: Digest | None) -> None:
        """Start a study in the whole cluster; ``initial``: the model with which it begins, if it names a file.

        Raises OperatorError.
        """

    async def ask(self, request: Request) -> None:
        """Send a request to the leader. Raises OperatorError."""

    def history(self) -> list[EventView]:
        """Return the recent events, the newest last."""

    def elections(self) -> bytes:
        """Return the role changes that this node has seen, as a JSON array."""

    async def model(self, study: StudyName | None = None) -> tuple[Digest, bytes] | None:
        """Return the newest committed model that this node holds; None before the first."""

    async def model_of(self, which: str, study: StudyName | None = None) -> tuple[Digest, bytes]:
        """Return the committed model of a version or a digest. Raises OperatorError if it is not here."""

    async def evidence(self, study: StudyName) -> bytes:
        """Return the evidence of how a study's models came about, as JSON for an auditor. Raises OperatorError."""

    def resign(self) -> str | None:
        """Ask the leader to resign; return why the request can't be made, or None."""

    def reload(self) -> ReloadedView:
        """Read the configuration file again. Raises OperatorError, and then nothing has changed."""

    def revoke(self, content: bytes) -> None:
        """Use the authority's newest revocation list from now on. Raises OperatorError."""

    def members(self) -> MembersView:
        """Return the members of the cluster, by the newest membership that this node knows to be committed."""


# The node that the operator API answers for. While the disk is full, there is no node, and the API says so.


class BackendSlot:
    """The node that the API answers for, or why it does not run."""

    def __init__(self) -> None:
        self._reason = "the node is starting"
        self._node: NodeBackend | None = None

    @property
    def node(self) -> NodeBackend:
        """The node. Raises HTTPServiceUnavailable with the reason while the node does not run."""
        if self._node is None:
            raise web.HTTPServiceUnavailable(text=self._reason + "\n")
        return self._node

    @contextlib.contextmanager
    def answered_by(self, node: NodeBackend) -> Iterator[None]:
        """Answer for this node as long as the context lasts."""
        self._node = node
        try:
            yield
        finally:
            self._node, self._reason = None, "the node is stopping"

    def tell(self, reason: str) -> None:
        """Set the answer to all requests while there is no node."""
        self._reason = reason
