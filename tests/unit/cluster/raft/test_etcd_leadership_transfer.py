"""Leadership transfer and membership tests adapted from etcd's ``raft_test.go`` and ``testdata``.

Covered elsewhere: ``TestLeaderTransferToUpToDateNode``, ``...WithCheckQuorum``, ``...ToSelf``,
``...ToNonExistingNode``, ``...Timeout``, ``...IgnoreProposal``, ``...SecondTransferToAnotherNode`` (rejected here; all
in ``test_leadership_transfer``); ``TestStepConfig``, ``TestStepIgnoreConfig``, ``TestAddNode``, ``TestAddLearner``,
``TestRemoveNode``, ``confchange_v1_*.txt`` (``test_membership``).

Not applicable:

- ``TestLeaderTransferToUpToDateNodeFromFollower``: followers don't forward; callers contact the leader.
- ``TestLeaderTransferBack``: a transfer can't be cancelled, and ends within an election timeout.
- ``TestLeaderTransferDemoteNode``, ``TestLeaderTransferRemoveNode``: no membership changes during a transfer.
- ``TestReadOnly*``, ``TestRaftFreesReadOnlyMem``: consensus serves no reads.
- ``TestConfChange*CheckBeforeCampaign``: a membership takes effect when it is committed, applied or not.
- ``confchange_v2_*.txt``, ``confchange_disable_validation.txt``: no joint consensus.
"""

import pytest

from appliance.cluster.raft.election import COOLDOWN_TIMEOUTS
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import Entry, TimeoutNow
from appliance.cluster.raft.ready import Role
from appliance.common.errors import OperatorError
from tests.memberships import make_membership
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    acknowledge,
    cluster_with_leader,
    follow,
    grant_votes,
    make_leader,
    make_raft,
    make_voters,
)

# --- transfers --------------------------------------------------------------------------------------------------------


def test_leader_transfer_to_slow_follower() -> None:
    """etcd ``TestLeaderTransferToSlowFollower``: it is brought up to date first."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.propose("a", b"x")
    cluster.advance(2 * HEARTBEAT)
    cluster.down = set()
    assert cluster.nodes["a"].transfer_leadership(cluster.now, "c")
    cluster.deliver_all()
    assert cluster.leaders() == {"a"}
    cluster.advance(3 * HEARTBEAT)
    assert (cluster.leaders(), cluster.data("c")) == ({"c"}, [b"x"])


def test_leader_transfer_after_snapshot() -> None:
    """etcd ``TestLeaderTransferAfterSnapshot``: the transferee catches up from a snapshot first."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.propose("a", *[b"%d" % number for number in range(20)])
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"twenty", keep=0)
    cluster.advance(3 * HEARTBEAT)
    cluster.down = set()
    assert cluster.nodes["a"].transfer_leadership(cluster.now, "c")
    cluster.advance(3 * HEARTBEAT)
    assert [name for name, _ in cluster.restored] == ["c"]
    assert (cluster.leaders(), cluster.nodes["c"].is_established_leader) == ({"c"}, True)


def test_leader_transfer_is_aborted_by_higher_term() -> None:
    """etcd ``TestLeaderTransferReceiveHigherTermVote``: a transfer ends with the term."""
    cluster = cluster_with_leader(3)
    cluster.should_drop = lambda _sender, _to, message: isinstance(message, TimeoutNow)
    cluster.nodes["a"].transfer_leadership(cluster.now, "b")
    cluster.deliver_all()
    cluster.campaign("c")
    assert (cluster.nodes["a"].role, cluster.leaders()) == (Role.FOLLOWER, {"c"})
    cluster.advance(COOLDOWN_TIMEOUTS * TIMEOUT)
    cluster.should_drop = lambda _sender, _to, _message: False
    cluster.nodes["c"].transfer_leadership(cluster.now, "a")
    cluster.deliver_all()
    assert cluster.nodes["a"].propose(b"x", cluster.now) is not None, "the transfer does not carry over to a later term"


def test_repeated_transfer_request_does_not_extend_timeout() -> None:
    """etcd ``TestLeaderTransferSecondTransferToSameNode``."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    a, start = cluster.nodes["a"], cluster.now
    a.transfer_leadership(start, "c")
    cluster.advance(TIMEOUT / 2)
    assert not a.transfer_leadership(cluster.now, "c")
    cluster.advance(TIMEOUT / 2 + 0.01)
    assert a.propose(b"x", cluster.now) is not None


def test_non_member_ignores_timeout_now() -> None:
    """etcd ``TestTransferNonMember``: a removed node does not campaign, even if it is sent votes."""
    raft = make_raft("a", 0, [Entry(1, 1, "members", encode_membership(make_membership("bcd")))])
    follow(raft, "b", 2)
    raft.step("b", TimeoutNow(2, "a"), T0)
    grant_votes(raft, "b", "c")
    assert (raft.role, raft.term) == (Role.FOLLOWER, 2)


# --- members ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pending", [False, True])
def test_new_leader_pending_config(pending: bool) -> None:
    """etcd ``TestNewLeaderPendingConfig``: a new leader commits an inherited change before it accepts another."""
    log = [Entry(1, 1, "members", encode_membership(make_voters(3))), Entry(2, 1, "data", b"")]
    if pending:
        log[1] = Entry(2, 1, "members", encode_membership(Membership(make_voters(3).voters, {"d": ""})))
    raft = make_leader(3, log)
    with pytest.raises(OperatorError, match="only just elected"):
        raft.remove_member("b", T0)
    acknowledge(raft, "b")
    raft.remove_member("c", T0)
    assert set(raft.log.membership.names) == set("abd" if pending else "ab")


def test_add_node_check_quorum() -> None:
    """etcd ``TestAddNodeCheckQuorum``: adding a voter does not depose the leader; losing that voter does."""
    cluster = cluster_with_leader(1)
    cluster.advance(10 * TIMEOUT)
    cluster.join("b")
    cluster.nodes["a"].add_learner("b", "b", cluster.now)
    cluster.advance(TIMEOUT / 2)
    assert set(cluster.nodes["a"].log.membership.voters) == {"a", "b"}
    assert cluster.nodes["a"].role is Role.LEADER
    cluster.down = {"b"}
    cluster.advance(TIMEOUT + HEARTBEAT)
    assert cluster.nodes["a"].role is not Role.LEADER


def test_remove_learner() -> None:
    """etcd ``TestRemoveLearner``. The last voter can't be removed, even if there are learners."""
    cluster = cluster_with_leader(1)
    cluster.down = {"b"}
    cluster.nodes["a"].add_learner("b", "b", cluster.now)
    cluster.deliver_all()
    with pytest.raises(OperatorError, match="last voter"):
        cluster.nodes["a"].remove_member("a", cluster.now)
    cluster.nodes["a"].remove_member("b", cluster.now)
    assert cluster.nodes["a"].log.membership == make_voters(1)


def test_commit_after_remove_node() -> None:
    """etcd ``TestCommitAfterRemoveNode``: a node counts toward the quorum until its removal is committed."""
    raft = make_leader(3)
    acknowledge(raft, "b", "c")
    raft.ready()
    raft.remove_member("c", T0)
    raft.propose(b"hello", T0)
    assert raft.log.commit == 2
    acknowledge(raft, "c")
    assert raft.log.commit == 2, "the remaining voters must have the entry too"
    acknowledge(raft, "b")
    assert [entry.data for entry in raft.ready().committed][-1] == b"hello"
