"""Unauthenticated connections over real TLS on loopback: limited in number and lifetime, oldest evicted first."""

import asyncio
import contextlib
import resource
import socket
import time

import pytest

from appliance.cluster.mesh import listener
from appliance.cluster.mesh.listen_address import ListenAddress
from appliance.cluster.pki.authority import Authority
from appliance.protocol.messages import ResignRequest, encode
from tests.unit.cluster.mesh.loopback_cluster import LoopbackCluster, until
from tests.unit.cluster.mesh.raw_connections import RawConnection, connect, count_logged, port, request, send_slowly

pytestmark = pytest.mark.slow


async def test_unauthenticated_connections_are_capped_and_oldest_evicted(
    cluster: LoopbackCluster, connections: list[RawConnection], caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster.mesh("node0"), cluster.mesh("node1") as honest:
        for number in range(300):
            # Across all addresses, the limit is 64 plus 4 per member.
            connections.append(await connect(port(cluster), source=f"127.0.1.{1 + number % 20}"))
        await until(lambda: sum(connection.is_open for connection in connections) <= 76)
        assert all(connection.is_open for connection in connections[-20:])
        # A new connection that authenticates is still accepted.
        honest.send("node0", ResignRequest(1))
        await cluster.inboxes["node0"].wait_for(1)
    assert count_logged(caplog, "unauthenticated clients (latest: 127.0.1.") == 1


async def test_unauthenticated_connections_have_lower_cap_per_address(
    cluster: LoopbackCluster, connections: list[RawConnection]
) -> None:
    async with cluster.mesh("node0"):
        for _ in range(40):
            connections.append(await connect(port(cluster)))
        await until(lambda: sum(connection.is_open for connection in connections) <= 22)
        assert connections[-1].is_open


@pytest.mark.parametrize(("delay_s", "warnings"), [(0.0, 0), (3.0, 1)])
async def test_client_that_disconnects_is_logged_only_if_its_handshake_has_stalled(
    cluster, monkeypatch, caplog, delay_s, warnings
):
    async with cluster.mesh("node0") as mesh:
        accepting = mesh._server._acceptor
        with socket.create_connection(("127.0.0.1", port(cluster))):
            await until(lambda: accepting._handshakes)
            clock = accepting._clock
            monkeypatch.setattr(accepting, "_clock", lambda: clock() + delay_s)
        await until(lambda: not accepting._handshakes)
    assert count_logged(caplog, "unauthenticated clients") == warnings


async def test_incomplete_handshake_times_out(
    cluster: LoopbackCluster,
    connections: list[RawConnection],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Covers both silent clients and one that sends a byte at a time."""
    monkeypatch.setattr(listener, "AUTH_TIMEOUT_S", 0.4)
    async with cluster.mesh("node0"):
        start = time.monotonic()
        connections += [await connect(port(cluster)) for _ in range(5)]
        slow_sender = asyncio.create_task(send_slowly(connections[0], b"\x16\x03\x01\x02\x00\x01" + bytes(500)))
        for connection in connections:
            await connection.wait_closed()
        assert time.monotonic() - start < 5.0
        await slow_sender
    assert count_logged(caplog, "no member certificate within 0.4 s") == 1


async def test_non_member_with_certificate_from_cluster_ca_stays_unauthenticated(
    cluster: LoopbackCluster, connections: list[RawConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request is answered with 403. An idle connection is closed after the authentication timeout."""
    monkeypatch.setattr(listener, "AUTH_TIMEOUT_S", 0.5)
    non_member = cluster.identity("guest").client_context()
    async with cluster.mesh("node0"):
        requesting = await connect(port(cluster), non_member)
        idle = await connect(port(cluster), non_member)
        connections += [requesting, idle]
        requesting.writer.write(request(encode(ResignRequest(1))))
        assert b" 403 " in await requesting.read_status()
        for connection in connections:
            await connection.wait_closed()
    assert cluster.inboxes["node0"].messages == []


async def test_connection_attempts_are_rate_limited_per_address(
    cluster: LoopbackCluster, connections: list[RawConnection], caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster.mesh("node0"), cluster.mesh("node1") as honest:
        for _ in range(100):
            connection = await connect(port(cluster))
            connections.append(connection)
            connection.close()
        await until(lambda: count_logged(caplog, "too many connection attempts") == 1)
        honest.send("node0", ResignRequest(1))  # from another address
        await cluster.inboxes["node0"].wait_for(1)


async def test_descriptor_exhaustion_is_logged_and_accept_is_retried(
    cluster: LoopbackCluster, connections: list[RawConnection], caplog: pytest.LogCaptureFixture
) -> None:
    tls = cluster.identity("node1").client_context()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with cluster.mesh("node0"):
        client = socket.socket()
        client.setblocking(False)
        placeholders = [socket.socket() for _ in range(3)]
        try:
            with contextlib.suppress(OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (placeholders[0].fileno(), hard))
            await asyncio.get_running_loop().sock_connect(client, ("127.0.0.1", port(cluster)))
            await until(lambda: count_logged(caplog, "can't accept connections: Too many open files") == 1)
            cpu_start, start = time.process_time(), time.monotonic()
            await until(lambda: time.monotonic() - start > 0.4)
            assert time.process_time() - cpu_start < 0.3, "the accept loop is busy-waiting"
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            for placeholder in placeholders:
                placeholder.close()
        reader, writer = await asyncio.open_connection(sock=client, ssl=tls, server_hostname="node0")
        connections.append(RawConnection(reader, writer))
        writer.write(request(encode(ResignRequest(1))))
        assert b" 204 " in await connections[0].read_status()
    assert count_logged(caplog, "can't accept connections") == 1


async def test_only_new_connections_use_updated_tls_context(cluster: LoopbackCluster) -> None:
    foreign = cluster.identity("node0", Authority.create("test")).server_context()
    mesh = cluster.mesh("node0")
    node = mesh._server
    await node.start(ListenAddress("127.0.0.1", port(cluster), "", ""), mesh.streams)
    try:
        async with cluster.mesh("node1") as old, cluster.mesh("node2") as new:
            old.send("node0", ResignRequest(1))
            await cluster.inboxes["node0"].wait_for(1)
            node.reauthenticate(foreign, cluster.identity("node0").peer_trust)
            new.send("node0", ResignRequest(2))
            await until(lambda: new.lost["node0"] == 1)
            old.send("node0", ResignRequest(3))  # on its old connection
            assert (await cluster.inboxes["node0"].wait_for(2))[1] == ("node1", ResignRequest(3))
    finally:
        await node.stop()


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("192.0.2.1", "192.0.2.1", True),
        ("192.0.2.1", "192.0.2.2", False),
        ("2001:db8::1", "2001:db8::ffff:1", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("fe80::1%eth0", "fe80::2%eth1", True),
    ],
)
def test_rate_limit_key_is_ipv4_address_or_ipv6_prefix(one: str, other: str, same: bool) -> None:
    assert (listener._rate_limit_key(one) == listener._rate_limit_key(other)) is same


async def test_server_listens_on_resolved_host_name(cluster: LoopbackCluster) -> None:
    mesh = cluster.mesh("node0")
    node = mesh._server
    await node.start(ListenAddress("localhost", port(cluster), "", ""), mesh.streams)
    try:
        async with cluster.mesh("node1") as sender:
            sender.send("node0", ResignRequest(1))
            await cluster.inboxes["node0"].wait_for(1)
    finally:
        await node.stop()
