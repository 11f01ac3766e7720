"""Checks that members can reach each other at the addresses that operators give them. No check queries DNS."""

import ipaddress
import re
from collections.abc import Mapping

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.protocol.settings import Member, is_loopback_host, join_host_port, parse_ip

_HOST_NAME = re.compile(r"(?=.{1,254}$)(\w([\w-]{0,61}\w)?\.)*\w([\w-]{0,61}\w)?\.?", re.ASCII)
"""Up to 254 characters: labels of 1 to 63 characters with dots between them, and an optional final dot."""
_NUMERIC_END = re.compile(r"(.*\.)?(\d+|0x[0-9a-f]*)\.?", re.IGNORECASE)
"""A name whose last label is a decimal or hexadecimal number, as in a mistyped IPv4 address."""
_HOST_WITH_PORT = re.compile(r"([^:/]+|\[.*\]):\d+")
_LOOPBACK_ALIASES = {"localhost.localdomain", "ip6-localhost"}
_BROADCAST = ipaddress.ip_address("255.255.255.255")


def _unmapped_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, and convert an IPv4-mapped IPv6 address to IPv4. Return None for a host name."""
    address = parse_ip(host)
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


def _canonical_host(host: str) -> str:
    """Return the spelling by which hosts are compared."""
    address = _unmapped_ip(host)
    if address is None:
        spelling = host.lower().removesuffix(".")
    else:
        spelling = str(address)
    return spelling.replace("localhost", "127.0.0.1")


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address, or one of its usual names."""
    address = _unmapped_ip(host)
    if address is not None:
        return is_loopback_host(str(address))
    return is_loopback_host(host) or host.lower() in _LOOPBACK_ALIASES


def find_host_error(host: str) -> str:
    """Return why no node could connect to a host, or an empty string."""
    unreachable = f"the host {host!r} must be an address or hostname that the other nodes can reach"
    address = _unmapped_ip(host)
    if address is not None:
        if address.is_unspecified or address.is_multicast or address == _BROADCAST:
            return unreachable
        return ""

    if _HOST_WITH_PORT.fullmatch(host):
        return f"the host {host!r} includes a port; give the port with its own option"
    if not _HOST_NAME.fullmatch(host) or _NUMERIC_END.fullmatch(host):
        return unreachable
    return ""


def find_address_error(members: Mapping[NodeName, Member]) -> str:
    """Return why these members could not all connect to each other, or an empty string."""
    listening = {name: member for name, member in sorted(members.items()) if not member.is_outbound_only}
    owners: dict[tuple[str, int], NodeName] = {}
    for name, member in listening.items():
        if problem := find_host_error(member.host):
            return f"{name}: {problem}"

        endpoint = (_canonical_host(member.host), member.mesh_port)
        if endpoint in owners:
            address = join_host_port(member.host, member.mesh_port)
            return f"{owners[endpoint]} and {name} have the same address, {address}"
        owners[endpoint] = name

    local = [name for name, member in listening.items() if is_loopback(member.host)]
    remote = listening.keys() - local
    if local and remote:
        name = local[0]
        return (
            f"{name} has the loopback address {members[name].host}, which {format_names(remote)} can't reach "
            "from another machine"
        )

    if len(members) > 1 and not listening:
        return "all members are outbound-only; at least one must accept connections, preferably two"
    return ""
