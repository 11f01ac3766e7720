"""The mesh over real TLS on loopback: delivery, rejection and logging."""

import asyncio
import io
import logging
import re
import socket
import ssl
from collections.abc import Iterator

import aiohttp
import pytest

from appliance.cluster.mesh.headers import MessageHeaders
from appliance.cluster.mesh.mesh import HttpMesh
from appliance.cluster.mesh.peer_streams import DUPLICATE_THRESHOLD
from appliance.cluster.pki.authority import Authority
from appliance.cluster.pki.trust_store import revoke
from appliance.common.errors import OperatorError
from appliance.common.routes import Failure
from appliance.protocol.base import wire_tag
from appliance.protocol.messages import MeshMessage, ResignRequest, Revocations, SnapshotReply, encode
from appliance.protocol.settings import Member
from tests.ports import free_ports
from tests.unit.cluster.mesh.loopback_cluster import MAX_MESSAGE_BYTES, Inbox, LoopbackCluster, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _debug_logging(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    with caplog.at_level(logging.DEBUG, logger="appliance.cluster.mesh"):
        yield


async def test_messages_arrive_in_order_with_sender_name(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node0") as sender, cluster.mesh("node1"):
        for term in range(50):
            sender.send("node1", ResignRequest(term))
        assert await cluster.inboxes["node1"].wait_for(50) == [("node0", ResignRequest(term)) for term in range(50)]


async def test_broadcast_reaches_all_or_selected_peers(cluster: LoopbackCluster) -> None:
    message = SnapshotReply(1, bytes(100_000))
    async with cluster.mesh("node0") as sender, cluster.mesh("node1"), cluster.mesh("node2"):
        sender.broadcast(message)
        sender.broadcast(message, to=["node2"])
        assert await cluster.inboxes["node1"].wait_for(1) == [("node0", message)]
        assert await cluster.inboxes["node2"].wait_for(2) == [("node0", message)] * 2
    assert len(cluster.inboxes["node1"].messages) == 1
    assert cluster.inboxes["node0"].messages == []


async def test_message_to_self_is_delivered_asynchronously(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node0") as sender:
        sender.send("node0", ResignRequest(1))
        assert cluster.inboxes["node0"].messages == []
        assert await cluster.inboxes["node0"].wait_for(1) == [("node0", ResignRequest(1))]


async def test_close_flushes_queued_messages(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node1"):
        async with cluster.mesh("node0") as sender:
            sender.send("node1", ResignRequest(1))
        assert cluster.inboxes["node1"].messages == [("node0", ResignRequest(1))]


async def test_peer_outage_and_recovery_are_each_logged_once(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    def count_logged(text: str) -> int:
        return sum("node1" in record.getMessage() and text in record.getMessage() for record in caplog.records)

    async with cluster.mesh("node0") as sender:
        for term in range(5):
            sender.send("node1", ResignRequest(term))
        await until(lambda: sender.lost["node1"] == 5)
        assert count_logged("is unreachable") == 1
        assert sender.unreachable == {"node1": Failure("connection refused")}
        identity = cluster.identity("node1")
        async with cluster.mesh("node1", identity):
            sender.send("node1", ResignRequest(7))
            await cluster.inboxes["node1"].wait_for(1)
            await until(lambda: not sender.unreachable)
        # The peer restarts on the same port. The pooled connection is broken, but the message still arrives.
        async with cluster.mesh("node1", identity):
            sender.send("node1", ResignRequest(8))
            assert (await cluster.inboxes["node1"].wait_for(2))[1] == ("node0", ResignRequest(8))
    assert count_logged("is reachable again") == 1
    assert count_logged("is unreachable") == 1


async def test_undelivered_callback_runs_only_on_delivery_failure(cluster: LoopbackCluster) -> None:
    undelivered: list[int] = []
    async with cluster.mesh("node0") as sender:
        sender.send("node1", ResignRequest(1), lambda: undelivered.append(1))
        assert not undelivered, "the callback must not run before send returns"
        await until(lambda: undelivered == [1])
        async with cluster.mesh("node1"):
            sender.send("node1", ResignRequest(999), lambda: undelivered.append(999))  # rejected, but delivered
            sender.send("node1", ResignRequest(2), lambda: undelivered.append(2))
            await cluster.inboxes["node1"].wait_for(1)
    assert undelivered == [1]


async def test_node_from_foreign_ca_is_rejected_in_both_directions(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    foreign = cluster.identity("node1", Authority.create("test"))
    async with cluster.mesh("node0") as ours, cluster.mesh("node1", foreign) as theirs:
        ours.send("node1", ResignRequest(1))
        theirs.send("node0", ResignRequest(1))
        await until(lambda: ours.lost["node1"] == 1 and theirs.lost["node0"] == 1)
        assert cluster.inboxes["node0"].messages == cluster.inboxes["node1"].messages == []
        assert "not issued to node1" in ours.unreachable["node1"].text


async def test_does_not_send_to_peer_with_other_members_certificate(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node0") as sender, cluster.mesh("node1", cluster.identity("node2")):
        sender.send("node1", ResignRequest(1))
        await until(lambda: sender.lost["node1"] == 1)
        assert "not issued to node1" in sender.unreachable["node1"].text
        assert cluster.inboxes["node1"].messages == []


async def test_rejects_non_member_with_certificate_from_cluster_ca(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    non_member = HttpMesh(
        "guest",
        {**cluster.members, "guest": Member(host="127.0.0.1", mesh_port=free_ports())},
        cluster.identity("guest"),
        max_message_bytes=MAX_MESSAGE_BYTES,
        on_message=Inbox(),
    )
    async with cluster.mesh("node0"), non_member:
        non_member.send("node0", ResignRequest(1))
        await until(lambda: non_member.lost["node0"] == 1)
        assert "member of the cluster" in non_member.unreachable["node0"].text
    assert cluster.inboxes["node0"].messages == []
    assert re.search(r"guest: .*not a member", caplog.text)


async def _post(cluster: LoopbackCluster, kind: type[MeshMessage], data: object) -> int:
    """Post raw content to node0 as node1."""
    tls, headers = cluster.identity("node1").client_context(), MessageHeaders(wire_tag(kind)).headers
    async with aiohttp.ClientSession() as session:
        url = cluster.url("node0")
        async with session.post(url, data=data, ssl=tls, server_hostname="node0", headers=headers) as response:
            return response.status


async def test_malformed_messages_are_rejected_and_logged_once(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    content = [b"", b"\xc1", b"rubbish", encode(ResignRequest(1))[:-1], encode(ResignRequest(999))]
    async with cluster.mesh("node0"):
        for data in content * 2:
            assert await _post(cluster, ResignRequest, data) == 400
    logged = [record.getMessage() for record in caplog.records if "once a minute" in record.getMessage()]
    assert len(logged) == len(set(logged))
    assert any("rejected by the test" in line for line in logged)
    assert all("node1" in line for line in logged)
    assert cluster.inboxes["node0"].messages == []


async def test_rejects_oversized_message_or_missing_content_length(cluster: LoopbackCluster) -> None:
    async def pieces() -> object:
        yield b"piece"

    overhead = len(encode(SnapshotReply(1, bytes(MAX_MESSAGE_BYTES - 100)))) - (MAX_MESSAGE_BYTES - 100)
    longest = encode(SnapshotReply(1, bytes(MAX_MESSAGE_BYTES - overhead)))
    assert len(longest) == MAX_MESSAGE_BYTES
    async with cluster.mesh("node0"):
        assert await _post(cluster, SnapshotReply, io.BytesIO(longest)) == 204
        assert await _post(cluster, SnapshotReply, io.BytesIO(longest + b"x")) == 413
        assert await _post(cluster, SnapshotReply, pieces()) == 413
    assert len(cluster.inboxes["node0"].messages) == 1


async def test_rejects_tls_1_2_and_missing_client_certificate(cluster: LoopbackCluster) -> None:
    identity = cluster.identity("node1")
    old = identity.client_context()
    old.minimum_version = ssl.TLSVersion.TLSv1_2
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    no_certificate = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    no_certificate.check_hostname = False
    no_certificate.verify_mode = ssl.CERT_NONE
    async with cluster.mesh("node0"), aiohttp.ClientSession() as session:
        for tls in (old, no_certificate):
            with pytest.raises((aiohttp.ClientError, OSError)):
                await session.post(cluster.url("node0"), data=b"", ssl=tls, server_hostname="node0")
    assert cluster.inboxes["node0"].messages == []


async def test_port_in_use_error_names_config_key(cluster: LoopbackCluster) -> None:
    with socket.socket() as occupier:
        occupier.bind(("127.0.0.1", cluster.members["node0"].mesh_port))
        occupier.listen()
        with pytest.raises(OperatorError, match=r"cluster\.members\.node0\.mesh_port: .*\d+ .*in use"):
            await cluster.mesh("node0").__aenter__()


async def test_non_local_address_error_names_config_key(cluster: LoopbackCluster) -> None:
    cluster.members["node0"] = Member(host="192.0.2.1", mesh_port=free_ports())
    with pytest.raises(OperatorError, match=r"cluster\.members\.node0\.host"):
        await cluster.mesh("node0").__aenter__()


async def test_close_is_prompt_with_unresponsive_peer(cluster: LoopbackCluster) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", cluster.members["node1"].mesh_port))
        silent.listen()
        loop = asyncio.get_running_loop()
        async with cluster.mesh("node0") as sender:
            sender.send("node1", ResignRequest(1))
            start = loop.time()
        assert loop.time() - start < 4.0


async def test_peer_is_reached_at_updated_address(cluster: LoopbackCluster) -> None:
    before = {**cluster.members, "node1": Member(host="127.0.0.1", mesh_port=free_ports())}
    async with cluster.mesh("node0") as sender, cluster.mesh("node1"):
        sender.set_members(before)
        sender.send("node1", ResignRequest(1))
        await until(lambda: "node1" in sender.unreachable)
        sender.set_members(cluster.members)
        sender.send("node1", ResignRequest(2))
        assert await cluster.inboxes["node1"].wait_for(1) == [("node0", ResignRequest(2))]


async def test_removed_member_can_neither_send_nor_receive(cluster: LoopbackCluster) -> None:
    async with cluster.mesh("node0") as remaining, cluster.mesh("node1") as removed:
        remaining.set_members({name: member for name, member in cluster.members.items() if name != "node1"})
        assert set(remaining.peers) == {"node2"}
        remaining.send("node1", ResignRequest(1))
        removed.send("node0", ResignRequest(2))
        await until(lambda: "does not recognize this node" in removed.unreachable.get("node0", Failure("")).text)
        remaining.set_members(cluster.members)
        removed.send("node0", ResignRequest(3))
        assert await cluster.inboxes["node0"].wait_for(1) == [("node1", ResignRequest(3))]
    assert cluster.inboxes["node1"].messages == []


async def test_revoked_node_receives_only_crl(cluster: LoopbackCluster) -> None:
    ours, revoked = cluster.identity("node0"), cluster.identity("node1")
    crl = revoke(cluster.authority, [revoked.serial], ours.trust.crls[0])
    ours.use_trust_store(ours.trust.with_crl(crl.der), cluster.directory / "trust.pem")
    async with cluster.mesh("node0", ours) as sender, cluster.mesh("node1", revoked):
        for message in (ResignRequest(1), Revocations(crl.der), ResignRequest(2)):
            sender.send("node1", message)
        assert await cluster.inboxes["node1"].wait_for(1) == [("node0", Revocations(crl.der))]
        await until(lambda: sender.lost["node1"] == 3)
        assert "revoked" in sender.unreachable["node1"].text
    assert len(cluster.inboxes["node1"].messages) == 1


async def test_duplicate_identity_is_detected_by_both_copies_and_peers(cluster: LoopbackCluster) -> None:
    """As when a node's directory was copied. A restart or a broken connection must not count as a duplicate."""
    async with cluster.mesh("node0") as peer:
        for _ in range(2 * DUPLICATE_THRESHOLD):
            async with cluster.mesh("node1") as again:
                await until(lambda again=again: "node0" in again.streams.protocols)
                assert not again.streams.duplicate_nodes
        assert not peer.streams.duplicate_nodes
        elsewhere = {**cluster.members, "node1": Member(host="127.0.0.1", mesh_port=free_ports())}
        copy = HttpMesh(
            "node1", elsewhere, cluster.identity("node1"), max_message_bytes=MAX_MESSAGE_BYTES, on_message=Inbox()
        )
        async with cluster.mesh("node1") as original, copy:
            await until(
                lambda: (
                    list(peer.streams.duplicate_nodes)
                    == list(original.streams.duplicate_nodes)
                    == list(copy.streams.duplicate_nodes)
                    == ["node1"]
                )
            )
