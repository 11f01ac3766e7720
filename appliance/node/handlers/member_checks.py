"""Who is a member, and the checks that reject a membership change before it reaches consensus."""

from collections.abc import Collection

from appliance.cluster.consensus.addresses import resolve_members
from appliance.cluster.raft.membership import Membership
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.settings import Cluster, Member
from appliance.sdk.views.members import MembersView


def members_view(membership: Membership, cluster: Cluster) -> MembersView:
    """Return the voters and learners with their addresses."""
    members = resolve_members(membership, cluster)
    return MembersView(
        voters={name: members[name] for name in membership.voters},
        learners={name: members[name] for name in membership.learners},
    )


def is_cluster_member(node: NodeName, latest: Collection[NodeName], committed: Membership) -> bool:
    """Return whether a node is a member. An addition counts once it is in the log, a removal once it is committed.

    ``latest`` holds the members of the newest membership entry, committed or not. While no membership is committed, as
    on a joining node, it holds the configured members, and the result is False.
    """
    if not committed.names:
        return False
    return node in latest or node in committed.names


def check_addition(node: NodeName, member: Member, current: MembersView) -> None:
    """Raise OperatorError if another member already has the new node's address."""
    members = {**current.voters, **current.learners}
    for name, other in members.items():
        has_same_address = member.host == other.host and member.mesh_port == other.mesh_port
        if name != node and has_same_address:
            raise OperatorError(f"{node} can't use {member.host}, mesh port {member.mesh_port}: {name} already does")
