"""A round's small messages on real consensus streams."""

import contextlib

import pytest

from appliance.cluster.mesh.stream import FrameKind
from appliance.protocol.messages import ResignRequest, encode
from appliance.protocol.secagg_messages import MaskedRanges
from appliance.protocol.site_work import SiteWork
from tests.unit.cluster.mesh.loopback_cluster import until


@contextlib.asynccontextmanager
async def connected(cluster):
    async with cluster.mesh("node0") as sender, cluster.mesh("node1") as receiver:
        ends = sender.streams._peers["node1"], receiver.streams._peers["node0"]
        await until(lambda: all(len(end.streams) == 2 for end in ends))
        yield sender, receiver


async def test_messages_arrive_in_order_and_need_no_request(cluster):
    async with connected(cluster) as (sender, receiver):
        messages = [SiteWork(number) for number in range(20)]
        for message in messages:
            sender.send("node1", message)
        assert await cluster.inboxes["node1"].wait_for(20) == [("node0", message) for message in messages]
        assert not list(receiver._server._connections)


async def test_large_message_and_one_without_a_stream_are_sent_in_requests(cluster):
    async with connected(cluster) as (sender, _):
        sender.send("node1", MaskedRanges(bytes(32), bytes(20_000)))
        sender.streams._peers["node1"].abort_streams()
        sender.send("node1", SiteWork(1))
        assert [type(each) for _, each in await cluster.inboxes["node1"].wait_for(2)] == [MaskedRanges, SiteWork]


@pytest.mark.parametrize(
    "content",
    [b"\xc1", encode(ResignRequest(1)), encode(MaskedRanges(bytes(32), bytes(20_000)))],
    ids=["malformed", "type", "size"],
)
async def test_invalid_frame_is_dropped_and_keeps_its_stream(cluster, content):
    async with connected(cluster) as (sender, _):
        stream = sender.streams._peers["node1"].streams[0]
        stream.send(FrameKind.MESSAGE, content)
        stream.send(FrameKind.MESSAGE, encode(SiteWork(1)))
        assert await cluster.inboxes["node1"].wait_for(1) == [("node0", SiteWork(1))]


async def test_second_copy_of_a_consensus_message_is_dropped_but_not_its_repetition(cluster, monkeypatch):
    monkeypatch.setattr("appliance.cluster.mesh.peer_streams._COPY_WINDOW_S", 60.0)
    async with connected(cluster) as (sender, receiver):
        received = []
        receiver.streams.on_message = lambda _, content: received.append(content)
        for content in (b"heartbeat", b"heartbeat", b"vote"):
            sender.streams.send("node1", content)
        sender.streams._peers["node1"].send(FrameKind.MESSAGE, encode(SiteWork(1)))
        await cluster.inboxes["node1"].wait_for(2)  # both streams have been read
        assert received == [b"heartbeat", b"heartbeat", b"vote"]
