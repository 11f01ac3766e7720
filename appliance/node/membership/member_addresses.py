"""Checks that members can reach each other at the addresses that operators give them. No check queries DNS."""

import ipaddress
import re
from collections.abc import Mapping

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.protocol.settings import Member, is_loopback_host, join_host_port, parse_ip

_HOST_NAME = re.compile(r"(?=.{1,254}$)(\w([\w-]{0,61}\w)?\.)*\w([\w-]{0,61}\w)?\.?", re.ASCII)
_NUMERIC_END = re.compile(r"(.*\.)?(\d+|0x[0-9a-f]*)\.?", re.IGNORECASE)
_BROADCAST = ipaddress.ip_address("255.255.255.255")


def _unmapped_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    address = parse_ip(host)
    return getattr(address, "ipv4_mapped", None) or address


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address, or one of its usual names."""
    return is_loopback_host(str(_unmapped_ip(host) or host)) or host.lower() in {
        "localhost.localdomain",
        "ip6-localhost",
    }


def find_host_error(host: str) -> str:
    """Return why no node could connect to a host, or an empty string."""
    if (address := _unmapped_ip(host)) is not None:
        if not (address.is_unspecified or address.is_multicast or address == _BROADCAST):
            return ""
    elif re.fullmatch(r"([^:/]+|\[.*\]):\d+", host):
        return f"the host {host!r} includes a port; give the port with its own option"
    elif _HOST_NAME.fullmatch(host) and not _NUMERIC_END.fullmatch(host):
        return ""
    return f"the host {host!r} must be an address or hostname that the other nodes can reach"


def find_address_error(members: Mapping[NodeName, Member]) -> str:
    """Return why these members could not all connect to each other, or an empty string."""
    listening = {name: member for name, member in sorted(members.items()) if not member.is_outbound_only}
    owners: dict[tuple[str, int], NodeName] = {}
    for name, member in listening.items():
        if problem := find_host_error(member.host):
            return f"{name}: {problem}"
        host = str(_unmapped_ip(member.host) or member.host.lower().removesuffix("."))
        if (other := owners.setdefault((host.replace("localhost", "127.0.0.1"), member.mesh_port), name)) != name:
            return f"{other} and {name} have the same address, {join_host_port(member.host, member.mesh_port)}"
    local = [name for name, member in listening.items() if is_loopback(member.host)]
    if local and (remote := listening.keys() - local):
        return (
            f"{local[0]} has the loopback address {members[local[0]].host}, which {format_names(remote)} can't reach "
            "from another machine"
        )
    if len(members) > 1 and not listening:
        return "all members are outbound-only; at least one must accept connections, preferably two"
    return ""
