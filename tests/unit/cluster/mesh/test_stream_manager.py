"""Consensus streams on real TLS connections: each side opens one, and a fault closes only the affected connection."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from unittest import mock

import msgspec
import pytest

from appliance.cluster.mesh import peer_streams, stream
from appliance.cluster.mesh.mesh import HttpMesh
from appliance.cluster.mesh.stream import MAX_FRAME_BYTES, FrameKind, Hello, encode_frame
from appliance.cluster.pki.authority import Authority
from appliance.cluster.pki.identity import ALPN_STREAM
from appliance.cluster.pki.trust_store import revoke
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.unit.cluster.mesh.loopback_cluster import LoopbackCluster, until
from tests.unit.cluster.mesh.raw_connections import RawConnection, connect, count_logged, port
from tests.unit.cluster.mesh.stream_manager_helpers import StreamRecorder, count_streams

HELLO = encode_frame(FrameKind.HELLO, msgspec.msgpack.encode(Hello(PROTOCOL_VERSION + 1, b"start..1", 0)))

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(cluster: LoopbackCluster) -> AsyncIterator[HttpMesh]:
    async with cluster.mesh("node0") as mesh:
        yield mesh


async def open_stream(cluster: LoopbackCluster, connections: list[RawConnection], name: str = "node1") -> RawConnection:
    """Open a consensus stream to node0 as an attacker who has the key of ``name``."""
    tls = cluster.identity(name).client_context()
    tls.set_alpn_protocols([ALPN_STREAM])
    connections.append(await connect(port(cluster), tls))
    return connections[-1]


async def test_each_side_opens_stream_and_messages_are_sent_on_both(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node0") as one, cluster.mesh("node1") as other:
        recorder = StreamRecorder(other)
        await until(lambda: count_streams(one, "node1") == count_streams(other, "node0") == 2)
        peer = other.streams._peers["node0"]
        with mock.patch.object(peer, "_is_second_copy", return_value=False):
            one.streams.send("node1", b"a message")
            await until(lambda: recorder.received == 2 * [("node0", b"a message")])
        assert one.streams.protocols == {"node1": PROTOCOL_VERSION}
        assert (one.streams.routes["node1"].text, one.streams.routes["node2"].text) == ("direct", "connection refused")
        assert recorder.events == [("connected", "node0")]


async def test_connect_and_disconnect_are_reported_once_per_restart(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node0") as remaining:
        recorder = StreamRecorder(remaining)
        for _ in range(2):
            async with cluster.mesh("node1"):
                await until(lambda: count_streams(remaining, "node1") == 2)
            await until(lambda: count_streams(remaining, "node1") == 0)
        assert recorder.events == 2 * [("connected", "node1"), ("disconnected", "node1")]


async def test_member_removed_while_dialling_is_handled_cleanly(cluster: LoopbackCluster) -> None:
    """As when all nodes of a cluster stop together."""
    async with cluster.mesh("node0") as mesh:
        dialled = mesh.streams._peers["node1"]
        mesh.streams.set_members({})
        assert mesh.streams.describe_error("node1", ConnectionRefusedError()).text == "it is no longer a member"
        with pytest.raises(ConnectionAbortedError):
            await mesh.streams.dial("node1", stream.ConsensusStream(dialled, slot=0))


async def test_rejects_peer_below_committed_protocol_version(cluster: LoopbackCluster, node: HttpMesh) -> None:
    recorder = StreamRecorder(node)
    node.streams.committed_protocol = PROTOCOL_VERSION + 1
    async with cluster.mesh("node1"):
        await until(lambda: node.streams.routes["node1"].cause == "release")
    assert recorder.events == []


async def test_accepts_peer_with_newer_protocol_version(
    cluster: LoopbackCluster, node: HttpMesh, connections: list[RawConnection]
) -> None:
    recorder, connection = StreamRecorder(node), await open_stream(cluster, connections)
    connection.writer.write(HELLO + b"\0\0\0\2\xee?" + encode_frame(FrameKind.CONSENSUS, b"a message"))
    await until(lambda: recorder.received == [("node1", b"a message")])
    assert node.streams.protocols == {"node1": PROTOCOL_VERSION + 1}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (encode_frame(FrameKind.CONSENSUS, b"x"), "valid HELLO frame"),
        (encode_frame(FrameKind.HELLO, b"x"), "valid HELLO frame"),
        (HELLO + (MAX_FRAME_BYTES + 1).to_bytes(4), "empty or too large"),
        (HELLO + encode_frame(FrameKind.KEEPALIVE, b"x"), "malformed keepalive"),
        (HELLO + encode_frame(FrameKind.DIAL_BACK, b"x"), "malformed dial-back"),
        (HELLO + encode_frame(FrameKind.DIAL_BACK, bytes(16)) * 65, "too many dial-back"),
    ],
)
async def test_protocol_violation_closes_stream_and_is_logged_once(
    cluster: LoopbackCluster,
    node: HttpMesh,
    connections: list[RawConnection],
    caplog: pytest.LogCaptureFixture,
    content: bytes,
    reason: str,
) -> None:
    async with cluster.mesh("node2"):
        await until(lambda: count_streams(node, "node2") == 2)
        for _ in range(2):
            connection = await open_stream(cluster, connections)
            connection.writer.write(content)
            await connection.wait_closed()
        assert count_logged(caplog, reason) == 1
        assert any("node1" in record.getMessage() for record in caplog.records if reason in record.getMessage())
        assert count_streams(node, "node2") == 2


async def test_flooding_member_is_banned(
    cluster: LoopbackCluster,
    node: HttpMesh,
    connections: list[RawConnection],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("appliance.cluster.mesh.limits.GRACE_PERIOD_S", 0.3)
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_at_once=100.0),
    )
    async with cluster.mesh("node2"):
        node.streams.set_members({})
        node.streams.set_members(cluster.members)
        await until(lambda: count_streams(node, "node2") == 2)
        connection = await open_stream(cluster, connections)
        connection.writer.write(HELLO)

        async def flood() -> None:
            with contextlib.suppress(OSError):
                while connection.is_open:
                    connection.writer.write(encode_frame(FrameKind.CONSENSUS, b"x") * 50)
                    await connection.writer.drain()
                    await asyncio.sleep(0)

        attack = asyncio.create_task(flood())
        await connection.wait_closed()
        await attack
        assert count_logged(caplog, "is flooding") == 1
        retry = await open_stream(cluster, connections)
        await retry.wait_closed()
        assert count_streams(node, "node2") == 2


async def test_burst_of_small_frames_is_reported_as_flood(
    cluster: LoopbackCluster,
    connections: list[RawConnection],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One read can hold so many frames that the rate limit would pause reading for longer than IDLE_TIMEOUT_S."""
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_per_s=1.0, messages_at_once=10.0),
    )
    async with cluster.mesh("node0"):
        connection = await open_stream(cluster, connections)
        connection.writer.write(HELLO + encode_frame(FrameKind.CONSENSUS, b"x") * 1000)
        await connection.wait_closed()
    assert count_logged(caplog, "is flooding") == 1


async def test_throttling_pause_does_not_trigger_idle_timeout(
    cluster: LoopbackCluster, connections: list[RawConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "KEEPALIVE_INTERVAL_S", 0.05)
    monkeypatch.setattr(stream, "IDLE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_per_s=50.0, messages_at_once=1.0),
    )
    async with cluster.mesh("node0") as node:
        recorder = StreamRecorder(node)
        connection = await open_stream(cluster, connections)
        connection.writer.write(HELLO + encode_frame(FrameKind.CONSENSUS, b"x") * 100)  # a pause of 2 s
        await until(lambda: len(recorder.received) == 100)
        connection.writer.write(encode_frame(FrameKind.CONSENSUS, b"after the pause"))
        await until(lambda: ("node1", b"after the pause") in recorder.received)


async def test_stream_drops_new_frames_when_peer_does_not_read(
    cluster: LoopbackCluster, node: HttpMesh, connections: list[RawConnection]
) -> None:
    connection = await open_stream(cluster, connections)
    connection.writer.write(HELLO)
    await until(lambda: count_streams(node, "node1") == 1)
    transport = node.streams._peers["node1"].streams[0]._transport
    assert transport is not None
    connection.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(1000):
        node.streams.send("node1", bytes(60_000))
    assert transport.get_write_buffer_size() < 2 * stream.MAX_UNSENT_BYTES + 60_000


async def test_silent_peer_times_out(
    cluster: LoopbackCluster, node: HttpMesh, connections: list[RawConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "KEEPALIVE_INTERVAL_S", 0.05)
    monkeypatch.setattr(stream, "IDLE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(stream, "HELLO_TIMEOUT_S", 0.2)
    for first in (HELLO, b""):
        connection = await open_stream(cluster, connections)
        connection.writer.write(first)
        await connection.wait_closed()
    assert count_streams(node, "node1") == 0


async def test_revocation_closes_streams_immediately(cluster: LoopbackCluster) -> None:
    ours, revoked = cluster.identity("node0"), cluster.identity("node1")
    async with cluster.mesh("node0", ours) as mesh, cluster.mesh("node1", revoked) as other:
        await until(lambda: count_streams(mesh, "node1") == 2)
        crl = revoke(cluster.authority, [revoked.serial], ours.trust.crls[0])
        ours.use_trust_store(ours.trust.with_crl(crl.der), cluster.directory / "trust.pem")
        mesh.set_identity(ours)
        assert count_streams(mesh, "node1") == 0
        await until(lambda: "revoked" in mesh.streams.routes["node1"].text)
        await until(lambda: "certificate" in other.streams.routes["node0"].text)


async def test_route_status_reports_certificate_from_foreign_ca(cluster: LoopbackCluster) -> None:
    foreign = cluster.identity("node1", Authority.create("test"))
    async with cluster.mesh("node0") as mesh, cluster.mesh("node1", foreign):
        await until(lambda: "not issued to node1" in mesh.streams.routes["node1"].text)


async def test_new_certificate_is_used_immediately_without_disconnect_event(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node0") as mesh, cluster.mesh("node1") as other:
        await until(lambda: count_streams(mesh, "node1") == count_streams(other, "node0") == 2)
        recorder, fresh = StreamRecorder(mesh), cluster.identity("node1")
        other.set_identity(fresh)
        await until(
            lambda: fresh.certificate_der in {each.peer.certificate for each in mesh.streams._peers["node1"].streams}
        )
        assert recorder.events == []


async def test_non_member_cannot_open_stream(
    cluster: LoopbackCluster, node: HttpMesh, connections: list[RawConnection]
) -> None:
    connection = await open_stream(cluster, connections, "stranger")
    with contextlib.suppress(ssl.SSLError):
        await connection.wait_closed()
    assert count_streams(node, "node1") == 0
