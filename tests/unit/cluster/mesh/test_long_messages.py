"""Model-sized messages are spooled to files, not copied, and released as soon as they are no longer needed."""

import errno
import re
import weakref
from pathlib import Path

import pytest

from appliance.cluster.mesh import message_body
from appliance.cluster.mesh.message_body import BodyBuffer, Spool
from appliance.common.errors import DiskFullError
from appliance.common.routes import Failure
from appliance.protocol.messages import EnvelopeMessage, RelayedEnvelope, ResignRequest
from appliance.system.temp_files import SpoolFile
from tests.unit.cluster.mesh.loopback_cluster import LoopbackCluster, until

THRESHOLD = 64 * 1024


class Buffer(bytearray):
    """A bytearray that supports weak references."""


@pytest.fixture(autouse=True)
def _low_spool_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_body, "SPOOL_THRESHOLD_BYTES", THRESHOLD)


def spool_in(directory: Path) -> Spool:
    return lambda size: SpoolFile(directory, size)


def count_mapped_files(directory: Path) -> int:
    """Return the number of files in a directory that this process has memory-mapped."""
    return sum(str(directory) in line for line in Path("/proc/self/maps").read_text().splitlines())


@pytest.mark.parametrize(("length", "files"), [(1, 0), (THRESHOLD - 1, 0), (THRESHOLD, 1), (3 * THRESHOLD, 1)])
async def test_large_body_is_spooled_to_file_and_small_body_stays_in_memory(
    tmp_path: Path, length: int, files: int
) -> None:
    content = bytes(number % 251 for number in range(length))
    body = BodyBuffer(length, spool_in(tmp_path))
    for start in range(0, length, 1000):
        await body.write(content[start : start + 1000])
    view = body.content()
    assert view == content
    assert count_mapped_files(tmp_path) == files
    del body, view
    assert count_mapped_files(tmp_path) == 0


async def test_large_body_stays_in_memory_without_spool(tmp_path: Path) -> None:
    body = BodyBuffer(THRESHOLD, None)
    await body.write(bytes(THRESHOLD))
    assert body.content() == bytes(THRESHOLD)
    assert count_mapped_files(tmp_path) == 0


async def test_spool_file_is_released_with_its_message(cluster: LoopbackCluster, tmp_path: Path) -> None:
    directory = tmp_path / "arriving"
    directory.mkdir()
    envelope = bytes(number % 251 for number in range(3 * THRESHOLD))
    async with cluster.mesh("node0", spool=spool_in(directory)), cluster.mesh("node1") as sender:
        for kind in (EnvelopeMessage, RelayedEnvelope):
            sender.send("node0", kind(memoryview(cluster.envelope(envelope))))
        inbox = await cluster.inboxes["node0"].wait_for(2)
        assert [message for _, message in inbox] == [
            kind(memoryview(cluster.envelope(envelope))) for kind in (EnvelopeMessage, RelayedEnvelope)
        ]
        assert count_mapped_files(directory) == 2
        inbox.clear()
        await until(lambda: count_mapped_files(directory) == 0)


async def test_full_disk_at_receiver_is_logged_and_reported_to_sender(
    cluster: LoopbackCluster, caplog: pytest.LogCaptureFixture
) -> None:
    class Full:
        def write(self, _: bytes) -> None:
            raise DiskFullError(f"can't write to /state: {errno.ENOSPC}")

        def content(self) -> memoryview:
            raise AssertionError("nothing was written")

    undelivered: list[int] = []
    async with cluster.mesh("node0", spool=lambda _: Full()), cluster.mesh("node1") as sender:
        sender.send(
            "node0", EnvelopeMessage(memoryview(cluster.envelope(bytes(THRESHOLD)))), lambda: undelivered.append(1)
        )
        await until(lambda: undelivered == [1])
        assert sender.unreachable == {"node0": Failure("it has no space left for a message of this size")}
        sender.send("node0", ResignRequest(1))
        assert await cluster.inboxes["node0"].wait_for(1) == [("node1", ResignRequest(1))]
    assert re.search(r"this node: .*write to /state", caplog.text)


async def test_client_releases_message_after_sending(cluster: LoopbackCluster) -> None:
    """The next message to a peer may come an hour later, and this one may be as large as a model."""
    async with cluster.mesh("node0"), cluster.mesh("node1") as sender:
        buffer = Buffer(cluster.envelope(bytes(THRESHOLD)))
        reference = weakref.ref(buffer)
        sender.send("node0", EnvelopeMessage(memoryview(buffer)))
        del buffer
        await cluster.inboxes["node0"].wait_for(1)
        await until(lambda: reference() is None)
