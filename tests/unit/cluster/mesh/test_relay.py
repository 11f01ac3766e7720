"""Outbound-only sites on real connections: they dial back, or a relay forwards bytes that it cannot read."""

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import AsyncIterator, Collection

import pytest

from appliance.cluster.mesh import relay
from appliance.cluster.mesh.mesh import HttpMesh
from appliance.cluster.mesh.relay import BufferedConnection
from appliance.cluster.pki.identity import ALPN_RELAY
from appliance.common.routes import Route
from appliance.protocol.messages import ResignRequest, SnapshotReply
from appliance.protocol.settings import Member
from tests.ports import free_ports
from tests.unit.cluster.mesh.loopback_cluster import MAX_MESSAGE_BYTES, LoopbackCluster, until
from tests.unit.cluster.mesh.raw_connections import RawConnection, connect, count_logged, port
from tests.unit.cluster.mesh.stream_manager_helpers import StreamRecorder, count_streams

pytestmark = pytest.mark.slow

LARGE = SnapshotReply(1, bytes(3 * 1024 * 1024))


def mesh(cluster: LoopbackCluster, name: str, outbound_only: Collection[str]) -> HttpMesh:
    """Return a mesh whose addresses for the outbound-only sites point to a closed port."""
    unreachable = Member(host="127.0.0.1", mesh_port=free_ports())
    members = {
        peer: unreachable if peer in outbound_only and peer != name else cluster.members[peer]
        for peer in cluster.members
    }
    return HttpMesh(
        name, members, cluster.identity(name), max_message_bytes=MAX_MESSAGE_BYTES, on_message=cluster.inboxes[name]
    )


@contextlib.asynccontextmanager
async def meshes(cluster: LoopbackCluster, *outbound_only: str) -> AsyncIterator[dict[str, HttpMesh]]:
    async with contextlib.AsyncExitStack() as stack:
        yield {name: await stack.enter_async_context(mesh(cluster, name, outbound_only)) for name in cluster.members}


async def test_outbound_only_site_is_reached_by_dial_back(cluster: LoopbackCluster) -> None:
    async with meshes(cluster, "node1") as nodes:
        reachable, outbound_only = nodes["node0"], nodes["node1"]
        await until(lambda: count_streams(reachable, "node1") == 2)
        assert reachable.streams.routes == {"node1": Route("inbound"), "node2": Route("direct")}
        assert outbound_only.streams.routes == {"node0": Route("direct"), "node2": Route("direct")}
        for message in (ResignRequest(1), LARGE):
            reachable.send("node1", message)
            outbound_only.send("node0", message)
        assert await cluster.inboxes["node1"].wait_for(2) == [("node0", ResignRequest(1)), ("node0", LARGE)]
        assert await cluster.inboxes["node0"].wait_for(2) == [("node1", ResignRequest(1)), ("node1", LARGE)]
        assert not reachable.unreachable


async def test_relayed_connection_can_be_aborted(cluster: LoopbackCluster) -> None:
    """asyncio changed how it aborts TLS inside TLS in Python 3.11.8 and 3.12.2."""
    async with meshes(cluster, "node1", "node2") as nodes:
        await until(lambda: count_streams(nodes["node1"], "node2") == count_streams(nodes["node2"], "node1") == 2)
        ours, theirs = nodes["node1"].streams._peers["node2"].streams, nodes["node2"].streams._peers["node1"].streams
        seen_by_peer = theirs[0]
        ours[0].abort()
        await until(lambda: seen_by_peer not in nodes["node2"].streams._peers["node1"].streams)


async def test_connection_that_was_closed_twice_can_be_aborted(cluster: LoopbackCluster) -> None:
    """This happens when a relay stops during the inner handshake. Python 3.11.2 needs a workaround."""
    async with meshes(cluster) as nodes:
        await until(lambda: count_streams(nodes["node1"], "node0") == 2)
        transport = await nodes["node1"].streams.relay._dial("node0", bytes(relay.TICKET_BYTES), "node2")
        transport.close()
        transport.close()
        transport.abort()
        assert transport.is_closing()


async def test_grace_can_be_set_while_a_relayed_stream_is_closing(cluster: LoopbackCluster) -> None:
    async with meshes(cluster, "node1", "node2") as nodes:
        streams = nodes["node1"].streams
        await until(lambda: streams.routes["node2"].kind == "relayed")
        stream = streams._peers["node2"].streams[0]
        streams.set_grace(2.0)
        assert stream._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 5000
        outer = stream._transport._ssl_protocol._transport
        outer.close()
        outer.close()
        streams.set_grace(6.0)


async def test_two_outbound_only_sites_connect_through_relay(
    cluster: LoopbackCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uses TLS inside TLS, which Python 3.11.7 cannot close by itself (cpython gh-113214)."""
    relayed = bytearray()
    write = relay._Pipe.data_received

    def record(pipe: relay._Pipe, data: bytes) -> None:
        relayed.extend(data)
        write(pipe, data)

    monkeypatch.setattr(relay._Pipe, "data_received", record)
    async with meshes(cluster, "node1", "node2") as nodes:
        one, other = nodes["node1"], nodes["node2"]
        consensus = StreamRecorder(other)
        await until(lambda: count_streams(one, "node2") == count_streams(other, "node1") == 2)
        assert (one.streams.routes["node2"].text, other.streams.routes["node1"].text) == (
            "through node0",
            "through node0",
        )
        one.streams.send("node2", b"something private")
        await until(lambda: ("node1", b"something private") in consensus.received)
        one.send("node2", LARGE)
        other.send("node1", LARGE)
        assert await cluster.inboxes["node2"].wait_for(1) == [("node1", LARGE)]
        assert await cluster.inboxes["node1"].wait_for(1) == [("node2", LARGE)]
        assert len(relayed) > 6 * 1024 * 1024
        assert b"something private" not in relayed
        assert bytes(10_000) not in relayed
        await nodes["node0"].__aexit__()
        await until(lambda: count_streams(one, "node2") == count_streams(other, "node1") == 0)


async def test_invalid_or_reused_ticket_closes_connection(
    cluster: LoopbackCluster, connections: list[RawConnection], caplog: pytest.LogCaptureFixture
) -> None:
    tls = cluster.identity("node1").client_context()
    tls.set_alpn_protocols([ALPN_RELAY])

    async def present_ticket(ticket: bytes) -> RawConnection:
        connections.append(await connect(port(cluster), tls))
        connections[-1].writer.write(ticket + b"\0")
        return connections[-1]

    async with cluster.mesh("node0") as node:
        dial_back: asyncio.Future[BufferedConnection] = asyncio.get_running_loop().create_future()
        node.streams.relay._pending_tickets[bytes(16)] = "node1", dial_back
        node.streams.relay._pending_tickets[b"of another peer."] = "node2", asyncio.get_running_loop().create_future()
        for invalid in (b"x" * 16, b"of another peer."):
            await (await present_ticket(invalid)).wait_closed()
        valid = await present_ticket(bytes(16))
        accepted = await dial_back
        await (await present_ticket(bytes(16))).wait_closed()
        assert valid.is_open
        accepted.transport.abort()
        assert count_logged(caplog, "node1: presented an unknown or expired dial-back ticket") == 1


async def test_relayed_connections_are_limited_per_member(
    cluster: LoopbackCluster,
    connections: list[RawConnection],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(relay, "_MAX_PER_MEMBER", 2)
    monkeypatch.setattr(relay, "DIAL_BACK_TIMEOUT_S", 0.5)
    tls = cluster.identity("node1").client_context()
    tls.set_alpn_protocols([ALPN_RELAY])
    async with meshes(cluster, "node2") as nodes:
        await until(lambda: count_streams(nodes["node0"], "node2") == 2)
        for number in range(4):
            connections.append(await connect(port(cluster), tls))
            connections[-1].writer.write(bytes([number]) * 16 + b"\x05node2")
        await until(lambda: count_logged(caplog, "node1: exceeded the limit on relayed connections") == 1)
        await asyncio.gather(
            *(connection.wait_closed() for connection in connections)
        )  # the inner handshake never happens
        assert nodes["node0"].streams.relay._relayed_count.total() == 0


async def test_transfer_moves_from_a_silent_relay_to_another(tmp_path, monkeypatch) -> None:
    """The relay that carries the transfer stays connected, but stops forwarding in the middle of it."""
    cluster, forward = LoopbackCluster(tmp_path, ("node0", "node1", "node2", "node3")), relay._Pipe.data_received
    carried: Counter[int] = Counter()
    silent: list[int] = []

    def forward_until_silent(pipe: relay._Pipe, data: bytes) -> None:
        relay_port = pipe._other.get_extra_info("sockname")[1]
        carried[relay_port] += len(data)
        if not silent and carried[relay_port] > 1_000_000:
            silent.append(relay_port)
        if relay_port not in silent:
            forward(pipe, data)

    monkeypatch.setattr(relay._Pipe, "data_received", forward_until_silent)
    async with meshes(cluster, "node2", "node3") as nodes:
        await until(lambda: count_streams(nodes["node2"], "node3") == count_streams(nodes["node3"], "node2") == 2)
        nodes["node2"].send("node3", LARGE)
        assert await cluster.inboxes["node3"].wait_for(1) == [("node2", LARGE)]
        assert silent
