"""Connections through an HTTP proxy, and the handling of names and addresses."""

import asyncio
import socket

import pytest
from msgspec.structs import replace

from appliance.cluster.mesh.proxy import Proxy, ProxyError
from appliance.cluster.mesh.tcp import TcpDialer
from appliance.common.routes import Route
from appliance.protocol.messages import ResignRequest
from appliance.protocol.settings import Member
from tests.ports import free_ports
from tests.proxies import PASSWORD, USER, tinyproxy
from tests.unit.cluster.mesh.loopback_cluster import until
from tests.unit.cluster.mesh.proxy_helpers import resolve_with

CREDENTIALS = f"{USER}:{PASSWORD}".encode()


@pytest.mark.slow
async def test_outbound_only_sites_behind_proxy_use_it_for_every_connection(cluster, tmp_path, monkeypatch):
    port, asked = cluster.members["node0"].mesh_port, resolve_with(monkeypatch, {})
    cluster.members["node0"] = Member("localhost", port)  # only the proxy can resolve it
    for name in ("node1", "node2"):
        cluster.members[name] = replace(cluster.members[name], host=f"{name}.invalid")
    with tinyproxy(tmp_path, [port]) as proxy_port:
        proxy = Proxy("127.0.0.1", proxy_port, CREDENTIALS)
        async with (
            cluster.mesh("node0", listen=f"127.0.0.1:{port}") as hub,
            cluster.mesh("node1", tcp=TcpDialer(proxy)) as one,
            cluster.mesh("node2", tcp=TcpDialer(proxy)) as two,
        ):
            await until(lambda: one.streams.routes == {"node0": Route("direct"), "node2": Route("relayed", ("node0",))})
            await until(
                lambda: set(hub.streams.routes.values()) == {Route("inbound")} and two.streams.routes["node1"].relays
            )
            await until(lambda: one.streams.relays_to("node2") and two.streams.relays_to("node1"))
            for mesh in (hub, one, two):
                mesh.broadcast(ResignRequest(1))
            for inbox in cluster.inboxes.values():
                await inbox.wait_for(2)
            with socket.create_server(("127.0.0.1", cluster.members["node1"].mesh_port)):
                pass  # node1 does not listen
    assert asked == []


async def failure(proxy, member):
    with pytest.raises(ProxyError) as raised:
        await TcpDialer(proxy).connect("node0", member)
    assert PASSWORD not in f"{raised.value} {proxy!r}"
    return raised.value.failure.cause


@pytest.mark.slow
async def test_each_refusal_of_real_proxy_has_its_own_cause(cluster, tmp_path):
    member, other = cluster.members["node0"], cluster.members["node1"]
    with tinyproxy(tmp_path, [member.mesh_port]) as port:
        assert await failure(Proxy("127.0.0.1", port), member) == "proxy-credentials"
        assert await failure(Proxy("127.0.0.1", port, CREDENTIALS + b"x"), member) == "proxy-credentials"
        assert await failure(Proxy("127.0.0.1", port, CREDENTIALS), other) == "proxy-forbidden"
        assert await failure(Proxy("127.0.0.1", port, CREDENTIALS), member) == "proxy-gateway"
    assert await failure(Proxy("127.0.0.1", port, CREDENTIALS), member) == "proxy-unreachable"


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (b"HTTP/1.0 200 OK\n\n", None),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204\r\nVia: x\r\n\r\n", None),
        (b"HTTP/1.1 302 Found\r\nLocation: /login\r\n\r\n", "proxy-forbidden"),
        (b"HTTP/1.1 502 Bad Gateway\r\n\r\n" + bytes(50_000), "proxy-gateway"),
        (b"HTTP/1.1 503 Unavailable\r\n\r\n", "proxy-gateway"),
        (b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 5000, "proxy-invalid"),
        (b"HTTP/1.1 100 Continue\r\n\r\n" * 1000, "proxy-invalid"),
        (b"SSH-2.0-server\r\n", "proxy-invalid"),
        (b"", "proxy-invalid"),
    ],
    ids=range(9),
)
async def test_proxy_reply_is_parsed_within_bounds(reply, cause):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        theirs.sendall(reply)
        theirs.shutdown(socket.SHUT_WR)
        try:
            await Proxy("proxy", 3128).open_tunnel(ours, "2001:db8::1", 443)
            found = None
        except ProxyError as error:
            found = error.failure.cause
        assert found == cause
        assert theirs.recv(1000).startswith(b"CONNECT [2001:db8::1]:443 HTTP/1.1\r\n")


@pytest.mark.parametrize(
    ("entry", "host", "is_direct"),
    [
        ("*", "a.example", True),
        ("bank.example", "FL.Bank.Example.", True),
        (".bank.example", "bank.example", True),
        ("*.bank.example", "fl.bank.example", True),
        ("bank.example", "otherbank.example", False),
        ("bank.example:7000", "bank.example", True),
        ("bank.example:443", "bank.example", False),
        ("10.0.0.0/8", "10.1.2.3", True),
        ("2.3", "10.1.2.3", False),
        ("[2001:db8::1]:7000", "2001:db8:0::1", True),
        ("2001:db8::/32", "10.1.2.3", False),
    ],
)
def test_no_proxy_entry_matches_domains_networks_and_ports(entry, host, is_direct):
    assert Proxy("proxy", 3128, exceptions=(entry,)).applies_to(host, 7000) != is_direct


async def test_name_is_resolved_each_time_and_silent_address_is_skipped(monkeypatch):
    port, hosts = free_ports(), {"peer.example.": ["127.0.0.2", "127.0.0.3", "127.0.0.1"]}
    resolve_with(monkeypatch, hosts)
    with (
        socket.create_server(("127.0.0.2", port), backlog=0),
        socket.create_connection(("127.0.0.2", port)),  # fills the backlog, so that further handshakes get no answer
        socket.create_server(("127.0.0.1", port)),
        socket.create_server(("127.0.0.4", port)),
    ):
        tcp = TcpDialer(addresses={"node0": f"peer.example.:{port}"})
        for expected in ("127.0.0.1", "127.0.0.4"):
            with await asyncio.wait_for(tcp.connect("node0", Member("overridden.example")), 20) as sock:
                assert sock.getpeername()[0] == expected
            hosts["peer.example."] = ["127.0.0.4"]
