"""Who belongs to the cluster, and which changes are refused before consensus is asked."""

import pytest

from appliance.common.errors import OperatorError
from appliance.common.settings import Aggregation, Cluster, Member, Privacy, Rounds
from appliance.common.study import Study
from appliance.consensus.addresses import initial_membership
from appliance.node.handlers.requests import check_addition, check_removal, is_cluster_member, members_view
from appliance.operator.views import MembersView
from appliance.raft.membership import Membership, make_membership

NODE0, NODE1, NODE2 = Member("10.0.0.1"), Member("10.0.0.2"), Member("10.0.0.3", 8000, 8001)
TRUST = Privacy(trusted_sites=True)
PRESENT = MembersView({"node0": NODE0, "node1": NODE1}, {"node2": NODE2})


def test_voters_and_learners_are_shown_with_their_places() -> None:
    membership = initial_membership(Cluster("c", {"node0": NODE0, "node1": NODE1})).with_learner(
        "node2", "10.0.0.3 8000 8001"
    )
    assert members_view(membership, Cluster("c", {"node0": NODE0})) == PRESENT


def test_a_node_that_joins_belongs_once_its_log_says_so() -> None:
    here = ["node0", "node1", "node2"]
    assert not is_cluster_member("node2", here, Membership({})), "it is only configured"
    assert not is_cluster_member("node2", here[:2], make_membership(here[:2])), (
        "it catches up, and is not yet where it was added"
    )
    assert is_cluster_member("node2", here, make_membership(here[:2]))
    assert is_cluster_member("node2", here, make_membership(here))


def test_a_node_is_removed_by_a_commit_and_not_before() -> None:
    assert is_cluster_member("node0", ["node1"], make_membership(["node0", "node1"]))
    assert not is_cluster_member("node0", ["node1"], make_membership(["node1"]))


@pytest.mark.parametrize("member", [NODE1, Member("10.0.0.2", 7000, 9)])
def test_two_nodes_in_one_place_are_refused(member: Member) -> None:
    with pytest.raises(OperatorError, match=r"node9 can't be at 10\.0\.0\.., mesh port"):
        check_addition("node9", member, PRESENT)


def test_other_places_are_free_and_a_name_that_is_taken_is_for_consensus_to_refuse() -> None:
    check_addition("node9", Member("10.0.0.2", 7010, 7011), PRESENT)
    check_addition("node9", Member("10.0.0.9"), PRESENT)
    check_addition("node1", NODE1, PRESENT)


def test_a_removal_leaves_as_many_as_each_study_needs_that_trains_or_waits() -> None:
    three = MembersView({"node0": NODE0, "node1": NODE1, "node2": NODE2}, {"node3": Member("10.0.0.4")})
    any_two = Study("any", rounds=Rounds(quorum=2), privacy=TRUST)
    robust = Study("robust", aggregation=Aggregation("median"))
    check_removal("node2", three, [Study("easy", privacy=TRUST), any_two])
    check_removal("node3", three, [robust])  # it does not vote
    told = r"without node2 there would be 2 nodes, and the study robust needs 3 .*: p2pfl-node study stop robust"
    with pytest.raises(OperatorError, match=told):
        check_removal("node2", three, [any_two, robust])
    with pytest.raises(OperatorError, match="there would be 1 nodes, and the study any needs 2"):
        check_removal("node1", PRESENT, [any_two])
