"""Consensus streams on real TLS connections: each side opens one, and a fault closes only the affected connection."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator

import msgspec
import pytest

from appliance.mesh import peer_streams, stream
from appliance.mesh.mesh import HttpMesh
from appliance.mesh.stream import MAX_FRAME_BYTES, FrameKind, Hello, encode_frame
from appliance.pki.authority import Authority
from appliance.pki.identity import ALPN_STREAM
from appliance.pki.trust_store import revoke
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.unit.mesh.loopback_cluster import Town, until
from tests.unit.mesh.raw_connections import Wire, connect, port, said

HELLO = encode_frame(FrameKind.HELLO, msgspec.msgpack.encode(Hello(PROTOCOL_VERSION + 1, b"start..1", 0)))


class Consensus:
    """Records the messages and connection events of a mesh's consensus streams."""

    def __init__(self, mesh: HttpMesh) -> None:
        self.heard: list[tuple[str, bytes]] = []
        self.news: list[tuple[str, str]] = []
        mesh.streams.attach(
            lambda peer, content: self.heard.append((peer, content)),
            lambda peer: self.news.append(("connected", peer)),
            lambda peer: self.news.append(("disconnected", peer)),
        )


@pytest.fixture
async def node(cluster: Town) -> AsyncIterator[HttpMesh]:
    async with cluster.mesh("node0") as mesh:
        yield mesh


async def lane_of(cluster: Town, connections: list[Wire], name: str = "node1") -> Wire:
    """Open a consensus stream to node0 as an attacker who has the key of ``name``."""
    tls = cluster.identity(name).client_context()
    tls.set_alpn_protocols([ALPN_STREAM])
    connections.append(await connect(port(cluster), tls))
    return connections[-1]


def lanes(mesh: HttpMesh, peer: str) -> int:
    return len(mesh.streams._peers[peer].streams)


async def test_each_side_opens_stream_and_messages_are_sent_on_both(cluster: Town) -> None:
    async with cluster.mesh("node0") as one, cluster.mesh("node1") as other:
        consensus = Consensus(other)
        await until(lambda: lanes(one, "node1") == lanes(other, "node0") == 2)
        one.streams.send("node1", b"a message")
        await until(lambda: consensus.heard == 2 * [("node0", b"a message")])
        assert one.peer_protocols == {"node1": PROTOCOL_VERSION}
        assert (one.routes["node1"], one.routes["node2"]) == ("direct", "connection refused")
        assert consensus.news == [("connected", "node0")]


async def test_connect_and_disconnect_are_reported_once_per_restart(cluster: Town) -> None:
    async with cluster.mesh("node0") as stays:
        consensus = Consensus(stays)
        for _ in range(2):
            async with cluster.mesh("node1"):
                await until(lambda: lanes(stays, "node1") == 2)
            await until(lambda: lanes(stays, "node1") == 0)
        assert consensus.news == 2 * [("connected", "node1"), ("disconnected", "node1")]


async def test_member_removed_while_dialling_is_handled_cleanly(cluster: Town) -> None:
    """As when all nodes of a cluster stop together."""
    async with cluster.mesh("node0") as mesh:
        dialled = mesh.streams._peers["node1"]
        mesh.streams.set_members({})
        assert mesh.streams.describe_error("node1", ConnectionRefusedError()) == "it is no longer a member"
        with pytest.raises(ConnectionAbortedError):
            await mesh.streams.dial("node1", stream.ConsensusStream(dialled, slot=0))


async def test_accepts_peer_with_newer_protocol_version(cluster: Town, node: HttpMesh, connections: list[Wire]) -> None:
    consensus, connection = Consensus(node), await lane_of(cluster, connections)
    connection.writer.write(HELLO + b"\0\0\0\2\xee?" + encode_frame(FrameKind.CONSENSUS, b"a message"))
    await until(lambda: consensus.heard == [("node1", b"a message")])
    assert node.peer_protocols == {"node1": PROTOCOL_VERSION + 1}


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
    cluster: Town,
    node: HttpMesh,
    connections: list[Wire],
    caplog: pytest.LogCaptureFixture,
    content: bytes,
    reason: str,
) -> None:
    async with cluster.mesh("node2"):
        await until(lambda: lanes(node, "node2") == 2)
        for _ in range(2):
            connection = await lane_of(cluster, connections)
            connection.writer.write(content)
            await connection.ended()
        assert said(caplog, reason) == 1
        assert any("node1" in record.getMessage() for record in caplog.records if reason in record.getMessage())
        assert lanes(node, "node2") == 2


async def test_flooding_member_is_banned(
    cluster: Town,
    node: HttpMesh,
    connections: list[Wire],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("appliance.mesh.limits.GRACE_PERIOD_S", 0.3)
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_at_once=100.0),
    )
    async with cluster.mesh("node2"):
        node.streams.set_members({})
        node.streams.set_members(cluster.members)
        await until(lambda: lanes(node, "node2") == 2)
        connection = await lane_of(cluster, connections)
        connection.writer.write(HELLO)

        async def flood() -> None:
            with contextlib.suppress(OSError):
                while connection.is_open:
                    connection.writer.write(encode_frame(FrameKind.CONSENSUS, b"x") * 50)
                    await connection.writer.drain()
                    await asyncio.sleep(0)

        attack = asyncio.create_task(flood())
        await connection.ended()
        await attack
        assert said(caplog, "is flooding") == 1
        again = await lane_of(cluster, connections)
        await again.ended()
        assert lanes(node, "node2") == 2


async def test_burst_of_small_frames_is_reported_as_flood(
    cluster: Town, connections: list[Wire], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One read can hold so many frames that the rate limit would pause reading for longer than IDLE_TIMEOUT_S."""
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_per_s=1.0, messages_at_once=10.0),
    )
    async with cluster.mesh("node0"):
        connection = await lane_of(cluster, connections)
        connection.writer.write(HELLO + encode_frame(FrameKind.CONSENSUS, b"x") * 1000)
        await connection.ended()
    assert said(caplog, "is flooding") == 1


async def test_throttling_pause_does_not_trigger_idle_timeout(
    cluster: Town, connections: list[Wire], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "KEEPALIVE_INTERVAL_S", 0.05)
    monkeypatch.setattr(stream, "IDLE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_per_s=50.0, messages_at_once=1.0),
    )
    async with cluster.mesh("node0") as node:
        consensus = Consensus(node)
        connection = await lane_of(cluster, connections)
        connection.writer.write(HELLO + encode_frame(FrameKind.CONSENSUS, b"x") * 100)  # a pause of 2 s
        await until(lambda: len(consensus.heard) == 100)
        connection.writer.write(encode_frame(FrameKind.CONSENSUS, b"after the pause"))
        await until(lambda: ("node1", b"after the pause") in consensus.heard)


async def test_stream_drops_new_frames_when_peer_does_not_read(
    cluster: Town, node: HttpMesh, connections: list[Wire]
) -> None:
    connection = await lane_of(cluster, connections)
    connection.writer.write(HELLO)
    await until(lambda: lanes(node, "node1") == 1)
    transport = node.streams._peers["node1"].streams[0]._transport
    assert transport is not None
    connection.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(1000):
        node.streams.send("node1", bytes(60_000))
    assert transport.get_write_buffer_size() < 2 * stream.MAX_UNSENT_BYTES + 60_000


async def test_silent_peer_times_out(
    cluster: Town, node: HttpMesh, connections: list[Wire], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "KEEPALIVE_INTERVAL_S", 0.05)
    monkeypatch.setattr(stream, "IDLE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(stream, "HELLO_TIMEOUT_S", 0.2)
    for first in (HELLO, b""):
        connection = await lane_of(cluster, connections)
        connection.writer.write(first)
        await connection.ended()
    assert lanes(node, "node1") == 0


async def test_revocation_closes_streams_immediately(cluster: Town) -> None:
    ours, revoked = cluster.identity("node0"), cluster.identity("node1")
    async with cluster.mesh("node0", ours) as mesh, cluster.mesh("node1", revoked) as other:
        await until(lambda: lanes(mesh, "node1") == 2)
        found = revoke(cluster.authority, [revoked.serial], ours.trust.crls[0])
        ours.use_trust_store(ours.trust.with_crl(found.der), cluster.folder / "trust.pem")
        mesh.set_identity(ours, [revoked.serial])
        assert lanes(mesh, "node1") == 0
        await until(lambda: "revoked" in mesh.routes["node1"])
        await until(lambda: "certificate" in other.routes["node0"])


async def test_route_status_reports_certificate_from_foreign_ca(cluster: Town) -> None:
    foreign = cluster.identity("node1", Authority.create("test"))
    async with cluster.mesh("node0") as mesh, cluster.mesh("node1", foreign):
        await until(lambda: "not issued to node1" in mesh.routes["node1"])


async def test_new_certificate_is_used_immediately_without_disconnect_event(cluster: Town) -> None:
    async with cluster.mesh("node0") as mesh, cluster.mesh("node1") as other:
        await until(lambda: lanes(mesh, "node1") == lanes(other, "node0") == 2)
        consensus, fresh = Consensus(mesh), cluster.identity("node1")
        other.set_identity(fresh, [])
        await until(lambda: fresh.serial in {each.serial for each in mesh.streams._peers["node1"].streams})
        assert consensus.news == []


async def test_non_member_cannot_open_stream(cluster: Town, node: HttpMesh, connections: list[Wire]) -> None:
    connection = await lane_of(cluster, connections, "stranger")
    with contextlib.suppress(ssl.SSLError):
        await connection.ended()
    assert lanes(node, "node1") == 0
