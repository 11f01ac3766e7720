"""Which exceptions of the event loop stop a node."""

import asyncio
import socket

from appliance.common.clock import system_clock
from appliance.node.wiring import stop_on_bugs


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

    loop.call_soon(lambda: None.close())
    await stop.wait()
    assert [type(bug) for bug in bugs] == [AttributeError]
