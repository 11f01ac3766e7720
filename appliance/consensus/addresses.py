"""Where a member is reached, as consensus carries it: host, mesh port and consensus port, in one short text."""

import msgspec

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.settings import Cluster, Member
from appliance.raft.membership import Membership, Place


def membership_of(cluster: Cluster) -> Membership:
    """Return the membership that a new cluster begins with: all its members vote, and some of them may lie."""
    return Membership({name: member.place for name, member in sorted(cluster.members.items())}, {}, True)


def members_of(membership: Membership, cluster: Cluster) -> dict[NodeName, Member]:
    """Return where each member is reached. What this node's own configuration says of a member counts more.

    Raises RemoteError if the log has a place that is not valid: a leader wrote it.
    """
    return {name: cluster.members.get(name) or _member_of(membership.place(name)) for name in sorted(membership.names)}


def check_places(membership: Membership) -> None:
    """Raise RemoteError if a member's place is not valid. Configurations don't count, so all nodes decide the same."""
    for name in membership.names:
        _member_of(membership.place(name))


def _member_of(place: Place) -> Member:
    match place.split(" "):
        case [host, mesh_port, consensus_port] if mesh_port.isdecimal() and consensus_port.isdecimal():
            fields = {"host": host, "mesh_port": int(mesh_port), "consensus_port": int(consensus_port)}
            try:
                return msgspec.convert(fields, Member)
            except msgspec.ValidationError:
                pass
    raise RemoteError("a member's address that is not valid")
