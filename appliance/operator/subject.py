"""The node that the operator API answers for. While the disk is full, there is no node, and the API says so."""

import contextlib
from collections.abc import Iterator

from aiohttp import web

from appliance.operator.operated import NodeBackend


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
