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

from appliance.common.errors import OperatorError
from appliance.raft import membership
from appliance.raft.election import COOLDOWN_TIMEOUTS
from appliance.raft.membership import Membership, encode_membership
from appliance.raft.messages import Entry, TimeoutNow
from appliance.raft.ready import Role
from tests.unit.raft.harness import HEARTBEAT, T0, TIMEOUT, accept, core, follow, grant, leading, led, members

# --- transfers --------------------------------------------------------------------------------------------------------


def test_leader_transfer_to_slow_follower() -> None:
    """etcd ``TestLeaderTransferToSlowFollower``: it is brought up to date first."""
    bench = led(3)
    bench.down = {"c"}
    bench.propose("a", b"x")
    bench.pass_time(2 * HEARTBEAT)
    bench.down = set()
    assert bench.nodes["a"].transfer_leadership(bench.now, "c")
    bench.settle()
    assert bench.leaders() == {"a"}
    bench.pass_time(3 * HEARTBEAT)
    assert (bench.leaders(), bench.data("c")) == ({"c"}, [b"x"])


def test_leader_transfer_after_snapshot() -> None:
    """etcd ``TestLeaderTransferAfterSnapshot``: the transferee catches up from a snapshot first."""
    bench = led(3)
    bench.down = {"c"}
    bench.propose("a", *[b"%d" % number for number in range(20)])
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"twenty", keep=0)
    bench.pass_time(3 * HEARTBEAT)
    bench.down = set()
    assert bench.nodes["a"].transfer_leadership(bench.now, "c")
    bench.pass_time(3 * HEARTBEAT)
    assert [name for name, _ in bench.restored] == ["c"]
    assert (bench.leaders(), bench.nodes["c"].is_established_leader) == ({"c"}, True)


def test_leader_transfer_is_aborted_by_higher_term() -> None:
    """etcd ``TestLeaderTransferReceiveHigherTermVote``: a transfer ends with the term."""
    bench = led(3)
    bench.lost = lambda _sender, _to, message: isinstance(message, TimeoutNow)
    bench.nodes["a"].transfer_leadership(bench.now, "b")
    bench.settle()
    bench.stand("c")
    assert (bench.nodes["a"].role, bench.leaders()) == (Role.FOLLOWER, {"c"})
    bench.pass_time(COOLDOWN_TIMEOUTS * TIMEOUT)
    bench.lost = lambda _sender, _to, _message: False
    bench.nodes["c"].transfer_leadership(bench.now, "a")
    bench.settle()
    assert bench.nodes["a"].propose(b"x", bench.now) is not None, "the transfer does not carry over to a later term"


def test_repeated_transfer_request_does_not_extend_timeout() -> None:
    """etcd ``TestLeaderTransferSecondTransferToSameNode``."""
    bench = led(3)
    bench.down = {"c"}
    a, start = bench.nodes["a"], bench.now
    a.transfer_leadership(start, "c")
    bench.pass_time(TIMEOUT / 2)
    assert not a.transfer_leadership(bench.now, "c")
    bench.pass_time(TIMEOUT / 2 + 0.01)
    assert a.propose(b"x", bench.now) is not None


def test_non_member_ignores_timeout_now() -> None:
    """etcd ``TestTransferNonMember``: a removed node does not campaign, even if it is sent votes."""
    raft = core("a", 0, [Entry(1, 1, "members", encode_membership(membership.make_membership("bcd")))])
    follow(raft, "b", 2)
    raft.step("b", TimeoutNow(2, "a"), T0)
    grant(raft, "b", "c")
    assert (raft.role, raft.term) == (Role.FOLLOWER, 2)


# --- members ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pending", [False, True])
def test_new_leader_pending_config(pending: bool) -> None:
    """etcd ``TestNewLeaderPendingConfig``: a new leader commits an inherited change before it accepts another."""
    log = [Entry(1, 1, "members", encode_membership(members(3))), Entry(2, 1, "data", b"")]
    if pending:
        log[1] = Entry(2, 1, "members", encode_membership(Membership(members(3).voters, {"d": ""})))
    raft = leading(3, log)
    with pytest.raises(OperatorError, match="only just elected"):
        raft.remove_member("b", T0)
    accept(raft, "b")
    raft.remove_member("c", T0)
    assert set(raft.log.membership.names) == set("abd" if pending else "ab")


def test_add_node_check_quorum() -> None:
    """etcd ``TestAddNodeCheckQuorum``: adding a voter does not depose the leader; losing that voter does."""
    bench = led(1)
    bench.pass_time(10 * TIMEOUT)
    bench.join("b")
    bench.nodes["a"].add_learner("b", "b", bench.now)
    bench.pass_time(TIMEOUT / 2)
    assert set(bench.nodes["a"].log.membership.voters) == {"a", "b"}
    assert bench.nodes["a"].role is Role.LEADER
    bench.down = {"b"}
    bench.pass_time(TIMEOUT + HEARTBEAT)
    assert bench.nodes["a"].role is not Role.LEADER


def test_remove_learner() -> None:
    """etcd ``TestRemoveLearner``. The last voter can't be removed, even if there are learners."""
    bench = led(1)
    bench.down = {"b"}
    bench.nodes["a"].add_learner("b", "b", bench.now)
    bench.settle()
    with pytest.raises(OperatorError, match="last voter"):
        bench.nodes["a"].remove_member("a", bench.now)
    bench.nodes["a"].remove_member("b", bench.now)
    assert bench.nodes["a"].log.membership == members(1)


def test_commit_after_remove_node() -> None:
    """etcd ``TestCommitAfterRemoveNode``: a node counts toward the quorum until its removal is committed."""
    raft = leading(3)
    accept(raft, "b", "c")
    raft.ready()
    raft.remove_member("c", T0)
    raft.propose(b"hello", T0)
    assert raft.log.commit == 2
    accept(raft, "c")
    assert raft.log.commit == 2, "the remaining voters must have the entry too"
    accept(raft, "b")
    assert [entry.data for entry in raft.ready().committed][-1] == b"hello"
