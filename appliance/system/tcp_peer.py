"""Finds the local user at the other end of a loopback TCP connection, in the kernel's socket tables.

The netlink interface ``sock_diag`` would need no search, but the packaged unit does not allow its address family.
"""

import socket
import sys
from pathlib import Path

Address = tuple[str, int]
"""An IPv4 address and a port."""

_TABLES = Path("/proc/self/net")
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"
_ADDRESS_PREFIXES = {"tcp": b"", "tcp6": _IPV4_MAPPED_PREFIX}
"""A dual-stack client, such as Java's, reaches an IPv4 listener with an IPv6 socket."""
_UID_COLUMN = 7
_INODE_COLUMN = 9
_ATTEMPTS = 3
"""The kernel lists a table page by page, and can skip a socket if others close in between."""


def find_client_uid(client: Address, server: Address) -> int | None:
    """Return the user who created a client's socket; None if it is closed, or is in another network namespace.

    This blocks for a time that grows with the machine's number of sockets. Raises OSError if the tables can't be read.
    """
    for _ in range(_ATTEMPTS):
        for table, prefix in _ADDRESS_PREFIXES.items():
            addresses = f" {_format_address(client, prefix)} {_format_address(server, prefix)} "
            columns = _find_row(_TABLES / table, addresses.encode())
            if columns is None:
                continue
            if int(columns[_INODE_COLUMN]) == 0:
                return None  # the table lists a closed socket as root's
            return int(columns[_UID_COLUMN])
    return None


def _find_row(table: Path, addresses: bytes) -> list[bytes] | None:
    if not table.exists():
        return None  # the kernel has no IPv6

    with table.open("rb") as rows:
        for row in rows:
            if addresses in row:
                return row.split()
    return None


def _format_address(address: Address, prefix: bytes) -> str:
    """Return an address as the tables have it: in hexadecimal, with each 32-bit word in the machine's byte order."""
    host, port = address
    packed = prefix + socket.inet_aton(host)
    words = [int.from_bytes(packed[start : start + 4], sys.byteorder) for start in range(0, len(packed), 4)]
    digits = "".join(f"{word:08X}" for word in words)
    return f"{digits}:{port:04X}"
