"""Tests the path to a peer step by step, and names the cause of a failure.

A probe is an HTTP request on an authenticated connection. Its body is padding, and it asks for padding in return.
"""

import asyncio
import contextlib
import math
import re
import ssl
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from http import HTTPStatus

from aiohttp import web
from cryptography import x509

from appliance.cluster.mesh.dialer import HandshakeTimeoutError, TlsDialer, describe_connection_error
from appliance.cluster.mesh.tcp_limits import TcpLimit, Throughput, find_tcp_limits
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
"""The limit on the padding of a request, and on the padding of its response."""
REPLY_TIMEOUT_S = 5.0
_PADDING_TIMEOUT_S = 30.0
_REPLY_BYTES_HEADER = "p2pfl-reply-bytes"
_BYTE_COUNT = re.compile(r"[0-9]{1,7}")
_STATUS_CODE = slice(9, 12)
"""The position of the code in a status line, such as ``HTTP/1.1 200 OK``."""
_CHECKING_HEADER = "p2pfl-checking"
_LARGE_BYTES = 20_000
"""More than two jumbo frames."""
_SMALL_SEGMENT_BYTES = 536
"""The segment size that every IPv4 path must carry (RFC 9293, 3.7.1)."""
_ROUND_TRIP_SAMPLES = 3
_MEASURE_ROUND_TRIPS = 20
"""About half of them pass in slow start."""
_MIN_MEASURE_S = 1.0
_MAX_MEASURE_S = 4.0
_LONG_PATH_S = 0.005
_MAX_SHORT_PATH_BYTES = 8 * 2**20
_MAX_LONG_PATH_BYTES = 64 * 2**20
_PIPELINED_ROUND_TRIPS = 6
"""The unanswered probes hold the bytes of this many round trips at the mean rate so far, so that the rate can grow."""
_MAX_PIPELINED = 24
_MAX_ISSUER_CHARACTERS = 120


def get_probe_sizes(request: web.BaseRequest) -> tuple[int, int]:
    """Return the bytes of padding in a probe, and in the reply that it asks for. Raises RemoteError if invalid."""
    sent = request.content_length
    wanted_text = request.headers.get(_REPLY_BYTES_HEADER, "")
    if sent is not None and _BYTE_COUNT.fullmatch(wanted_text):
        wanted = int(wanted_text)
        if max(sent, wanted) <= MAX_PROBE_BYTES:
            return sent, wanted
    raise RemoteError("sent a malformed or oversized probe")


async def answer_probe(request: web.BaseRequest, *, is_checking: bool = False) -> web.Response:
    """Discard a probe's padding, and reply with the padding that it asks for. Raises RemoteError.

    Args:
        is_checking: whether ``check --peers`` is answering, rather than a running node.
    """
    _, wanted = get_probe_sizes(request)
    try:
        async with asyncio.timeout(_PADDING_TIMEOUT_S):
            while await request.content.readany():
                pass
    except TimeoutError:
        raise RemoteError("stopped in the middle of a probe") from None

    headers = {_CHECKING_HEADER: "1"} if is_checking else None
    return web.Response(body=bytes(wanted), headers=headers)


@dataclass
class PathReport:
    """The result of probing a peer.

    Attributes:
        steps: the steps that passed, each with what it found.
        failure: why the next step failed; None if the path works.
        is_checking: whether ``check --peers`` has answered, rather than a running node.
        limits: this site's kernel settings that limit the throughput.
    """

    steps: dict[str, str] = field(default_factory=dict)
    failure: Failure | None = None
    is_checking: bool = False
    limits: list[TcpLimit] = field(default_factory=list)


class _Channel:
    """An HTTP connection for probes."""

    def __init__(self, reader: asyncio.StreamReader, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.is_checking = False
        self._reader = reader

    async def exchange(self, sent: int, wanted: int, seconds: float) -> int:
        """Send ``sent`` and receive ``wanted`` bytes of padding, and return the HTTP status. Raises OSError."""
        self._send(sent, wanted)
        return await self._receive(wanted, seconds)

    def _send(self, sent: int, wanted: int) -> None:
        headers = f"Host: peer\r\nContent-Length: {sent}\r\n{_REPLY_BYTES_HEADER}: {wanted}"
        request_head = f"POST {PROBE_PATH} HTTP/1.1\r\n{headers}\r\n\r\n"
        self.transport.write(request_head.encode() + bytes(sent))

    async def _receive(self, wanted: int, seconds: float) -> int:
        try:
            async with asyncio.timeout(seconds):
                head = await self._reader.readuntil(b"\r\n\r\n")
                status = int(head[_STATUS_CODE])
                if status == HTTPStatus.OK:
                    await self._reader.readexactly(wanted)
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ValueError):
            raise ConnectionResetError("closed by the peer") from None

        self.is_checking = _CHECKING_HEADER.encode() in head.lower()
        return status

    async def _receive_success(self, wanted: int) -> None:
        status = await self._receive(wanted, _PADDING_TIMEOUT_S)
        if status != HTTPStatus.OK:
            raise ConnectionResetError(f"HTTP status {status}")

    async def measure(self) -> Throughput:
        """Measure the round-trip time, and then the rate in each direction. Raises OSError."""
        loop = asyncio.get_running_loop()
        round_trip_s = math.inf
        for _ in range(_ROUND_TRIP_SAMPLES):
            started_at = loop.time()
            self._send(sent=0, wanted=0)
            await self._receive_success(wanted=0)
            round_trip_s = min(round_trip_s, loop.time() - started_at)

        upload = await self._measure_rate(round_trip_s, is_upload=True)
        download = await self._measure_rate(round_trip_s, is_upload=False)
        return Throughput(upload=upload, download=download, round_trip_s=round_trip_s)

    async def _measure_rate(self, round_trip_s: float, *, is_upload: bool) -> float:
        """Return the rate of the second half of the bytes, which leaves out slow start.

        The sizes double, so that a slow link is done as soon as a fast one. The probes are pipelined, because a probe
        that waits for the previous reply would measure the round trip instead of the link.
        """
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        duration_s = min(max(_MEASURE_ROUND_TRIPS * round_trip_s, _MIN_MEASURE_S), _MAX_MEASURE_S)
        max_bytes = _MAX_LONG_PATH_BYTES if round_trip_s >= _LONG_PATH_S else _MAX_SHORT_PATH_BYTES

        pending: deque[int] = deque()
        total = 0
        progress = [(total, started_at)]
        window = 0.0
        while True:
            size = min(total + _LARGE_BYTES, MAX_PROBE_BYTES)
            is_over = total + sum(pending) >= max_bytes or loop.time() >= started_at + duration_s
            has_room = len(pending) < _MAX_PIPELINED and sum(pending) <= window
            if has_room and not is_over:
                pending.append(size)
                if is_upload:
                    self._send(sent=size, wanted=0)
                else:
                    self._send(sent=0, wanted=size)
                continue
            if not pending:
                break

            wanted = 0 if is_upload else pending[0]
            await self._receive_success(wanted)
            total += pending.popleft()
            progress.append((total, loop.time()))
            mean_rate = total / (loop.time() - started_at)
            window = _PIPELINED_ROUND_TRIPS * round_trip_s * mean_rate

        first_half, halfway_at = max(point for point in progress if point[0] <= total / 2)
        return (total - first_half) / (loop.time() - halfway_at)


class PathProbe:
    """Probes the path to one peer."""

    def __init__(self, dialer: TlsDialer, peer: NodeName, member: Member) -> None:
        self._dialer = dialer
        self._peer = peer
        self._member = member
        self._host, self._port = dialer.tcp.get_address(peer, member)
        self._proxy = dialer.tcp.get_proxy(self._host, self._port)

    async def run(self, throughput_lock: asyncio.Lock | None = None) -> PathReport:
        """Test the path. If ``throughput_lock`` is given, also measure the throughput while holding the lock."""
        report = PathReport()
        try:
            if self._proxy is None:
                addresses = await self._dialer.tcp.resolve(self._host, self._port)
                ips = [socket_address[0] for _, _, _, _, socket_address in addresses]
                distinct_ips = dict.fromkeys(ips)
                report.steps["name"] = ", ".join(distinct_ips)
            await self._test(report, throughput_lock)
        except OSError as error:
            report.failure = await self._explain(error, report)
        return report

    @contextlib.asynccontextmanager
    async def _open(self, tls: ssl.SSLContext, max_segment: int = 0) -> AsyncIterator[_Channel]:
        reader = asyncio.StreamReader()
        protocol = _ReaderProtocol(reader)
        transport = await self._dialer.connect(self._peer, self._member, tls, protocol, max_segment=max_segment)
        try:
            yield _Channel(reader, transport)
        finally:
            transport.abort()

    def _note_connected(self, report: PathReport) -> None:
        if self._proxy is None:
            report.steps["TCP"] = "connected"
        else:
            report.steps["proxy"] = f"{self._proxy.address} has resolved the name, and connected"

    def _note_throughput(self, report: PathReport, throughput: Throughput) -> None:
        upload = format_rate(throughput.upload)
        download = format_rate(throughput.download)
        round_trip_ms = 1000 * throughput.round_trip_s
        report.steps["throughput"] = f"{upload} to it, {download} from it; round trip {round_trip_ms:.0f} ms"
        if self._proxy is None:  # otherwise, this site's TCP connection ends at the proxy
            report.limits = find_tcp_limits(throughput)

    async def _test(
        self, report: PathReport, throughput_lock: asyncio.Lock | None = None, max_segment: int = 0
    ) -> None:
        """Connect, exchange padding, and add each step that passes to the report. Raises OSError."""
        steps = report.steps
        tls = self._dialer.get_context(self._peer, ALPN_HTTP)
        async with self._open(tls, max_segment) as channel:
            self._note_connected(report)

            # In TLS 1.3, only the first response shows that the peer accepts this node's certificate.
            status = await channel.exchange(sent=0, wanted=0, seconds=REPLY_TIMEOUT_S)
            report.is_checking = channel.is_checking
            issuer = _format_issuer(get_peer(channel.transport).certificate)
            steps["TLS"] = f"issued by {issuer}"

            if status == HTTPStatus.FORBIDDEN:
                steps["throughput"] = "not measurable until this node is a member"
            elif status != HTTPStatus.OK:
                report.failure = Failure(f"it answers a probe with HTTP status {status}")
            else:
                await channel.exchange(sent=_LARGE_BYTES, wanted=0, seconds=REPLY_TIMEOUT_S)
                await channel.exchange(sent=0, wanted=_LARGE_BYTES, seconds=REPLY_TIMEOUT_S)
                steps["large packets"] = "arrive in both directions"

                if throughput_lock is not None:
                    async with throughput_lock:
                        throughput = await channel.measure()
                    self._note_throughput(report, throughput)

    async def _explain(self, error: OSError, report: PathReport) -> Failure:
        """Return the cause of the error that ended a test. Finding the cause may take further connections."""
        # ``_test`` notes the connection only after the TLS handshake.
        was_open = "TCP" in report.steps or "proxy" in report.steps

        # A TLS 1.2 server may reject the handshake by closing the connection, without an alert.
        if isinstance(error, ssl.SSLError | ConnectionResetError):
            self._note_connected(report)
            if not was_open:
                if issuer := await self._find_foreign_issuer():
                    return build_failure("issuer", node=self._peer, issuer=issuer)
        elif isinstance(error, HandshakeTimeoutError):
            self._note_connected(report)
            return await self._explain_stall(report)
        elif isinstance(error, TimeoutError) and was_open:
            return await self._explain_stall(report)

        return describe_connection_error(error, self._peer, self._host)

    async def _explain_stall(self, report: PathReport) -> Failure:
        """Return the cause of a timeout after TCP had connected."""
        if "large packets" in report.steps:
            return Failure("the transfer stalls")

        has_passed_tls = "TLS" in report.steps
        # Small packets have passed, but large packets have not. A test with small segments can't confirm this behind a
        # proxy, which chooses the segment size towards the peer.
        if has_passed_tls and self._proxy is not None:
            return build_failure("mtu")
        if await self._works_with_small_segments():
            return build_failure("mtu")
        if has_passed_tls:
            return Failure("large packets get no answer")
        return build_failure("handshake")

    async def _works_with_small_segments(self) -> bool:
        """Return whether the path works with small segments, and then times out again with full segments."""
        small_segments_error = await self._find_test_error(max_segment=_SMALL_SEGMENT_BYTES)
        if small_segments_error is not None:
            return False
        full_segments_error = await self._find_test_error(max_segment=0)
        return isinstance(full_segments_error, TimeoutError)

    async def _find_test_error(self, max_segment: int) -> OSError | None:
        """Test the path with this limit on the segment size (0 for no limit). Return the error, or None on success."""
        try:
            await self._test(PathReport(), max_segment=max_segment)
        except OSError as error:
            return error
        return None

    async def _find_foreign_issuer(self) -> str:
        """Return the issuer of the other end's certificate; "" if the certificate is trusted or can't be obtained.

        A failed handshake does not reveal the issuer, so this handshake verifies nothing. It sends no certificate and
        no data.
        """
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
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
        if isinstance(exc, OSError):
            self._reader.set_exception(exc)
        else:
            self._reader.set_exception(ConnectionResetError("closed by the peer"))


def _format_issuer(der: bytes) -> str:
    """Return a certificate's issuer in quotes, bounded and printable: anybody may have chosen it."""
    try:
        name = x509.load_der_x509_certificate(der).issuer.rfc4514_string()
    except X509_ERRORS:
        return "an unreadable name"

    shortened = name[:_MAX_ISSUER_CHARACTERS]
    printable = "".join(char if char.isprintable() else "?" for char in shortened)
    return f'"{printable}"'
