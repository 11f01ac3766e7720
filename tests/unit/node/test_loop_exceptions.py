"""The event loop's exception handler: a bug stops the node, but an OSError does not."""

import asyncio
import errno
import logging
import socket

import pytest

from appliance.common.clock import system_clock
from appliance.node.process import stop_on_bugs


async def test_unexpected_exception_stops_node(caplog: pytest.LogCaptureFixture) -> None:
    stop, bugs = asyncio.Event(), list[Exception]()
    stop_on_bugs(stop, bugs, system_clock)
    bug = ValueError("unexpected")
    asyncio.get_running_loop().call_exception_handler({"message": "a task failed", "exception": bug})
    assert stop.is_set()
    assert bugs == [bug]
    assert [(record.levelname, "bug" in record.getMessage()) for record in caplog.records] == [("CRITICAL", True)]


async def test_file_descriptor_exhaustion_is_logged_once_and_not_fatal(caplog: pytest.LogCaptureFixture) -> None:
    stop, bugs = asyncio.Event(), list[Exception]()
    stop_on_bugs(stop, bugs, system_clock)
    for _ in range(3):  # asyncio reports it every second
        error = OSError(errno.EMFILE, "Too many open files")
        message = "socket.accept() out of system resource"
        asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})
    assert not stop.is_set()
    assert bugs == []
    warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert len(warnings) == 1
    assert "Too many open files" in warnings[0].getMessage()


async def test_transport_that_fails_as_its_buffer_drains_does_not_stop_the_node():
    """TLS writes when the buffer has drained. If that finds the connection reset, asyncio closes it twice."""
    loop, stop, bugs, lost = asyncio.get_running_loop(), asyncio.Event(), [], asyncio.Event()
    stop_on_bugs(stop, bugs, system_clock)

    class FailsOnResume(asyncio.Protocol):
        def resume_writing(self):
            writer.abort()

        def connection_lost(self, _):
            loop.call_soon(lost.set)

    ours, theirs = socket.socketpair()
    writer, _ = await loop.create_connection(FailsOnResume, sock=ours)
    reader, _ = await loop.create_connection(asyncio.Protocol, sock=theirs)
    writer.write(bytes(1_000_000))
    await lost.wait()
    reader.close()
    assert not bugs

    loop.call_soon(lambda: stop.missing)
    await stop.wait()
    assert [type(bug) for bug in bugs] == [AttributeError]
