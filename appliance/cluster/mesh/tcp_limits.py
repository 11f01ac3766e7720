"""Finds the kernel's settings that limit a TCP connection on a path with a long round trip."""

from dataclasses import dataclass
from pathlib import Path

from appliance.common.sizes import format_size

SETTINGS_DIRECTORY = Path("/proc/sys/net/ipv4")
_FULL_FRACTION = 0.45
"""The kernel's overhead takes up to half of a buffer, so a connection that moves this much in a round trip fills it."""
_ADVISED_BUFFER_BYTES = 32 * 2**20
_LONG_ROUND_TRIP_S = 0.05


@dataclass(frozen=True, slots=True)
class Throughput:
    """The rates of one connection in bytes per second, and its round-trip time while it is idle."""

    upload: float
    download: float
    round_trip_s: float


@dataclass(frozen=True, slots=True)
class TcpLimit:
    """A setting that limits a path.

    Attributes:
        setting: the line for ``sysctl.d`` that lifts the limit.
    """

    reason: str
    setting: str


def find_tcp_limits(throughput: Throughput, directory: Path = SETTINGS_DIRECTORY) -> list[TcpLimit]:
    """Return this machine's settings that limit a measured connection; none if the kernel hides its settings."""
    try:
        send_sizes = (directory / "tcp_wmem").read_text().split()
        receive_sizes = (directory / "tcp_rmem").read_text().split()
        congestion_control = (directory / "tcp_congestion_control").read_text().strip()
    except OSError:
        return []

    limits = []
    buffers = (
        ("send", "tcp_wmem", send_sizes, throughput.upload),
        ("receive", "tcp_rmem", receive_sizes, throughput.download),
    )
    for direction, key, (smallest, initial, largest), rate in buffers:
        buffer_bytes = int(largest)
        if rate * throughput.round_trip_s >= _FULL_FRACTION * buffer_bytes:
            advised_bytes = max(_ADVISED_BUFFER_BYTES, 4 * buffer_bytes)
            reason = f"a connection fills this site's {direction} buffer of {format_size(buffer_bytes)}"
            limits.append(TcpLimit(reason, setting=f"net.ipv4.{key} = {smallest} {initial} {advised_bytes}"))

    if congestion_control == "cubic" and throughput.round_trip_s >= _LONG_ROUND_TRIP_S:
        reason = "this site uses CUBIC, which takes seconds to reach its rate with such a round trip"
        limits.append(TcpLimit(reason, setting="net.ipv4.tcp_congestion_control = bbr"))
    return limits
