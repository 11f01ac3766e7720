"""Pulls over real TLS connections: ranges, resumption, silence, limits, and large messages."""

import asyncio
import contextlib
import random

import aiohttp
import pytest

from appliance.cluster.mesh import blobs
from appliance.cluster.mesh.blobs import TransferError
from appliance.protocol.messages import EnvelopeMessage, ResignRequest
from appliance.protocol.secagg_messages import MaskedRanges
from appliance.protocol.settings import Member
from appliance.protocol.transfer_messages import BlobRequest
from tests.unit.cluster.mesh.loopback_cluster import until

CONTENT = random.Random(0).randbytes(3_000_000)
ID = bytes(32)

pytestmark = pytest.mark.slow


async def open_blob(peer, request):
    return CONTENT if request.id == ID else None


async def read(mesh, start=0, stop=None, blob_id=ID):
    async with mesh.transfers.blobs.reader("node0", BlobRequest("model", blob_id, start, stop)) as reader:
        return await reader.read_exactly((stop or await reader.open()) - start)


@contextlib.asynccontextmanager
async def unreliable_route(cluster, mesh, *, cut_after: int, is_silent: bool = False, chunk_s: float = 0.0):
    """Route a mesh's requests to node0 through a proxy, which ends or forgets each connection after some bytes.

    The proxy takes ``chunk_s`` for each chunk of up to 64 KiB.
    """
    target, carried, tasks = cluster.members["node0"], [], set()

    async def copy(reader, writer, limit):
        while limit > 0 and (chunk := await reader.read(min(limit, 65536))):
            writer.write(chunk)
            await writer.drain()
            limit -= len(chunk)
            carried.append(len(chunk))
            await asyncio.sleep(chunk_s)  # limits the rate of the link

    async def forward(reader, writer):
        tasks.add(asyncio.current_task())
        remote_reader, remote_writer = await asyncio.open_connection(target.host, target.mesh_port)
        upload = asyncio.create_task(copy(reader, remote_writer, 2**40))
        with contextlib.suppress(OSError, asyncio.CancelledError):
            await copy(remote_reader, writer, cut_after)
            if is_silent:
                await upload
        upload.cancel()
        await asyncio.gather(upload, return_exceptions=True)
        writer.close()
        remote_writer.transport.abort()

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as proxy:
        mesh.set_members({**cluster.members, "node0": Member("127.0.0.1", proxy.sockets[0].getsockname()[1])})
        yield carried
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks)


@pytest.mark.parametrize("post_quantum", [False, True])
async def test_ranges_are_read_over_one_connection(cluster, post_quantum):
    async with (
        cluster.mesh("node0", open_blob=open_blob, post_quantum=post_quantum) as server,
        cluster.mesh("node1", post_quantum=post_quantum) as mesh,
    ):
        assert await read(mesh) == CONTENT
        [connection] = server._server._connections
        assert await read(mesh, 1_048_570, 1_048_590) == CONTENT[1_048_570:1_048_590]
        assert list(server._server._connections) == [connection]
        with pytest.raises(TransferError, match="does not have"):
            await read(mesh, blob_id=b"x" * 32)
        with pytest.raises(TransferError, match="wrong size"):
            await read(mesh, 0, len(CONTENT) + 1)


async def test_consecutive_pulls_use_the_same_of_several_idle_connections(cluster):
    async with cluster.mesh("node0", open_blob=open_blob) as server, cluster.mesh("node1") as mesh:
        await asyncio.gather(read(mesh, 0, 10), read(mesh, 0, 10))
        for _ in range(4):
            await read(mesh, 0, 10)
        assert sorted(connection._request_count for connection in server._server._connections) == [1, 5]


async def test_hybrid_suite_never_sends_a_model_under_tls_alone(cluster, monkeypatch):
    monkeypatch.setattr(blobs, "SILENCE_TIMEOUT_S", 0.5)
    async with cluster.mesh("node0", open_blob=open_blob, post_quantum=True) as server, cluster.mesh("node1") as mesh:
        with pytest.raises(TransferError):
            await read(mesh)
        assert not server.transfers.meter.sent


@pytest.mark.parametrize(("is_silent", "post_quantum"), [(False, False), (True, False), (False, True)])
async def test_pull_resumes_after_each_cut_or_forgotten_connection(cluster, monkeypatch, is_silent, post_quantum):
    monkeypatch.setattr(blobs, "RECONNECT_AFTER_S", 0.5)
    async with (
        cluster.mesh("node0", open_blob=open_blob, post_quantum=post_quantum),
        cluster.mesh("node1", post_quantum=post_quantum) as mesh,
        unreliable_route(cluster, mesh, cut_after=1_100_000, is_silent=is_silent),
    ):
        assert await read(mesh) == CONTENT
        assert mesh.transfers.meter.received["node0"] == len(CONTENT)


async def test_slow_pull_that_makes_progress_outlasts_the_timeout(cluster, monkeypatch):
    monkeypatch.setattr(blobs, "SILENCE_TIMEOUT_S", 1.0)
    chunk_s = 3 * blobs.SILENCE_TIMEOUT_S / (len(CONTENT) / 65536)
    async with (
        cluster.mesh("node0", open_blob=open_blob),
        cluster.mesh("node1") as mesh,
        unreliable_route(cluster, mesh, cut_after=2**40, chunk_s=chunk_s),
    ):
        assert await read(mesh) == CONTENT


async def test_blob_that_takes_long_to_compute_is_not_silence(cluster, monkeypatch):
    monkeypatch.setattr(blobs, "PENDING_INTERVAL_S", 0.05)
    monkeypatch.setattr(blobs, "SILENCE_TIMEOUT_S", 1.0)

    async def compute(peer, request):
        await asyncio.sleep(2 * blobs.SILENCE_TIMEOUT_S)
        return CONTENT

    async with cluster.mesh("node0", open_blob=compute), cluster.mesh("node1") as mesh:
        assert await read(mesh) == CONTENT


async def test_peer_cannot_pull_a_blob_without_end(cluster):
    async with cluster.mesh("node0", open_blob=open_blob), cluster.mesh("node1") as mesh:
        copies = 0
        with contextlib.suppress(TransferError):
            while copies < 20:
                copies += await read(mesh) == CONTENT
        assert blobs.COPIES_AT_ONCE <= copies < 8


@pytest.mark.parametrize(("body", "status"), [(b"\xc1", 400), (bytes(3000), 413)], ids=["malformed", "oversized"])
async def test_invalid_blob_request_is_rejected(cluster, body, status):
    tls = cluster.identity("node1").client_context()
    async with cluster.mesh("node0", open_blob=open_blob), aiohttp.ClientSession() as session:
        url = cluster.url("node0", "/v1/blobs")
        async with session.post(url, data=body, ssl=tls, server_hostname="node0") as response:
            assert response.status == status


async def test_large_message_survives_cuts_and_is_released_once_received(cluster):
    message = EnvelopeMessage(memoryview(cluster.envelope(CONTENT)))
    async with (
        cluster.mesh("node0") as sender,
        cluster.mesh("node1") as mesh,
        unreliable_route(cluster, mesh, cut_after=1_100_000),
    ):
        sender.send("node1", message)
        sender.send("node1", ResignRequest(1))
        assert await cluster.inboxes["node1"].wait_for(2) == [("node0", ResignRequest(1)), ("node0", message)]
        await until(lambda: not sender.transfers.offered._outboxes["node1"].messages)


async def test_sender_learns_that_a_large_message_was_not_pulled(cluster, monkeypatch, caplog):
    monkeypatch.setattr("appliance.cluster.mesh.large_messages.SILENCE_TIMEOUT_S", 0.5)
    failures = []
    async with cluster.mesh("node0") as sender, cluster.mesh("node1") as mesh:
        mesh.transfers.puller.max_bytes = len(CONTENT) // 2
        sender.send("node1", EnvelopeMessage(memoryview(cluster.envelope(CONTENT))), lambda: failures.append(1))
        await until(lambda: failures == [1])
        assert not cluster.inboxes["node1"].messages
    assert "max_message_mib" in caplog.text


async def test_range_vector_of_a_model_with_a_thousand_tensors_is_delivered(cluster):
    message = MaskedRanges(ID, bytes(4 * 71 * 1000))
    async with cluster.mesh("node0") as sender, cluster.mesh("node1"):
        sender.send("node1", message)
        assert await cluster.inboxes["node1"].wait_for(1) == [("node0", message)]
