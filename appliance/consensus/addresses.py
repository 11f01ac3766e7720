"""Conversion between configured members and their addresses in the log (``"HOST MESH_PORT CONSENSUS_PORT"``)."""

import msgspec

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.settings import Cluster, Member
from appliance.raft.membership import Address, Membership


def initial_membership(cluster: Cluster) -> Membership:
    """Return a new cluster's initial membership: all configured members are voters, and BFT mode is enabled."""
    return Membership({name: member.address for name, member in sorted(cluster.members.items())}, {}, True)


def resolve_members(membership: Membership, cluster: Cluster) -> dict[NodeName, Member]:
    """Return each member's address. This node's configuration takes precedence over the log.

    Raises RemoteError if a leader wrote an invalid address to the log.
    """
    return {
        name: cluster.members.get(name) or _parse_address(membership.address(name)) for name in sorted(membership.names)
    }


def check_addresses(membership: Membership) -> None:
    """Raise RemoteError if a member's address is invalid. This ignores the configuration, so all nodes agree."""
    for name in membership.names:
        _parse_address(membership.address(name))


def _parse_address(address: Address) -> Member:
    match address.split(" "):
        case [host, mesh_port, consensus_port] if mesh_port.isdecimal() and consensus_port.isdecimal():
            fields = {"host": host, "mesh_port": int(mesh_port), "consensus_port": int(consensus_port)}
            try:
                return msgspec.convert(fields, Member)
            except msgspec.ValidationError:
                pass
    raise RemoteError("an invalid member address")
