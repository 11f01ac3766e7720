"""A connection between two owners."""

import asyncio

from appliance.mesh.relay import BufferedConnection


class Pausing(asyncio.Transport):
    """Remembers whether it reads."""

    reads = True

    def pause_reading(self) -> None:
        self.reads = False


async def test_bytes_may_come_before_the_connection_is_told_of() -> None:
    """Inside another TLS connection: the peer's first bytes come with the end of its handshake."""
    held, transport = BufferedConnection(), Pausing()
    held.data_received(bytes(100_000))
    held.connection_made(transport)
    assert not transport.reads
    assert await held.read_exactly(100_000) == bytes(100_000)
