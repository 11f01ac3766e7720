"""An attacker process with a member's certificate, which floods one node until it is killed.

Usage: ``python -m tests.end_to_end.stories.flood ATTACKER_CONFIG VICTIM [ATTACK ...]``. The arguments are the
configuration of the member whose keys it uses, the name of the target node, and the attacks (default: all). Every
second it prints how often each attack has completed.
"""

import asyncio
import contextlib
import logging
import secrets
import ssl
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import msgspec

from appliance.cluster.crypto.envelope.header import KEY_ID_BYTES, SALT_BYTES, EnvelopeKind, Header, format_header
from appliance.cluster.mesh import stream
from appliance.cluster.mesh.headers import MessageHeaders, build_headers
from appliance.cluster.pki.identity import ALPN_STREAM, NodeIdentity
from appliance.config.config import Config, load
from appliance.protocol.messages import (
    EnvelopeMessage,
    ForwardedRequest,
    MeshMessage,
    ModelStoredAck,
    RoundAnnouncement,
    SealingParameters,
    SignedStatement,
    encode,
)
from appliance.protocol.operator_requests import SetApproval
from appliance.protocol.settings import Member
from appliance.protocol.site_work import SiteWork
from appliance.protocol.versioning import PROTOCOL_VERSION

OUTSIDER = "127.0.0.66"
INSIDER = "127.0.0.77"
HALF_OPEN = 300
Attack = Callable[[], Awaitable[None]]
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Attacker:
    """The attacks, one per method. Each is repeated in a loop."""

    def __init__(self, config: Config, victim: str) -> None:
        self.counts: Counter[str] = Counter()
        self._tasks: list[asyncio.Task[None]] = []
        self._config = config
        self._victim_name = victim
        self._victim: Member = config.cluster.members[victim]
        self._identity = NodeIdentity.load(config.identity, config.node)
        self._tls, self._stream_tls = self._identity.client_context(), self._identity.client_context()
        self._stream_tls.set_alpn_protocols([ALPN_STREAM])
        digest = "sha256:" + "0" * 64
        announcement = RoundAnnouncement(
            cluster=config.cluster.name,
            leader=config.node,
            term=0,
            round=0,
            base_version=0,
            base=digest,
            study="digits",
            key_id=bytes(KEY_ID_BYTES),
            accepted=0,
            expected=3,
            quorum=3,
            deadline_s=60.0,
            sealed=SealingParameters(bytes(256), deliver=True, encoding="float32"),
        )
        payload = encode(announcement)
        self._statement = SignedStatement(payload, self._identity.certificate_der, self._identity.sign(payload))
        self._small = ModelStoredAck(1, 1, digest), SiteWork(next_round=1)

    async def run(self, *names: str) -> None:
        """Run the attacks until the process is killed."""
        attacks: dict[str, tuple[Attack, int, float]] = {
            # name: (attack, concurrency, pause between repetitions)
            "half open": (self._half_open, HALF_OPEN, 0.2),
            "half a handshake": (self._half_handshake, 50, 0.2),
            "garbage in TLS": (self._garbage, 2, 0.05),
            "giant lengths": (self._huge_length, 2, 0.05),
            "slow bodies": (self._slow_body, 2, 0.05),
            "small messages": (self._messages, 3, 0.05),
            "requests": (self._requests, 2, 0.05),
            "repeated statements": (self._statements, 2, 0.05),
            "undecryptable envelopes": (self._envelopes, 2, 0.05),
            "consensus streams": (self._streams, 2, 0.05),
        }
        for name in names or attacks:
            attack, concurrency, pause_s = attacks[name]
            for _ in range(concurrency):
                self._tasks.append(asyncio.create_task(self._repeat(name, attack, pause_s)))
        while True:
            await asyncio.sleep(1.0)
            print(dict(self.counts), flush=True)

    async def _repeat(self, name: str, attack: Attack, pause_s: float) -> None:
        while True:
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                await attack()
                self.counts[name] += 1
            await asyncio.sleep(pause_s)

    @contextlib.asynccontextmanager
    async def _connection(self, source: str, tls: ssl.SSLContext | None) -> AsyncIterator[Streams]:
        name = self._victim_name if tls else None
        async with asyncio.timeout(10):
            reader, writer = await asyncio.open_connection(
                self._victim.host, self._victim.mesh_port, ssl=tls, server_hostname=name, local_addr=(source, 0)
            )
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    # --- from outside ------------------------------------------------------------------------------------------------

    async def _half_open(self) -> None:
        async with self._connection(OUTSIDER, None) as (reader, _):
            await reader.read()

    async def _half_handshake(self) -> None:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        channel = self._tls.wrap_bio(incoming, outgoing, server_hostname=self._victim_name)
        with contextlib.suppress(ssl.SSLWantReadError):
            channel.do_handshake()
        hello = outgoing.read()
        async with self._connection(OUTSIDER, None) as (reader, writer):
            writer.write(hello[: len(hello) // 2] if secrets.randbelow(2) else hello)
            await reader.read()

    # --- with a member's certificate ---------------------------------------------------------------------------------

    async def _streams(self) -> None:
        """Send consensus frames as fast as the node accepts them."""
        async with self._connection(INSIDER, self._stream_tls) as (_, writer):
            hello = stream.Hello(
                PROTOCOL_VERSION, secrets.token_bytes(8), secrets.randbelow(2), self._config.cluster.name
            )
            writer.write(stream.encode_frame(stream.FrameKind.HELLO, msgspec.msgpack.encode(hello)))
            with contextlib.suppress(OSError):  # the node rejects the stream
                while not writer.is_closing():
                    writer.write(100 * stream.encode_frame(stream.FrameKind.CONSENSUS, secrets.token_bytes(100)))
                    await writer.drain()
                    # On a closed TLS connection ``drain`` returns immediately, which would starve the other attacks.
                    await asyncio.sleep(0)

    async def _garbage(self) -> None:
        async with self._connection(INSIDER, self._tls) as (reader, writer):
            writer.write(secrets.token_bytes(100_000))
            await writer.drain()
            await reader.read()

    async def _huge_length(self) -> None:
        async with self._connection(INSIDER, self._tls) as (reader, writer):
            writer.write(_request_head(10**12, MessageHeaders("Sealed")) + b"\x82" * 1000)
            await reader.read()

    async def _slow_body(self) -> None:
        """Announce a body of the maximum size, to tie up the most memory, and send it slowly."""
        async with self._connection(INSIDER, self._tls) as (reader, writer):
            writer.write(_request_head(self._config.max_message_bytes, MessageHeaders("Sealed")))
            for byte in encode(EnvelopeMessage(memoryview(bytes(100)))):
                writer.write(bytes([byte]))
                await asyncio.sleep(0.1)
            await reader.read()

    async def _messages(self) -> None:
        await self._send([self._small[number % 2] for number in range(1000)])

    async def _requests(self) -> None:
        """Send requests with unique IDs: every node would have to store those that the leader commits."""
        change = SetApproval("none", "sha256:" + "0" * 64, approves=True)
        await self._send([ForwardedRequest(secrets.token_bytes(16), change) for _ in range(200)])

    async def _statements(self) -> None:
        await self._send([self._statement] * 200)

    async def _envelopes(self) -> None:
        header = Header(EnvelopeKind.TO_LEADER, 1, 1, secrets.token_bytes(KEY_ID_BYTES), bytes(SALT_BYTES), bytes(256))
        await self._send([EnvelopeMessage(memoryview(format_header(header) + bytes(1_600_000)))] * 20)

    async def _send(self, messages: Sequence[MeshMessage]) -> None:
        """Pipeline the messages without waiting for responses."""
        async with self._connection(INSIDER, self._tls) as (reader, writer):
            responses = asyncio.create_task(reader.read())
            for message in messages:
                content = encode(message)
                writer.write(_request_head(len(content), build_headers(message)) + content)
                await writer.drain()
            await responses


def _request_head(length: int, message_headers: MessageHeaders) -> bytes:
    headers = {"Host": "node", "Content-Length": length, **message_headers.headers}
    lines = ["POST /v1/messages HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode()


if __name__ == "__main__":
    logging.disable()  # silences asyncio's warnings about connections that the victim closed
    asyncio.run(Attacker(load(Path(sys.argv[1])), sys.argv[2]).run(*sys.argv[3:]))
