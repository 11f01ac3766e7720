"""Closed sites on real connections: they are asked to dial, or a third member passes bytes on that it can't read."""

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


def mesh(town: Town, name: str, closed: Collection[str]) -> HttpMesh:
    """Return a mesh that finds nobody where the closed sites should be."""
    nobody = Member(host="127.0.0.1", mesh_port=free_ports())
    members = {peer: nobody if peer in closed and peer != name else town.members[peer] for peer in town.members}
    return HttpMesh(name, members, town.identity(name), max_message_bytes=LIMIT, on_message=town.inboxes[name])


@contextlib.asynccontextmanager
async def meshes(town: Town, *closed: str) -> AsyncIterator[dict[str, HttpMesh]]:
    async with contextlib.AsyncExitStack() as stack:
        yield {name: await stack.enter_async_context(mesh(town, name, closed)) for name in town.members}


async def test_a_closed_site_is_asked_to_dial(town: Town) -> None:
    async with meshes(town, "node1") as found:
        open_one, closed = found["node0"], found["node1"]
        await until(lambda: lanes(open_one, "node1") == 2)
        assert open_one.routes == {"node1": "it dials us", "node2": "direct"}
        assert closed.routes == {"node0": "direct", "node2": "direct"}
        for message in (ResignRequest(1), LARGE):
            open_one.send("node1", message)
            closed.send("node0", message)
        assert await town.inboxes["node1"].holds(2) == [("node0", ResignRequest(1)), ("node0", LARGE)]
        assert await town.inboxes["node0"].holds(2) == [("node1", ResignRequest(1)), ("node1", LARGE)]
        assert not open_one.unreachable


async def test_a_relayed_connection_can_be_aborted(town: Town) -> None:
    """asyncio aborts TLS inside TLS in one way before Python 3.11.8 and 3.12.2, and in another since."""
    async with meshes(town, "node1", "node2") as found:
        await until(lambda: lanes(found["node1"], "node2") == lanes(found["node2"], "node1") == 2)
        ours, theirs = found["node1"].streams._peers["node2"].streams, found["node2"].streams._peers["node1"].streams
        seen_by_peer = theirs[0]
        ours[0].abort()
        await until(lambda: seen_by_peer not in found["node2"].streams._peers["node1"].streams)


async def test_two_closed_sites_meet_through_a_third_member(town: Town, monkeypatch: pytest.MonkeyPatch) -> None:
    """TLS goes inside TLS, which Python 3.11.7 can't end by itself (cpython gh-113214)."""
    passed_on = bytearray()
    write = relay._Pipe.data_received

    def listen(pipe: relay._Pipe, data: bytes) -> None:
        passed_on.extend(data)
        write(pipe, data)

    monkeypatch.setattr(relay._Pipe, "data_received", listen)
    async with meshes(town, "node1", "node2") as found:
        one, other = found["node1"], found["node2"]
        consensus = Consensus(other)
        await until(lambda: lanes(one, "node2") == lanes(other, "node1") == 2)
        assert (one.routes["node2"], other.routes["node1"]) == ("through node0", "through node0")
        one.streams.send("node2", b"something private")
        await until(lambda: ("node1", b"something private") in consensus.heard)
        one.send("node2", LARGE)
        other.send("node1", LARGE)
        assert await town.inboxes["node2"].holds(1) == [("node1", LARGE)]
        assert await town.inboxes["node1"].holds(1) == [("node2", LARGE)]
        assert len(passed_on) > 6 * 1024 * 1024
        assert b"something private" not in passed_on
        assert bytes(10_000) not in passed_on
        await found["node0"].__aexit__()
        await until(lambda: lanes(one, "node2") == lanes(other, "node1") == 0)


async def test_a_ticket_that_is_wrong_or_comes_twice_ends_its_connection(
    town: Town, wires: list[Wire], caplog: pytest.LogCaptureFixture
) -> None:
    tls = town.identity("node1").client_context()
    tls.set_alpn_protocols([ALPN_RELAY])

    async def bring(ticket: bytes) -> Wire:
        wires.append(await connect(port(town), tls))
        wires[-1].writer.write(ticket + b"\0")
        return wires[-1]

    async with town.mesh("node0") as node:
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
        assert said(caplog, "node1: brought a ticket for a connection that nobody waits for") == 1


async def test_nobody_has_more_passed_on_than_its_share(
    town: Town, wires: list[Wire], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "_MAX_PER_MEMBER", 2)
    monkeypatch.setattr(relay, "DIAL_BACK_TIMEOUT_S", 0.5)
    tls = town.identity("node1").client_context()
    tls.set_alpn_protocols([ALPN_RELAY])
    async with meshes(town, "node2") as found:
        await until(lambda: lanes(found["node0"], "node2") == 2)
        for number in range(4):
            wires.append(await connect(port(town), tls))
            wires[-1].writer.write(bytes([number]) * 16 + b"\x05node2")
        await until(lambda: said(caplog, "node1: wants more passed on than") == 1)
        await asyncio.gather(*(wire.ended() for wire in wires))  # nobody shook hands inside
        assert found["node0"].streams.relay._relayed_count.total() == 0
