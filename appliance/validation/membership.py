"""Validation rules for membership changes."""

from collections.abc import Collection

from appliance.common.ids import NodeName
from appliance.protocol.versioning import SIGNED_CHANGES_VERSION
from appliance.raft.membership import Membership
from appliance.validation.context import Context
from appliance.validation.verdicts import require, wait_for


def validate_membership(new: Membership, context: Context) -> None:
    """Accept the initial membership, or one addition, promotion or removal, or the switch to BFT mode."""
    old, authorized = context.membership, context.studies.authorized
    if context.is_bootstrap:
        # Addresses are not compared: sites may reach a node at different ones, and local configuration has precedence.
        require(new.key == old.key and not new.learners, "the initial members differ from cluster.members")
        return
    require(not context.awaits_protocol, "the cluster's protocol must be committed first")
    needs_signature = context.studies.protocol >= SIGNED_CHANGES_VERSION
    if added := new.names - old.names:
        node = min(added)
        expected = Membership(old.voters, {**old.learners, node: new.address(node)}, old.guarded)
        require(
            not needs_signature or authorized.additions.get(node) == new.address(node), f"no member asked to add {node}"
        )
    elif removed := old.names - new.names:
        node = min(removed)
        expected = Membership(_without(old.voters, node), _without(old.learners, node), old.guarded)
        requested_by = context.studies.removals.get(node, ())
        require(may_remove(node, requested_by, old), f"too few members asked to remove {node}")
    elif promoted := new.voters.keys() & old.learners.keys():
        node = min(promoted)
        expected = old.with_promoted(node)
        require(not needs_signature or node in authorized.promotions, f"{node} has not asked to become a voter")
        is_live = node == context.local.node or node in context.local.live
        wait_for(needs_signature or is_live, f"this node can't reach {node}, which is to become a voter")
    else:
        require(not old.guarded, "it adds, promotes or removes no member")
        expected = Membership(old.voters, old.learners, True)
    require(new == expected, "it is not a single addition, promotion or removal")


def may_remove(node: NodeName, requested_by: Collection[NodeName], membership: Membership) -> bool:
    """Return whether a member may be removed: it asked itself, or f + 1 voters did (one voter, for a learner)."""
    voters = membership.voters.keys() & set(requested_by)
    return node in requested_by or len(voters) > (membership.max_faulty if node in membership.voters else 0)


def _without(addresses: dict[NodeName, str], node: NodeName) -> dict[NodeName, str]:
    return {name: address for name, address in addresses.items() if name != node}
