"""Conversion between configured members and their addresses in the log."""

from appliance.cluster.raft.membership import Membership
from appliance.common.ids import NodeName
from appliance.protocol.members import MemberRecord, parse_address
from appliance.protocol.settings import Cluster, Member


def initial_membership(cluster: Cluster) -> Membership:
    """Return a new cluster's initial membership: all configured members are voters, and BFT mode is enabled."""
    return Membership({name: member.address for name, member in sorted(cluster.members.items())}, {}, True)


def resolve_members(membership: Membership, cluster: Cluster) -> dict[NodeName, Member]:
    """Return each member's address. This node's configuration takes precedence, unless the member has a record.

    Raises RemoteError if a leader wrote an invalid address to the log.
    """

    def resolve(name: NodeName) -> Member:
        configured = None if isinstance(membership.entries[name], MemberRecord) else cluster.members.get(name)
        return configured or parse_address(membership.address(name))

    return {name: resolve(name) for name in sorted(membership.names)}


def check_addresses(membership: Membership) -> None:
    """Raise RemoteError if a member's address is invalid. This ignores the configuration, so all nodes agree."""
    for name in membership.names:
        parse_address(membership.address(name))
