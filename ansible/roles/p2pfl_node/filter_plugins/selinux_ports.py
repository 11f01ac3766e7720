"""Finds the ports that the policy in ``packaging/selinux/p2pfl_node.te`` does not let the node use."""

from collections.abc import Callable, Iterable

BIND_TYPES = ("p2pfl_node_port_t", "http_port_t")
CONNECT_TYPES = (*BIND_TYPES, "http_cache_port_t", "squid_port_t")


def ports_to_label(
    listing: Iterable[str], own: int, peers: Iterable[int], udp: Iterable[int]
) -> list[dict[str, str | int]]:
    """Return the protocol and number of each port that needs a label. ``listing`` is from ``semanage port -l``."""
    needs = [("tcp", int(own), BIND_TYPES)]
    needs += [("tcp", int(port), CONNECT_TYPES) for port in peers]
    needs += [("udp", int(port), BIND_TYPES[:1]) for port in udp]
    rows = [line.replace(",", " ").split() for line in listing if line.strip()]

    missing = set()
    for protocol, port, types in needs:
        ranges = [text.split("-") for row in rows if row[0] in types and row[1] == protocol for text in row[2:]]
        if not any(int(bounds[0]) <= port <= int(bounds[-1]) for bounds in ranges):
            missing.add((protocol, port))
    return [{"protocol": protocol, "port": port} for protocol, port in sorted(missing)]


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"p2pfl_node_ports_to_label": ports_to_label}
