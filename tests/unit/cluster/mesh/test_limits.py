"""Resource limits over real TLS on loopback: malicious peers are throttled or disconnected, and honest ones are not."""

import asyncio
import contextlib
import logging
import time
from typing import Any

import aiohttp
import pytest

from appliance.cluster.mesh import client, listener, server
from appliance.cluster.mesh.headers import MAX_SMALL_MESSAGE_BYTES, MessageHeaders, build_headers
from appliance.cluster.mesh.limits import RateLimits
from appliance.common.errors import RemoteError
from appliance.common.routes import Failure
from appliance.protocol.messages import (
    EnvelopeMessage,
    LeaderKeyAnnouncement,
    MeshMessage,
    ResignRequest,
    SignedStatement,
    SnapshotReply,
    encode,
)
from tests.unit.cluster.mesh.loopback_cluster import MAX_MESSAGE_BYTES, TIMEOUT_S, LoopbackCluster, until
from tests.unit.cluster.mesh.raw_connections import RawConnection, connect, count_logged, port, request, send_slowly

pytestmark = pytest.mark.slow

# --- members ---------------------------------------------------------------------------------------------------------


async def test_member_over_connection_limit_loses_oldest_connections(
    cluster: LoopbackCluster, connections: list[RawConnection], caplog: pytest.LogCaptureFixture
) -> None:
    tls = cluster.identity("node1").client_context()
    async with cluster.mesh("node0"), cluster.mesh("node2") as other:
        other.send("node0", ResignRequest(0))
        await cluster.inboxes["node0"].wait_for(1)
        for _ in range(server._MAX_CONNECTIONS_PER_MEMBER + 2):
            connections.append(await connect(port(cluster), tls))
            connections[-1].writer.write(request(encode(ResignRequest(1))))
            assert b" 204 " in await connections[-1].read_status()
        for connection in connections[:2]:
            await connection.wait_closed()
        assert all(connection.is_open for connection in connections[2:])
        other.send("node0", ResignRequest(2))
        await cluster.inboxes["node0"].wait_for(len(connections) + 2)
        assert not other.unreachable
    assert count_logged(caplog, "node1: has too many connections") == 1


async def test_slow_request_headers_time_out(
    cluster: LoopbackCluster, connections: list[RawConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The timeout also applies after a valid request on the same connection."""
    monkeypatch.setattr(listener, "_KEEPALIVE_TIMEOUT_S", 0.6)
    tls = cluster.identity("node1").client_context()
    async with cluster.mesh("node0"):
        connection = await connect(port(cluster), tls)
        connections.append(connection)
        connection.writer.write(request(encode(ResignRequest(1))))
        assert b" 204 " in await connection.read_status()
        slow_sender = asyncio.create_task(
            send_slowly(connection, b"POST /v1/messages HTTP/1.1\r\n" + b"A: b\r\n" * 1000)
        )
        start = time.monotonic()
        await connection.wait_closed()
        assert time.monotonic() - start < 5.0
        await slow_sender


async def test_request_body_times_out_only_once_it_stops(
    cluster: LoopbackCluster,
    connections: list[RawConnection],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(server, "PUSH_SILENCE_TIMEOUT_S", 1.0)
    tls = cluster.identity("node1").client_context()
    async with cluster.mesh("node0"):
        connection = await connect(port(cluster), tls)
        connections.append(connection)
        body = encode(SnapshotReply(1, bytes(10)))
        connection.writer.write(request(b"", len(body), kind=SnapshotReply))
        await send_slowly(connection, body)  # for longer than the timeout
        assert b" 204 " in await connection.read_status()
        connection.writer.write(request(body[:5], len(body), kind=SnapshotReply))
        assert b" 408 " in await connection.read_status()
        await connection.wait_closed()
    assert count_logged(caplog, "node1: stopped in the middle of a message") == 1


async def test_concurrent_bodies_from_one_member_share_size_limit(
    cluster: LoopbackCluster, connections: list[RawConnection]
) -> None:
    """The older of two bodies is aborted, on the assumption that its sender has started over."""
    tls = cluster.identity("node1").client_context()
    message = encode(SnapshotReply(1, bytes(MAX_MESSAGE_BYTES // 2 + 1000)))
    async with cluster.mesh("node0"):
        for _ in range(2):
            connection = await connect(port(cluster), tls)
            connections.append(connection)
            connection.writer.write(request(message[:1000], len(message), kind=SnapshotReply))
            await connection.writer.drain()
        await connections[0].wait_closed()
        connections[1].writer.write(message[1000:])
        assert b" 204 " in await connections[1].read_status()
        assert len(cluster.inboxes["node0"].messages) == 1


async def test_pipelined_requests_use_bounded_memory(
    cluster: LoopbackCluster, connections: list[RawConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client may pipeline requests. The server stops reading while they are queued."""
    monkeypatch.setattr(server, "compute_rate_limits", lambda *_: RateLimits(0.01, 1.0, 1e9, 1e9))
    tls = cluster.identity("node1").client_context()
    message = request(encode(SnapshotReply(1, bytes(500_000))), kind=SnapshotReply)
    async with cluster.mesh("node0"):
        connection = await connect(port(cluster), tls)
        connections.append(connection)
        connection.writer.transport.set_write_buffer_limits(0)
        sent = 0
        with contextlib.suppress(TimeoutError):
            for _ in range(400):
                connection.writer.write(message)
                async with asyncio.timeout(1.0):
                    await connection.writer.drain()
                sent += len(message)
        # 32 requests, the socket buffers of both ends, and some slack.
        assert sent < 50_000_000


async def test_peer_over_message_rate_is_delayed_then_temporarily_banned(
    cluster: LoopbackCluster,
    connections: list[RawConnection],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(server, "compute_rate_limits", lambda *_: RateLimits(20.0, 20.0, 1e9, 1e9))
    monkeypatch.setattr("appliance.cluster.mesh.limits.GRACE_PERIOD_S", 0.5)
    monkeypatch.setattr("appliance.cluster.mesh.limits.BAN_DURATION_S", 0.3)
    tls = cluster.identity("node1").client_context()
    async with cluster.mesh("node0"), cluster.mesh("node2") as other:
        connection = await connect(port(cluster), tls)
        connections.append(connection)
        statuses: list[bytes] = []
        start = time.monotonic()
        while not statuses or b" 204 " in statuses[-1]:
            connection.writer.write(request(encode(ResignRequest(1))))
            statuses.append(await connection.read_status())
        elapsed = time.monotonic() - start
        assert b" 429 " in statuses[-1]
        assert elapsed > 0.5
        assert 20 < len(statuses) < 30 + 20 * elapsed
        await connection.wait_closed()
        other.send("node0", ResignRequest(2))
        await cluster.inboxes["node0"].wait_for(len(statuses))
        assert other.lost["node0"] == 0

        async def is_accepted_again() -> bool:
            retry = await connect(port(cluster), tls)
            connections.append(retry)
            retry.writer.write(request(encode(ResignRequest(3))))
            return b" 204 " in await retry.read_status()

        async with asyncio.timeout(TIMEOUT_S):
            while not await is_accepted_again():  # noqa: ASYNC110 - there is no event to wait on
                await asyncio.sleep(0.05)
    assert count_logged(caplog, "node1: exceeds its rate limit") == 1
    assert count_logged(caplog, "node1: keeps exceeding its rate limit") == 1


async def test_rejected_messages_count_toward_byte_rate_limit(
    cluster: LoopbackCluster, connections: list[RawConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "compute_rate_limits", lambda *_: RateLimits(1e6, 1e6, 4e6, 4e6))
    tls = cluster.identity("node1").client_context()
    garbage = request(b"\x81\xa4type\xa7Rubbish" + bytes(1_000_000), kind=SnapshotReply)
    async with cluster.mesh("node0"):
        connection = await connect(port(cluster), tls)
        connections.append(connection)
        start = time.monotonic()
        for _ in range(8):
            connection.writer.write(garbage)
            assert b" 400 " in await connection.read_status()
        assert time.monotonic() - start > 0.9


async def test_malformed_http_is_logged_once_without_traceback(
    cluster: LoopbackCluster, connections: list[RawConnection], caplog: pytest.LogCaptureFixture
) -> None:
    tls = cluster.identity("node1").client_context()
    garbage = [
        bytes(range(256)) * 10,
        b"POST /v1/messages HTTP/1.1\r\nA: " + b"x" * 100_000,
        b"POST /v1/messages HTTP/1.1\r\n" + b"A: b\r\n" * 1000 + b"\r\n",
        b"POST /v1/messages HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"POST /v1/messages HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nxyz\r\n",
        b"POST /v1/messages HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n" + bytes(100),
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n" + bytes(100),
        request(b"", path="/elsewhere"),
    ]
    async with cluster.mesh("node0"):
        for content in garbage * 2:
            connection = await connect(port(cluster), tls)
            connections.append(connection)
            connection.writer.write(content)
            assert (await connection.read_status())[9:10] in {b"4", b""}
            await connection.wait_closed()
    assert count_logged(caplog, "node1: sent a malformed HTTP request") == 1
    assert not any(record.exc_info or record.levelno >= logging.ERROR for record in caplog.records)
    assert cluster.inboxes["node0"].messages == []


async def test_internal_error_is_logged_once_with_traceback(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    def fails(*_: object) -> str | None:
        raise ZeroDivisionError

    async with cluster.mesh("node0", message_filter=fails), cluster.mesh("node1") as sender:
        for term in range(3):
            sender.send("node0", ResignRequest(term))
        await sender._clients["node0"].drained()
    assert sum(record.exc_info is not None for record in caplog.records) == 1


# --- filtering by headers --------------------------------------------------------------------------------------------


async def _post(cluster: LoopbackCluster, headers: MessageHeaders, message: MeshMessage) -> int:
    """Post a message from node1 to node0 with arbitrary headers, and return the response status."""
    tls = cluster.identity("node1").client_context()
    async with aiohttp.ClientSession() as session:
        options: Any = {"data": encode(message), "headers": headers.headers, "ssl": tls, "server_hostname": "node0"}
        async with session.post(cluster.url("node0"), **options) as response:
            return response.status


async def test_unwanted_message_is_dropped_based_on_headers(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    filter_calls: list[tuple[str, MessageHeaders]] = []

    def wants(peer: str, headers: MessageHeaders) -> str | None:
        filter_calls.append((peer, headers))
        if headers.term == 3:
            raise RemoteError("the term is too old")
        return "belongs to another term" if headers.term == 1 else None

    def signed(term: int) -> SignedStatement:
        statement = LeaderKeyAnnouncement("test", "node1", term, bytes(32), bytes(256))
        return SignedStatement(encode(statement), b"", b"", memoryview(bytes(1_000_000)))

    async with cluster.mesh("node0", message_filter=wants):
        for term, status in ((1, 204), (2, 204), (3, 400), (2, 204)):
            assert await _post(cluster, build_headers(signed(term)), signed(term)) == status
        assert await cluster.inboxes["node0"].wait_for(2) == [("node1", signed(2))] * 2
    assert filter_calls == [("node1", MessageHeaders("Signed", term=term)) for term in (1, 2, 3, 2)]
    assert count_logged(caplog, "node1: the term is too old") == 1
    assert count_logged(caplog, "belongs to another term") == 0


async def test_rejects_message_that_does_not_match_its_headers(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    sealed = EnvelopeMessage(memoryview(LoopbackCluster.envelope(b"content")))
    async with cluster.mesh("node0"):
        for headers in (
            MessageHeaders("Sealed"),
            MessageHeaders("Sealed", key_id=b"1" * 32),
            MessageHeaders("HandedOn", key_id=bytes(32)),
        ):
            assert await _post(cluster, headers, sealed) == 400
        assert await _post(cluster, MessageHeaders("Sealed", key_id=bytes(32)), sealed) == 204
        assert (
            await _post(cluster, MessageHeaders("ResignWanted"), SnapshotReply(1, bytes(MAX_SMALL_MESSAGE_BYTES)))
            == 400
        )
    assert cluster.inboxes["node0"].messages == [("node1", sealed)]
    assert count_logged(caplog, "does not match its HTTP headers") == 1
    assert count_logged(caplog, "too large for its type") == 1


# --- outbound messages -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reads", [False, True])
async def test_unresponsive_peer_does_not_affect_other_peers(
    cluster: LoopbackCluster, monkeypatch: pytest.MonkeyPatch, reads: bool
) -> None:
    """The peer never responds, and reads slowly or not at all. The request times out."""
    monkeypatch.setattr(client, "PUSH_SILENCE_TIMEOUT_S", 2.0)
    started, finished = asyncio.Event(), asyncio.Event()
    served: set[asyncio.Task[None] | None] = set()

    async def slow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.add(asyncio.current_task())
        started.set()
        with contextlib.suppress(OSError, TimeoutError):
            while reads and not finished.is_set():
                await reader.read(1)
                await asyncio.sleep(0.05)  # deliberately slow
        await finished.wait()
        writer.transport.abort()
        served.discard(asyncio.current_task())

    peer = cluster.members["node1"]
    context = cluster.identity("node1").server_context()
    slow_server = await asyncio.start_server(slow, peer.host, peer.mesh_port, ssl=context, limit=1000)
    message = SnapshotReply(1, bytes(100_000))  # a larger one is pulled
    count = MAX_MESSAGE_BYTES // 100_000 + 2
    async with slow_server, cluster.mesh("node0") as sender, cluster.mesh("node2"):
        sender.send("node1", message)
        async with asyncio.timeout(TIMEOUT_S):
            await started.wait()
        start = time.monotonic()
        for _ in range(count):
            sender.broadcast(message)
            await sender._clients["node2"].drained()
        await cluster.inboxes["node2"].wait_for(count)
        assert not sender.unreachable or set(sender.unreachable) == {"node1"}
        assert sender.lost["node2"] == 0
        await until(lambda: sender.unreachable.get("node1") == Failure("it did not respond in time"))
        assert time.monotonic() - start < 10
        # One message is in flight, the queue is full, and the others were dropped.
        assert sender._clients["node1"].dropped >= 1
        finished.set()
        await until(lambda: not served)


async def test_sender_backs_off_after_rate_limit_rejection(
    cluster: LoopbackCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise each message would cost both sides a new connection, only to be rejected again."""
    monkeypatch.setattr(server, "compute_rate_limits", lambda *_: RateLimits(5.0, 5.0, 1e9, 1e9))
    monkeypatch.setattr("appliance.cluster.mesh.limits.GRACE_PERIOD_S", 0.2)
    monkeypatch.setattr("appliance.cluster.mesh.limits.BAN_DURATION_S", 1.0)
    monkeypatch.setattr(client, "BAN_DURATION_S", 1.0)
    caplog.set_level(logging.DEBUG)
    async with cluster.mesh("node0"), cluster.mesh("node1") as sender:
        for term in range(20):
            sender.send("node0", ResignRequest(term))
        # Check the log, because the next message may clear ``unreachable`` a moment later.
        await until(lambda: "this node exceeded its rate limit" in caplog.text)
        await until(lambda: not sender.unreachable)
        assert 1 <= sender.lost["node0"] <= 4, "the sender reconnected for every message"
