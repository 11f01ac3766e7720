"""Cluster membership, and the checks that reject a change before it reaches consensus."""

import pytest

from appliance.cluster.consensus.addresses import initial_membership
from appliance.cluster.raft.membership import Membership
from appliance.common.errors import OperatorError
from appliance.node.handlers.member_checks import check_addition, is_cluster_member, members_view
from appliance.protocol.settings import Cluster, Member, Privacy
from appliance.sdk.views.members import MembersView
from tests.memberships import make_membership

NODE0, NODE1, NODE2 = Member("10.0.0.1"), Member("10.0.0.2"), Member("10.0.0.3", 8000, 8001)
TRUSTED_SITES = Privacy("sealed", trusted_sites=True)
CURRENT = MembersView({"node0": NODE0, "node1": NODE1}, {"node2": NODE2})


def test_members_view_lists_voters_and_learners_with_addresses() -> None:
    membership = initial_membership(Cluster("c", {"node0": NODE0, "node1": NODE1})).with_learner(
        "node2", "10.0.0.3 8000 8001"
    )
    assert members_view(membership, Cluster("c", {"node0": NODE0})) == CURRENT


def test_joining_node_is_member_once_addition_is_in_its_log() -> None:
    names = ["node0", "node1", "node2"]
    assert not is_cluster_member("node2", names, Membership({})), "it is only configured"
    assert not is_cluster_member("node2", names[:2], make_membership(names[:2])), (
        "it is catching up, and has not reached the entry that adds it"
    )
    assert is_cluster_member("node2", names, make_membership(names[:2]))
    assert is_cluster_member("node2", names, make_membership(names))


def test_removed_node_is_member_until_removal_commits() -> None:
    assert is_cluster_member("node0", ["node1"], make_membership(["node0", "node1"]))
    assert not is_cluster_member("node0", ["node1"], make_membership(["node1"]))


@pytest.mark.parametrize("member", [NODE1, Member("10.0.0.2", 7000, 9)])
def test_addition_with_used_address_is_rejected(member: Member) -> None:
    with pytest.raises(OperatorError, match=r"node9 .* 10\.0\.0\.2, mesh port 7000: node1"):
        check_addition("node9", member, CURRENT)


def test_addition_check_allows_free_address_and_existing_member() -> None:
    check_addition("node9", Member("10.0.0.2", 7010, 7011), CURRENT)
    check_addition("node9", Member("10.0.0.9"), CURRENT)
    check_addition("node1", NODE1, CURRENT)
