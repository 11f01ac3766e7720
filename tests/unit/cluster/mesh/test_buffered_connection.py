"""The buffer that holds a connection while it is handed from one protocol to another."""

import asyncio

from appliance.cluster.mesh.relay import BufferedConnection


class FakeTransport(asyncio.Transport):
    """A transport that records whether reading is paused."""

    reading = True

    def pause_reading(self) -> None:
        self.reading = False


async def test_data_received_before_connection_made_is_buffered() -> None:
    """With TLS inside TLS, the peer's first bytes can arrive together with the end of the handshake."""
    connection, transport = BufferedConnection(), FakeTransport()
    connection.data_received(bytes(100_000))
    connection.connection_made(transport)
    assert not transport.reading
    assert await connection.read_exactly(100_000) == bytes(100_000)
