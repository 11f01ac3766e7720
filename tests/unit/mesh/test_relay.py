"""Outbound-only sites on real connections: they dial back, or a relay forwards bytes that it cannot read."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection

import pytest

from appliance.common.settings import Member
from appliance.mesh import relay
from appliance.mesh.mesh import HttpMesh
from appliance.mesh.relay import BufferedConnection
from appliance.pki.identity import ALPN_RELAY
from appliance.protocol.messages import ResignRequest, SnapshotReply
from tests.ports import free_ports
from tests.unit.mesh.loopback_cluster import LIMIT, Town, until
from tests.unit.mesh.raw_connections import Wire, connect, port, said
from tests.unit.mesh.test_stream_manager import Consensus, lanes

LARGE = SnapshotReply(1, bytes(3 * 1024 * 1024))


def mesh(cluster: Town, name: str, closed: Collection[str]) -> HttpMesh:
    """Return a mesh whose addresses for the outbound-only sites point to a closed port."""
    nobody = Member(host="127.0.0.1", mesh_port=free_ports())
    members = {peer: nobody if peer in closed and peer != name else cluster.members[peer] for peer in cluster.members}
    return HttpMesh(name, members, cluster.identity(name), max_message_bytes=LIMIT, on_message=cluster.inboxes[name])


@contextlib.asynccontextmanager
async def meshes(cluster: Town, *closed: str) -> AsyncIterator[dict[str, HttpMesh]]:
    async with contextlib.AsyncExitStack() as stack:
        yield {name: await stack.enter_async_context(mesh(cluster, name, closed)) for name in cluster.members}


async def test_outbound_only_site_is_reached_by_dial_back(cluster: Town) -> None:
    async with meshes(cluster, "node1") as found:
        open_one, closed = found["node0"], found["node1"]
        await until(lambda: lanes(open_one, "node1") == 2)
        assert open_one.routes == {"node1": "it dials us", "node2": "direct"}
        assert closed.routes == {"node0": "direct", "node2": "direct"}
        for message in (ResignRequest(1), LARGE):
            open_one.send("node1", message)
            closed.send("node0", message)
        assert await cluster.inboxes["node1"].holds(2) == [("node0", ResignRequest(1)), ("node0", LARGE)]
        assert await cluster.inboxes["node0"].holds(2) == [("node1", ResignRequest(1)), ("node1", LARGE)]
        assert not open_one.unreachable


async def test_relayed_connection_can_be_aborted(cluster: Town) -> None:
    """asyncio changed how it aborts TLS inside TLS in Python 3.11.8 and 3.12.2."""
    async with meshes(cluster, "node1", "node2") as found:
        await until(lambda: lanes(found["node1"], "node2") == lanes(found["node2"], "node1") == 2)
        ours, theirs = found["node1"].streams._peers["node2"].streams, found["node2"].streams._peers["node1"].streams
        seen_by_peer = theirs[0]
        ours[0].abort()
        await until(lambda: seen_by_peer not in found["node2"].streams._peers["node1"].streams)


async def test_two_outbound_only_sites_connect_through_relay(cluster: Town, monkeypatch: pytest.MonkeyPatch) -> None:
    """Uses TLS inside TLS, which Python 3.11.7 cannot close by itself (cpython gh-113214)."""
    passed_on = bytearray()
    write = relay._Pipe.data_received

    def listen(pipe: relay._Pipe, data: bytes) -> None:
        passed_on.extend(data)
        write(pipe, data)

    monkeypatch.setattr(relay._Pipe, "data_received", listen)
    async with meshes(cluster, "node1", "node2") as found:
        one, other = found["node1"], found["node2"]
        consensus = Consensus(other)
        await until(lambda: lanes(one, "node2") == lanes(other, "node1") == 2)
        assert (one.routes["node2"], other.routes["node1"]) == ("through node0", "through node0")
        one.streams.send("node2", b"something private")
        await until(lambda: ("node1", b"something private") in consensus.heard)
        one.send("node2", LARGE)
        other.send("node1", LARGE)
        assert await cluster.inboxes["node2"].holds(1) == [("node1", LARGE)]
        assert await cluster.inboxes["node1"].holds(1) == [("node2", LARGE)]
        assert len(passed_on) > 6 * 1024 * 1024
        assert b"something private" not in passed_on
        assert bytes(10_000) not in passed_on
        await found["node0"].__aexit__()
        await until(lambda: lanes(one, "node2") == lanes(other, "node1") == 0)


async def test_invalid_or_reused_ticket_closes_connection(
    cluster: Town, connections: list[Wire], caplog: pytest.LogCaptureFixture
) -> None:
    tls = cluster.identity("node1").client_context()
    tls.set_alpn_protocols([ALPN_RELAY])

    async def bring(ticket: bytes) -> Wire:
        connections.append(await connect(port(cluster), tls))
        connections[-1].writer.write(ticket + b"\0")
        return connections[-1]

    async with cluster.mesh("node0") as node:
        answer: asyncio.Future[BufferedConnection] = asyncio.get_running_loop().create_future()
        node.streams.relay._pending_tickets[bytes(16)] = "node1", answer
        node.streams.relay._pending_tickets[b"of another peer."] = "node2", asyncio.get_running_loop().create_future()
        for wrong in (b"x" * 16, b"of another peer."):
            await (await bring(wrong)).ended()
        right = await bring(bytes(16))
        held = await answer
        await (await bring(bytes(16))).ended()
        assert right.is_open
        held.transport.abort()
        assert said(caplog, "node1: presented an unknown or expired dial-back ticket") == 1


async def test_relayed_connections_are_limited_per_member(
    cluster: Town, connections: list[Wire], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "_MAX_PER_MEMBER", 2)
    monkeypatch.setattr(relay, "DIAL_BACK_TIMEOUT_S", 0.5)
    tls = cluster.identity("node1").client_context()
    tls.set_alpn_protocols([ALPN_RELAY])
    async with meshes(cluster, "node2") as found:
        await until(lambda: lanes(found["node0"], "node2") == 2)
        for number in range(4):
            connections.append(await connect(port(cluster), tls))
            connections[-1].writer.write(bytes([number]) * 16 + b"\x05node2")
        await until(lambda: said(caplog, "node1: exceeded the limit on relayed connections") == 1)
        await asyncio.gather(*(connection.ended() for connection in connections))  # the inner handshake never happens
        assert found["node0"].streams.relay._relayed_count.total() == 0
