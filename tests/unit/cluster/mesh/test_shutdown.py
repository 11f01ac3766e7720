"""A mesh leaves no socket open, whatever was in progress when it stopped."""

import asyncio
import contextlib
import gc
import os
import socket

import pytest
from msgspec.structs import replace

from appliance.cluster.mesh.proxy import Proxy
from appliance.cluster.mesh.tcp import TcpDialer
from appliance.cluster.pki.identity import ALPN_RELAY
from tests.unit.cluster.mesh.loopback_cluster import until


def open_sockets():
    found = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            found.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    return {each for each in found if each.startswith("socket:")}


@pytest.fixture(autouse=True)
def no_garbage_collection():
    gc.disable()  # it would close a leaked socket
    yield
    gc.enable()


@pytest.mark.slow
@pytest.mark.parametrize("iterations", [0, 1, 2, 3, 5, 8, 13, 21, 34])
async def test_stopping_during_dial_backs_and_relays_closes_all_sockets(cluster, iterations):
    for name in ("node1", "node2"):
        cluster.members[name] = replace(cluster.members[name], host=f"{name}.invalid")
    before, meshes = open_sockets(), [await cluster.mesh(name).__aenter__() for name in cluster.members]
    await until(lambda: "through" in meshes[1].streams.routes["node2"].text)
    requests = [asyncio.create_task(mesh.streams.relay.open("node2")) for mesh in meshes[:2]]
    for _ in range(iterations):
        await asyncio.sleep(0)
    await asyncio.gather(*(mesh.__aexit__() for mesh in meshes))
    assert open_sockets() <= before
    for request in requests:
        request.cancel()
    await asyncio.gather(*requests, return_exceptions=True)


@pytest.mark.parametrize("is_proxy", [False, True])
async def test_stopping_during_unanswered_handshakes_closes_all_sockets(cluster, is_proxy):
    port = cluster.members["node1"].mesh_port
    with socket.create_server(("127.0.0.1", port)), socket.socket() as silent_client:
        before = open_sockets()
        async with cluster.mesh("node0", tcp=TcpDialer(Proxy("127.0.0.1", port) if is_proxy else None)) as mesh:
            silent_client.connect(("127.0.0.1", cluster.members["node0"].mesh_port))
            dial = mesh._dialer.dial("node1", cluster.members["node1"], ALPN_RELAY, asyncio.Protocol())
            task = asyncio.create_task(dial)  # like a pull, it is not a task of the mesh
            await until(lambda: len(open_sockets() - before) >= 4)
        assert open_sockets() <= before
        with pytest.raises(OSError, match=r".*"):
            await task


async def test_stopping_during_unanswered_tls_shutdown_closes_socket(cluster):
    member, accepted = cluster.members["node1"], []

    class Deaf(asyncio.Protocol):
        def connection_made(self, transport):
            accepted.append(transport)
            transport._ssl_protocol._transport.pause_reading()

    tls = cluster.identity("node1").server_context()
    async with await asyncio.get_running_loop().create_server(Deaf, member.host, member.mesh_port, ssl=tls):
        async with cluster.mesh("node0") as mesh:
            transport = await mesh._dialer.dial("node1", member, ALPN_RELAY, asyncio.Protocol())
            sock = transport.get_extra_info("socket")
            await until(lambda: len(accepted) >= 2)
            transport.close()
            transport.close()
        assert sock.fileno() == -1
        for each in accepted:
            each.abort()
        await asyncio.sleep(0.05)
