"""Conversion between configured members and their addresses in the log."""

from appliance.cluster.raft.membership import Membership
from appliance.common.ids import NodeName
from appliance.protocol.members import MemberRecord, parse_address
from appliance.protocol.settings import Cluster, Member


def initial_membership(cluster: Cluster) -> Membership:
    """Return a new cluster's initial membership: all configured members are voters, and BFT mode is enabled."""
    members = sorted(cluster.members.items())
    return Membership(voters={name: member.address for name, member in members}, learners={}, guarded=True)


def resolve_members(membership: Membership, cluster: Cluster) -> dict[NodeName, Member]:
    """Return each member's address. This node's configuration takes precedence, unless the member has a record.

    Raises RemoteError if a leader wrote an invalid address to the log.
    """
    members = {}
    for name in sorted(membership.names):
        has_record = isinstance(membership.entries[name], MemberRecord)
        if name in cluster.members and not has_record:
            members[name] = cluster.members[name]
        else:
            members[name] = parse_address(membership.address(name))
    return members


def check_addresses(membership: Membership) -> None:
    """Raise RemoteError if a member's address is invalid. This ignores the configuration, so all nodes agree."""
    for name in membership.names:
        parse_address(membership.address(name))
