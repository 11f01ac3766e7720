"""A CA, members and meshes on loopback, for the mesh tests."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from appliance.cluster.crypto.envelope.header import SALT_BYTES, EnvelopeKind, Header, format_header
from appliance.cluster.mesh.mesh import HttpMesh
from appliance.cluster.mesh.message_body import MessageFilter, Spool
from appliance.cluster.pki.authority import Authority
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.errors import RemoteError
from appliance.protocol.messages import MeshMessage, ResignRequest
from appliance.protocol.settings import Member
from tests.ports import free_ports
from tests.unit.cluster.pki.identities import write_identity

MAX_MESSAGE_BYTES = 4 * 1024 * 1024
TIMEOUT_S = 20.0


class Inbox:
    """Collects the messages that a mesh delivers, and waits for a given count with a timeout."""

    def __init__(self) -> None:
        self.messages: list[tuple[str, MeshMessage]] = []
        self._changed = asyncio.Event()

    def __call__(self, peer: str, message: MeshMessage) -> None:
        if message == ResignRequest(999):
            raise RemoteError("rejected by the test")
        self.messages.append((peer, message))
        self._changed.set()

    async def wait_for(self, count: int) -> list[tuple[str, MeshMessage]]:
        async with asyncio.timeout(TIMEOUT_S):
            while len(self.messages) < count:
                self._changed.clear()
                await self._changed.wait()
        return self.messages


class LoopbackCluster:
    """A CA and members on free ports. Creates their identities and meshes."""

    def __init__(self, directory: Path, names: tuple[str, ...] = ("node0", "node1", "node2")) -> None:
        self.directory = directory
        self.authority = Authority.create("test")
        self.members = {name: Member(host="127.0.0.1", mesh_port=free_ports()) for name in names}
        self.inboxes = {name: Inbox() for name in names}

    def identity(self, name: str, authority: Authority | None = None) -> NodeIdentity:
        return NodeIdentity.load(write_identity(self.directory, authority or self.authority, name), name)

    def mesh(
        self,
        name: str,
        identity: NodeIdentity | None = None,
        message_filter: MessageFilter | None = None,
        spool: Spool | None = None,
        **options,
    ) -> HttpMesh:
        return HttpMesh(
            name,
            self.members,
            identity or self.identity(name),
            max_message_bytes=MAX_MESSAGE_BYTES,
            on_message=self.inboxes[name],
            message_filter=message_filter,
            spool=spool,
            **options,
        )

    @staticmethod
    def envelope(content: bytes, term: int = 1) -> bytes:
        """Return ``content`` behind a valid header of an envelope for the aggregator."""
        return (
            format_header(Header(EnvelopeKind.TO_LEADER, term, 0, bytes(32), bytes(SALT_BYTES), bytes(256))) + content
        )

    def url(self, name: str, path: str = "/v1/messages") -> str:
        return f"https://127.0.0.1:{self.members[name].mesh_port}{path}"


async def until(condition: Callable[[], bool]) -> None:
    """Wait for a condition, with a timeout."""
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - there is no event to wait on, and the wait is bounded
            await asyncio.sleep(0.005)
