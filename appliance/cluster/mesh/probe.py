"""Tests the path to a peer step by step, and names the cause of a failure.

A probe is an HTTP request on an authenticated connection. Its body is padding, and it asks for padding in return.
"""

import asyncio
import contextlib
import re
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from http import HTTPStatus

from aiohttp import web
from cryptography import x509

from appliance.cluster.mesh.dialer import HandshakeTimeoutError, TlsDialer, describe_connection_error
from appliance.cluster.pki.certificates import X509_ERRORS
from appliance.cluster.pki.identity import ALPN_HTTP
from appliance.cluster.pki.tls import get_peer
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.problems.connections import build_failure
from appliance.common.routes import Failure
from appliance.common.sizes import format_rate
from appliance.protocol.settings import Member

PROBE_PATH = "/v1/probe"
MAX_PROBE_BYTES = 2**20
"""The limit on the padding of a request, and on that of its response."""
REPLY_TIMEOUT_S = 5.0
_PADDING_TIMEOUT_S = 30.0
_REPLY_BYTES_HEADER = "p2pfl-reply-bytes"
_CHECKING_HEADER = "p2pfl-checking"
_LARGE_BYTES = 20_000
"""More than two jumbo frames."""
_SMALL_SEGMENT_BYTES = 536
"""The segment size that every IPv4 path must carry (RFC 9293, 3.7.1)."""
_MEASURE_S, _MAX_MEASURE_BYTES = 1.0, 8 * 2**20
_MAX_ISSUER_CHARACTERS = 120


def get_probe_sizes(request: web.BaseRequest) -> tuple[int, int]:
    """Return the sizes of a probe and of the reply that it asks for. Raises RemoteError if one is out of bounds."""
    sent, wanted = request.content_length, request.headers.get(_REPLY_BYTES_HEADER, "")
    if sent is None or not re.fullmatch(r"[0-9]{1,7}", wanted) or max(sent, int(wanted)) > MAX_PROBE_BYTES:
        raise RemoteError("sent a malformed or oversized probe")
    return sent, int(wanted)


async def answer_probe(request: web.BaseRequest, *, is_checking: bool = False) -> web.Response:
    """Answer a member's probe. ``is_checking``: this is ``check --peers``, not a node. Raises RemoteError."""
    _, wanted = get_probe_sizes(request)
    try:
        async with asyncio.timeout(_PADDING_TIMEOUT_S):
            while await request.content.readany():
                pass
    except TimeoutError:
        raise RemoteError("stopped in the middle of a probe") from None
    return web.Response(body=bytes(wanted), headers={_CHECKING_HEADER: "1"} if is_checking else None)


@dataclass
class PathReport:
    """The result of probing a peer.

    Attributes:
        steps: the steps that passed, each with what it found.
        failure: why the next step failed; None if the path works.
        is_checking: whether ``check --peers`` has answered, rather than a running node.
    """

    steps: dict[str, str] = field(default_factory=dict)
    failure: Failure | None = None
    is_checking: bool = False


class _Channel:
    """An HTTP connection for probes."""

    def __init__(self, reader: asyncio.StreamReader, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.is_checking = False
        self._reader = reader

    async def exchange(self, sent: int, wanted: int, seconds: float) -> int:
        """Send and receive this much padding, and return the HTTP status. Raises OSError."""
        headers = f"Host: peer\r\nContent-Length: {sent}\r\n{_REPLY_BYTES_HEADER}: {wanted}"
        self.transport.write(f"POST {PROBE_PATH} HTTP/1.1\r\n{headers}\r\n\r\n".encode() + bytes(sent))
        try:
            async with asyncio.timeout(seconds):
                head = await self._reader.readuntil(b"\r\n\r\n")
                if (status := int(head[9:12])) == HTTPStatus.OK:
                    await self._reader.readexactly(wanted)
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ValueError):
            raise ConnectionResetError("closed by the peer") from None
        self.is_checking = _CHECKING_HEADER.encode() in head.lower()
        return status

    async def measure(self, *, is_upload: bool) -> float:
        """Return the rate in bytes per second. The sizes double, so that a slow link is done as soon as a fast one."""
        loop, size, total = asyncio.get_running_loop(), _LARGE_BYTES, 0
        started_at = loop.time()
        while total < _MAX_MEASURE_BYTES and loop.time() < started_at + _MEASURE_S:
            sizes = (size, 0) if is_upload else (0, size)
            if (status := await self.exchange(*sizes, _PADDING_TIMEOUT_S)) != HTTPStatus.OK:
                raise ConnectionResetError(f"HTTP status {status}")
            total, size = total + size, min(2 * size, MAX_PROBE_BYTES)
        return total / (loop.time() - started_at)


class PathProbe:
    """Probes the path to one peer."""

    def __init__(self, dialer: TlsDialer, peer: NodeName, member: Member) -> None:
        self._dialer, self._peer, self._member = dialer, peer, member
        self._host, self._port = dialer.tcp.get_address(peer, member)
        self._proxy = dialer.tcp.get_proxy(self._host, self._port)

    async def run(self, measuring: asyncio.Lock | None = None) -> PathReport:
        """Test the path. With a lock, also measure its throughput while holding it."""
        report = PathReport()
        try:
            if self._proxy is None:
                addresses = await self._dialer.tcp.resolve(self._host, self._port)
                report.steps["name"] = ", ".join(dict.fromkeys(address[4][0] for address in addresses))
            await self._test(report, measuring)
        except OSError as error:
            report.failure = await self._explain(error, report)
        return report

    @contextlib.asynccontextmanager
    async def _open(self, tls: ssl.SSLContext, max_segment: int = 0) -> AsyncIterator[_Channel]:
        reader = asyncio.StreamReader()
        protocol = _ReaderProtocol(reader)
        transport = await self._dialer.connect(self._peer, self._member, tls, protocol, max_segment)
        try:
            yield _Channel(reader, transport)
        finally:
            transport.abort()

    def _note_connected(self, report: PathReport) -> None:
        if self._proxy is None:
            report.steps["TCP"] = "connected"
        else:
            report.steps["proxy"] = f"{self._proxy.address} has resolved the name, and connected"

    async def _test(self, report: PathReport, measuring: asyncio.Lock | None = None, max_segment: int = 0) -> None:
        loop, steps = asyncio.get_running_loop(), report.steps
        async with self._open(self._dialer.get_context(self._peer, ALPN_HTTP), max_segment) as channel:
            self._note_connected(report)
            # In TLS 1.3, only the first response shows that the peer accepts this node's certificate.
            started_at = loop.time()
            status = await channel.exchange(0, 0, REPLY_TIMEOUT_S)
            round_trip_s, report.is_checking = loop.time() - started_at, channel.is_checking
            steps["TLS"] = f"issued by {_format_issuer(get_peer(channel.transport).certificate)}"
            if status == HTTPStatus.FORBIDDEN:
                steps["throughput"] = "not measurable until this node is a member"
            elif status == HTTPStatus.NOT_FOUND:
                steps["throughput"] = "not measurable: it runs release 0.2"
            elif status != HTTPStatus.OK:
                report.failure = Failure(f"it answers a probe with HTTP status {status}")
            else:
                for sizes in ((_LARGE_BYTES, 0), (0, _LARGE_BYTES)):
                    await channel.exchange(*sizes, REPLY_TIMEOUT_S)
                steps["large packets"] = "arrive in both directions"
                if measuring is not None:
                    async with measuring:
                        up, down = [format_rate(await channel.measure(is_upload=each)) for each in (True, False)]
                    steps["throughput"] = f"{up} to it, {down} from it; round trip {1000 * round_trip_s:.0f} ms"

    async def _explain(self, error: OSError, report: PathReport) -> Failure:
        steps = report.steps
        is_connected = "TCP" in steps or "proxy" in steps
        is_rejected = isinstance(error, ssl.SSLError | ConnectionResetError)  # a TLS 1.2 server may send no alert
        if is_rejected or isinstance(error, HandshakeTimeoutError):
            self._note_connected(report)
        if is_rejected and not is_connected and (issuer := await self._find_foreign_issuer()):
            return build_failure("issuer", node=self._peer, issuer=issuer)
        if isinstance(error, HandshakeTimeoutError) or (isinstance(error, TimeoutError) and is_connected):
            if "large packets" in steps:
                return Failure("the transfer stalls")
            # Behind a proxy, the segment size of the second hop can't be chosen.
            if ("TLS" in steps and self._proxy is not None) or await self._works_with_small_segments():
                return build_failure("mtu")
            return Failure("large packets get no answer") if "TLS" in steps else build_failure("handshake")
        return describe_connection_error(error, self._peer, self._host)

    async def _works_with_small_segments(self) -> bool:
        """Return whether the path works with small segments, and then fails again with full ones."""
        return await self._try(_SMALL_SEGMENT_BYTES) is None and isinstance(await self._try(0), TimeoutError)

    async def _try(self, max_segment: int) -> OSError | None:
        try:
            await self._test(PathReport(), max_segment=max_segment)
        except OSError as error:
            return error
        return None

    async def _find_foreign_issuer(self) -> str:
        """Return the issuer of the certificate that the other end presents, unless that is a member's.

        A failed handshake does not reveal it, so this one verifies nothing. It sends no certificate and no data.
        """
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        try:
            async with self._open(tls) as channel:
                der = channel.transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        except OSError:
            return ""
        try:
            self._dialer.trust.authenticate(der, allow_revoked=True)
        except RemoteError:
            return _format_issuer(der)
        return ""


class _ReaderProtocol(asyncio.Protocol):
    """Feeds a reader. Unlike asyncio's own protocol, it has no future whose exception must be retrieved."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._reader.set_transport(transport)

    def data_received(self, data: bytes) -> None:
        self._reader.feed_data(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._reader.set_exception(exc if isinstance(exc, OSError) else ConnectionResetError("closed by the peer"))


def _format_issuer(der: bytes) -> str:
    """Return a certificate's issuer in quotes, bounded and printable: anybody may have chosen it."""
    try:
        name = x509.load_der_x509_certificate(der).issuer.rfc4514_string()
    except X509_ERRORS:
        return "an unreadable name"
    return '"' + "".join(char if char.isprintable() else "?" for char in name[:_MAX_ISSUER_CHARACTERS]) + '"'
