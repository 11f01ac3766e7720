"""Lanes on real TLS connections: both sides open them, and each fault ends one connection and nothing else."""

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
    """Hears a mesh's lanes."""

    def __init__(self, mesh: HttpMesh) -> None:
        self.heard: list[tuple[str, bytes]] = []
        self.news: list[tuple[str, str]] = []
        mesh.streams.attach(
            lambda peer, content: self.heard.append((peer, content)),
            lambda peer: self.news.append(("met", peer)),
            lambda peer: self.news.append(("parted", peer)),
        )


@pytest.fixture
async def node(town: Town) -> AsyncIterator[HttpMesh]:
    async with town.mesh("node0") as mesh:
        yield mesh


async def lane_of(town: Town, wires: list[Wire], name: str = "node1") -> Wire:
    """Open a lane to node0 in an attacker's hands, who has a member's key."""
    tls = town.identity(name).client_context()
    tls.set_alpn_protocols([ALPN_STREAM])
    wires.append(await connect(port(town), tls))
    return wires[-1]


def lanes(mesh: HttpMesh, peer: str) -> int:
    return len(mesh.streams._peers[peer].streams)


async def test_each_side_opens_one_and_every_message_comes_on_both(town: Town) -> None:
    async with town.mesh("node0") as one, town.mesh("node1") as other:
        consensus = Consensus(other)
        await until(lambda: lanes(one, "node1") == lanes(other, "node0") == 2)
        one.streams.send("node1", b"a message")
        await until(lambda: consensus.heard == 2 * [("node0", b"a message")])
        assert one.peer_protocols == {"node1": PROTOCOL_VERSION}
        assert (one.routes["node1"], one.routes["node2"]) == ("direct", "connection refused")
        assert consensus.news == [("met", "node0")]


async def test_a_peer_that_ends_and_comes_back_is_told_once_each(town: Town) -> None:
    async with town.mesh("node0") as stays:
        consensus = Consensus(stays)
        for _ in range(2):
            async with town.mesh("node1"):
                await until(lambda: lanes(stays, "node1") == 2)
            await until(lambda: lanes(stays, "node1") == 0)
        assert consensus.news == 2 * [("met", "node1"), ("parted", "node1")]


async def test_a_member_that_leaves_while_it_is_dialled_is_no_error(town: Town) -> None:
    """As when all nodes of a cluster stop together."""
    async with town.mesh("node0") as mesh:
        dialled = mesh.streams._peers["node1"]
        mesh.streams.set_members({})
        assert mesh.streams.describe_error("node1", ConnectionRefusedError()) == "it is no member any more"
        with pytest.raises(ConnectionAbortedError):
            await mesh.streams.dial("node1", stream.ConsensusStream(dialled, slot=0))


async def test_a_peer_with_another_protocol_number_is_no_error(town: Town, node: HttpMesh, wires: list[Wire]) -> None:
    consensus, wire = Consensus(node), await lane_of(town, wires)
    wire.writer.write(HELLO + b"\0\0\0\2\xee?" + encode_frame(FrameKind.CONSENSUS, b"a message"))
    await until(lambda: consensus.heard == [("node1", b"a message")])
    assert node.peer_protocols == {"node1": PROTOCOL_VERSION + 1}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (encode_frame(FrameKind.CONSENSUS, b"x"), "something else than its protocol"),
        (encode_frame(FrameKind.HELLO, b"x"), "something else than its protocol"),
        (HELLO + (MAX_FRAME_BYTES + 1).to_bytes(4), "empty or too long"),
        (HELLO + encode_frame(FrameKind.KEEPALIVE, b"x"), "says who dials it in a way that can't be read"),
        (HELLO + encode_frame(FrameKind.DIAL_BACK, b"x"), "asks to be dialled in a way that can't be read"),
        (HELLO + encode_frame(FrameKind.DIAL_BACK, bytes(16)) * 65, "asks to be dialled too often"),
    ],
)
async def test_what_no_peer_sends_ends_its_lane_and_is_said_once(
    town: Town, node: HttpMesh, wires: list[Wire], caplog: pytest.LogCaptureFixture, content: bytes, reason: str
) -> None:
    async with town.mesh("node2"):
        await until(lambda: lanes(node, "node2") == 2)
        for _ in range(2):
            wire = await lane_of(town, wires)
            wire.writer.write(content)
            await wire.ended()
        assert said(caplog, reason) == 1
        assert any("node1" in record.getMessage() for record in caplog.records if reason in record.getMessage())
        assert lanes(node, "node2") == 2


async def test_a_member_that_floods_is_refused_for_a_while(
    town: Town, node: HttpMesh, wires: list[Wire], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("appliance.mesh.limits.GRACE_PERIOD_S", 0.3)
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_at_once=100.0),
    )
    async with town.mesh("node2"):
        node.streams.set_members({})
        node.streams.set_members(town.members)
        await until(lambda: lanes(node, "node2") == 2)
        wire = await lane_of(town, wires)
        wire.writer.write(HELLO)

        async def flood() -> None:
            with contextlib.suppress(OSError):
                while wire.is_open:
                    wire.writer.write(encode_frame(FrameKind.CONSENSUS, b"x") * 50)
                    await wire.writer.drain()
                    await asyncio.sleep(0)

        attack = asyncio.create_task(flood())
        await wire.ended()
        await attack
        assert said(caplog, "floods this node") == 1
        again = await lane_of(town, wires)
        await again.ended()
        assert lanes(node, "node2") == 2


async def test_a_burst_of_small_frames_is_reported_as_a_flood(
    town: Town, wires: list[Wire], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One read can hold so many frames that the rate limit would pause the connection for longer than SILENT_S."""
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_per_s=1.0, messages_at_once=10.0),
    )
    async with town.mesh("node0"):
        wire = await lane_of(town, wires)
        wire.writer.write(HELLO + encode_frame(FrameKind.CONSENSUS, b"x") * 1000)
        await wire.ended()
    assert said(caplog, "floods this node") == 1


async def test_a_pause_in_reading_is_not_taken_for_the_silence_of_the_peer(
    town: Town, wires: list[Wire], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "KEEPALIVE_INTERVAL_S", 0.05)
    monkeypatch.setattr(stream, "IDLE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(
        peer_streams,
        "STREAM_RATE_LIMITS",
        msgspec.structs.replace(peer_streams.STREAM_RATE_LIMITS, messages_per_s=50.0, messages_at_once=1.0),
    )
    async with town.mesh("node0") as node:
        consensus = Consensus(node)
        wire = await lane_of(town, wires)
        wire.writer.write(HELLO + encode_frame(FrameKind.CONSENSUS, b"x") * 100)  # a pause of 2 s
        await until(lambda: len(consensus.heard) == 100)
        wire.writer.write(encode_frame(FrameKind.CONSENSUS, b"after the pause"))
        await until(lambda: ("node1", b"after the pause") in consensus.heard)


async def test_a_lane_that_nobody_reads_drops_what_is_new(town: Town, node: HttpMesh, wires: list[Wire]) -> None:
    wire = await lane_of(town, wires)
    wire.writer.write(HELLO)
    await until(lambda: lanes(node, "node1") == 1)
    transport = node.streams._peers["node1"].streams[0]._transport
    assert transport is not None
    wire.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(1000):
        node.streams.send("node1", bytes(60_000))
    assert transport.get_write_buffer_size() < 2 * stream.MAX_UNSENT_BYTES + 60_000


async def test_a_silent_peer_is_given_up(
    town: Town, node: HttpMesh, wires: list[Wire], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "KEEPALIVE_INTERVAL_S", 0.05)
    monkeypatch.setattr(stream, "IDLE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(stream, "HELLO_TIMEOUT_S", 0.2)
    for first in (HELLO, b""):
        wire = await lane_of(town, wires)
        wire.writer.write(first)
        await wire.ended()
    assert lanes(node, "node1") == 0


async def test_the_lanes_of_a_revoked_certificate_end_at_once(town: Town) -> None:
    ours, revoked = town.identity("node0"), town.identity("node1")
    async with town.mesh("node0", ours) as mesh, town.mesh("node1", revoked) as other:
        await until(lambda: lanes(mesh, "node1") == 2)
        found = revoke(town.authority, [revoked.serial], ours.trust.crls[0])
        ours.use_trust_store(ours.trust.with_crl(found.der), town.folder / "trust.pem")
        mesh.set_identity(ours, [revoked.serial])
        assert lanes(mesh, "node1") == 0
        await until(lambda: "revoked" in mesh.routes["node1"])
        await until(lambda: "certificate" in other.routes["node0"])


async def test_another_authority_is_named(town: Town) -> None:
    foreign = town.identity("node1", Authority.create("test"))
    async with town.mesh("node0") as mesh, town.mesh("node1", foreign):
        await until(lambda: "its certificate is not that of node1" in mesh.routes["node1"])


async def test_a_new_certificate_is_shown_at_once(town: Town) -> None:
    async with town.mesh("node0") as mesh, town.mesh("node1") as other:
        await until(lambda: lanes(mesh, "node1") == lanes(other, "node0") == 2)
        consensus, fresh = Consensus(mesh), town.identity("node1")
        other.set_identity(fresh, [])
        await until(lambda: fresh.serial in {each.serial for each in mesh.streams._peers["node1"].streams})
        assert consensus.news == []


async def test_strangers_open_no_lane(town: Town, node: HttpMesh, wires: list[Wire]) -> None:
    wire = await lane_of(town, wires, "stranger")
    with contextlib.suppress(ssl.SSLError):
        await wire.ended()
    assert lanes(node, "node1") == 0
