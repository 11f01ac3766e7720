"""A plaintext UDP transport on loopback for consensus tests. Datagrams may be lost, duplicated or reordered.

It gives weaker guarantees than the mesh's consensus streams, and needs no certificates.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Self

from appliance.common.ids import NodeName
from appliance.protocol.settings import Member


class UdpTransport(asyncio.DatagramProtocol):
    """The consensus transport interface on each member's consensus port; an async context manager."""

    def __init__(self, me: NodeName, members: Mapping[NodeName, Member]) -> None:
        self._me = me
        self._local_member = members[me]
        self._members = members
        self._on_message: Callable[[NodeName, bytes], None] = lambda _peer, _content: None
        self._transport: asyncio.DatagramTransport
        self._closed = asyncio.Event()

    async def __aenter__(self) -> Self:
        address = self._local_member.host, self._local_member.consensus_port
        self._transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, local_addr=address)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._transport.close()
        await self._closed.wait()

    def attach(
        self,
        on_message: Callable[[NodeName, bytes], None],
        on_connected: Callable[[NodeName], None],
        on_disconnected: Callable[[NodeName], None],
    ) -> None:
        self._on_message = on_message

    def set_members(self, members: Mapping[NodeName, Member]) -> None:
        self._members = members

    def send(self, peer: NodeName, content: bytes) -> None:
        if peer in self._members:
            member = self._members[peer]
            self._transport.sendto(self._me.encode() + b"\n" + content, (member.host, member.consensus_port))

    def connection_lost(self, _: Exception | None) -> None:
        self._closed.set()

    def datagram_received(self, data: bytes, _: Any) -> None:
        name, _, content = data.partition(b"\n")
        if name.decode() in self._members:
            self._on_message(name.decode(), content)
