"""Scenarios adapted from HashiCorp's ``raft_test.go``, without its clocks and threads.

Covered elsewhere: ``TestRaft_SingleNode``, ``_PreVoteAvoidElectionWithPartition``, ``_NotifyCh``,
``_VotingGrant_WhenLeaderAvailable`` (``test_elections``); ``_TripleNode``, ``_ApplyNonLeader``, ``_AppendEntry``
(``test_replication``); ``_JoinNode``, ``_RemoveFollower``, ``_RemoveLeader``, ``_AddKnownPeer``,
``_RemoveUnknownPeer``, ``_LiveBootstrap`` (``test_membership``); ``_LeadershipTransfer``, ``...InProgress``,
``...PickServer`` (by rotation), ``...WithOneNode``, ``...ToInvalidID``, ``...ToItself``,
``...LeaderRejectsClientRequests`` (``test_leadership_transfer``, ``test_membership``); ``_UserSnapshot``,
``_SendSnapshotFollower``, ``_InstallSnapshot_InvalidPeers`` (``test_snapshots``);
``_LeadershipTransferToBehindServer``, ``_runFollower_State_Transition`` (``test_etcd_*``); ``_StartStop``,
``_AfterShutdown``, ``_ApplyConcurrent``, ``_AutoSnapshot``, ``_CacheLogWithStoreError`` (a failed write stops the node;
``tests/unit/cluster/consensus``).

Not applicable:

- ``_RecoverCluster*``, ``_SnapshotRestore_PeerChange``, ``_UserRestore``, ``_NoRestoreOnStart``: log and membership are
  not edited by hand; ``_HasExistingState``, ``_GetConfigurationNoBootstrap``: only the node reads its directory.
- ``_ApplyConcurrent_Timeout``: the core has no queue; ``_LeadershipTransferStopRightAway``: it has no threads.
- ``_PreVoteMixedCluster``, ``_ProtocolVersion*``: there is one protocol, and it includes PreVote.
- ``_ReloadConfig*``, ``_LogStoreIsMonotonic``, ``_SnapshotRestore_Progress``: specific to that library.
- ``_LeadershipTransferToInvalidAddress``, ``_VoteWithNoIDNoAddr``: the core uses names, not addresses.
- ``_VerifyLeader*``, ``_Barrier``: consensus serves no reads.
"""

import random

import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import unchained_point
from appliance.cluster.raft.membership import decode_membership
from appliance.cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Index,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.snapshot import PersistedLog, Snapshot
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, Term
from appliance.protocol.settings import Consensus
from tests.simulated.raft.keys import VirtualKeys
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    RaftCluster,
    cluster_with_leader,
    follow,
    make_vote_request,
    make_voters,
)


def test_leader_failure_loses_only_unreplicated_entries() -> None:
    """HashiCorp ``TestRaft_LeaderFail``."""
    cluster = cluster_with_leader(3)
    cluster.propose("a", b"test")
    cluster.down = {"a"}
    cluster.nodes["a"].propose(b"fail", cluster.now)
    cluster.advance(4 * TIMEOUT)
    (leader,) = cluster.leaders() - {"a"}
    assert cluster.nodes[leader].term > 1
    cluster.propose(leader, b"apply")
    cluster.down = set()
    cluster.advance(2 * TIMEOUT)
    assert [cluster.data(name) for name in "abc"] == [[b"test", b"apply"]] * 3


def test_lagging_follower_catches_up() -> None:
    """HashiCorp ``TestRaft_BehindFollower``."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.propose("a", *[b"test%d" % number for number in range(100)])
    cluster.advance(TIMEOUT)
    cluster.down = set()
    cluster.advance(2 * TIMEOUT)
    assert cluster.data("c") == [b"test%d" % number for number in range(100)]
    assert (cluster.leaders(), cluster.nodes["a"].term) == ({"a"}, 1)


def test_leader_id_propagated() -> None:
    """HashiCorp ``TestRaft_LeaderID_Propagated``."""
    cluster = cluster_with_leader(5)
    assert {raft.leader for raft in cluster.nodes.values()} == {"a"}
    cluster.nodes["a"].transfer_leadership(cluster.now, "d")
    cluster.advance(2 * HEARTBEAT)
    assert {raft.leader for raft in cluster.nodes.values()} == {"d"}


def test_leader_lease_expire() -> None:
    """HashiCorp ``TestRaft_LeaderLeaseExpire``: when two nodes are partitioned, neither has a leader."""
    cluster = cluster_with_leader(2)
    cluster.cut("a", "b")
    cluster.advance(3 * TIMEOUT)
    assert cluster.leaders() == set()
    assert [raft.leader for raft in cluster.nodes.values()] == [None, None]


# --- members ----------------------------------------------------------------------------------------------------------


def test_all_nodes_apply_same_memberships_in_same_order() -> None:
    """HashiCorp ``TestRaft_JoinNode_ConfigStore``."""
    cluster = cluster_with_leader(1)
    for name in "bc":
        cluster.join(name)
        cluster.nodes["a"].add_learner(name, name, cluster.now)
        cluster.advance(4 * TIMEOUT)
    seen = {
        name: [decode_membership(entry) for entry in applied if entry.kind == "members"]
        for name, applied in cluster.applied.items()
    }
    assert seen["a"] == seen["b"] == seen["c"]
    assert [(set(m.voters), set(m.learners)) for m in seen["a"]] == [
        ({"a"}, set()),
        ({"a"}, {"b"}),
        ({"a", "b"}, set()),
        ({"a", "b"}, {"c"}),
        ({"a", "b", "c"}, set()),
    ]


def test_removed_leader_steps_down_and_cluster_continues() -> None:
    """HashiCorp ``TestRaft_RemoveLeader_NoShutdown``."""
    cluster = cluster_with_leader(3)
    cluster.propose("a", b"before")
    cluster.nodes["a"].remove_member("a", cluster.now)
    cluster.deliver_all()
    assert cluster.nodes["a"].propose(b"after", cluster.now) is None
    cluster.advance(4 * TIMEOUT)
    (leader,) = cluster.leaders()
    assert (leader in "bc", cluster.nodes["a"].role) == (True, Role.FOLLOWER)
    cluster.propose(leader, b"without it")
    assert [set(cluster.nodes[name].log.membership.voters) for name in "abc"] == [{"b", "c"}] * 3
    assert (cluster.data("a"), cluster.data("b")) == ([b"before"], [b"before", b"without it"])


def test_vote_not_granted_when_node_not_in_cluster() -> None:
    """HashiCorp ``TestRaft_VoteNotGranted_WhenNodeNotInCluster``: d was removed, but its log is up to date."""
    cluster = cluster_with_leader(4)
    cluster.nodes["a"].remove_member("d", cluster.now)
    cluster.advance(HEARTBEAT)
    b = cluster.nodes["b"]
    prepared_qc = cluster.disks["b"].state.prepared_qc
    b.step(
        "d", make_vote_request(b, "d", 2, pre_vote=True, prepared_qc=prepared_qc), Monotonic(cluster.now + 2 * TIMEOUT)
    )
    ((_, reply),) = b.ready().messages
    assert isinstance(reply, RequestVoteReply)
    assert not reply.granted


def test_leader_without_quorum_cannot_remove_follower() -> None:
    """HashiCorp ``TestRaft_RemoveFollower_SplitCluster``."""
    cluster = cluster_with_leader(4)
    cluster.cut("a", "c", "d")
    cluster.cut("b", "c", "d")
    cluster.nodes["a"].remove_member("b", cluster.now)
    cluster.advance(3 * TIMEOUT)
    assert cluster.leaders() == set()
    assert all("b" in raft.log.committed_membership.voters for raft in cluster.nodes.values())
    cluster.cuts.clear()
    cluster.advance(4 * TIMEOUT)
    (leader,) = cluster.leaders()
    assert cluster.nodes[leader].is_established_leader


def test_rejoin_follower() -> None:
    """HashiCorp ``TestRaft_ReJoinFollower``: a removed node rejoins with its existing log."""
    cluster = cluster_with_leader(3)
    cluster.propose("a", b"1")
    cluster.nodes["a"].remove_member("c", cluster.now)
    cluster.advance(3 * TIMEOUT)
    cluster.propose("a", b"2")
    assert cluster.data("c") == [b"1"]
    cluster.nodes["a"].add_learner("c", "c", cluster.now)
    cluster.advance(TIMEOUT)
    assert [set(raft.log.membership.voters) for raft in cluster.nodes.values()] == [set("abc")] * 3
    assert (cluster.data("c"), cluster.leaders(), cluster.nodes["a"].term) == ([b"1", b"2"], {"a"}, 1)


def cluster_with_node_in_later_term() -> RaftCluster:
    """Return a cluster in which c won a pre-vote, lost its vote requests in transit, and went down."""
    cluster = cluster_with_leader(3)
    cluster.should_drop = lambda _sender, _to, message: isinstance(message, RequestVote) and not message.is_pre_vote
    cluster.cut("a", "b", "c")
    for name in "bc":
        cluster.nodes[name].on_peer_disconnected("a", cluster.now)
    cluster.campaign("c")
    assert [raft.term for raft in cluster.nodes.values()] == [1, 1, 2]
    cluster.cuts.clear()
    cluster.down = {"c"}
    cluster.advance(TIMEOUT / 2)
    cluster.should_drop = lambda _sender, _to, _message: False
    return cluster


def test_cluster_can_regain_stability_when_non_voter_with_higher_term_joins() -> None:
    """HashiCorp ``TestRaft_ClusterCanRegainStability_WhenNonVoterWithHigherTermJoin``."""
    cluster = cluster_with_node_in_later_term()
    cluster.nodes["a"].remove_member("c", cluster.now)
    cluster.deliver_all()
    cluster.start("c")
    cluster.nodes["a"].add_learner("c", "c", cluster.now)
    cluster.down = set()
    cluster.advance(20 * TIMEOUT)
    (leader,) = cluster.leaders()
    assert set(cluster.nodes[leader].voters.voters) == set("abc")


def test_restarted_follower_finds_leader_without_campaigning() -> None:
    """HashiCorp ``TestRaft_FollowerRemovalNoElection``."""
    cluster = cluster_with_leader(3)
    cluster.propose("a", b"x")
    cluster.down = {"b"}
    cluster.advance(TIMEOUT)
    cluster.start("b")
    cluster.down = set()
    cluster.advance(3 * TIMEOUT)
    assert (cluster.leaders(), cluster.nodes["a"].term, cluster.data("b")) == ({"a"}, 1, [b"x"])
    assert not any(isinstance(message, RequestVote) and sender == "b" for sender, _, message in cluster.sent)


# --- snapshots --------------------------------------------------------------------------------------------------------


def test_snapshot_restore() -> None:
    """HashiCorp ``TestRaft_SnapshotRestore``, ``TestRaft_RestoreSnapshotOnStartup_Monotonic``."""
    cluster = cluster_with_leader(1)
    cluster.propose("a", *[b"test%d" % number for number in range(100)])
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"a hundred", keep=10)
    cluster.deliver_all()
    assert (cluster.disks["a"].start.index, len(cluster.disks["a"].entries)) == (92, 10)
    restarted = cluster.start("a")
    cluster.deliver_all()
    assert [(snapshot.index, snapshot.state) for _, snapshot in cluster.restored] == [(102, b"a hundred")]
    assert (cluster.applied["a"], restarted.log.compacted_index, restarted.log.last_index, restarted.log.commit) == (
        [],
        92,
        102,
        102,
    )


def test_send_snapshot_and_logs_follower() -> None:
    """HashiCorp ``TestRaft_SendSnapshotAndLogsFollower``, ``TestRaft_SendSnapshotFollower``; all have snapshots."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    cluster.propose("a", *[b"test%d" % number for number in range(100)])
    cluster.advance(2 * HEARTBEAT)
    for name in "ab":
        cluster.nodes[name].compact(cluster.nodes[name].log.commit, b"a hundred", keep=10)
    cluster.propose("a", *[b"test%d" % number for number in range(100, 200)])
    cluster.down = set()
    cluster.advance(3 * TIMEOUT)
    assert [(name, snapshot.state) for name, snapshot in cluster.restored] == [("c", b"a hundred")]
    assert cluster.data("c") == [b"test%d" % number for number in range(100, 200)]


# --- transfers --------------------------------------------------------------------------------------------------------


def test_leadership_transfer_with_writes() -> None:
    """HashiCorp ``TestRaft_LeadershipTransferWithWrites``, ``...WithSevenNodes``: accepted writes stay, in order."""
    cluster = cluster_with_leader(7)
    accepted, leader = [], "a"
    for number in range(60):
        data = b"%d" % number
        if number in {20, 40}:
            target = "cf"[number // 20 - 1]
            assert cluster.nodes[leader].transfer_leadership(cluster.now, target)
            assert cluster.nodes[leader].propose(data, cluster.now) is None
            cluster.deliver_all()
            leader = target
        else:
            cluster.propose(leader, data)
            accepted.append(data)
    cluster.advance(TIMEOUT)
    assert cluster.leaders() == {"f"}
    assert [cluster.data(name) for name in "abcdefg"] == [accepted] * 7


def test_leadership_transfer_leader_replication_timeout() -> None:
    """HashiCorp ``TestRaft_LeadershipTransferLeaderReplicationTimeout``."""
    cluster = cluster_with_leader(3)
    cluster.should_drop = lambda _sender, to, message: (
        to == "c" and isinstance(message, AppendEntries) and bool(message.entries)
    )
    cluster.propose("a", b"x")
    assert cluster.nodes["a"].transfer_leadership(cluster.now, "c")
    cluster.advance(TIMEOUT + 0.01)
    assert not any(isinstance(message, TimeoutNow) for _, _, message in cluster.sent)
    assert cluster.nodes["a"].propose(b"y", cluster.now) is not None


def test_leadership_transfer_ignores_nonvoters() -> None:
    """HashiCorp ``TestRaft_LeadershipTransferIgnoresNonvoters``."""
    cluster = cluster_with_leader(1)
    cluster.join("b")
    cluster.should_drop = lambda sender, _to, _message: sender == "b"
    cluster.nodes["a"].add_learner("b", "b", cluster.now)
    cluster.advance(2 * HEARTBEAT)
    assert set(cluster.nodes["a"].log.membership.learners) == {"b"}
    assert not cluster.nodes["a"].transfer_leadership(cluster.now)
    assert not cluster.nodes["a"].transfer_leadership(cluster.now, "b")


# --- the wish list of appendEntries tests at the end of HashiCorp's file ----------------------------------------------


def compacted_follower(term: Term) -> Raft:
    """Return core a with a snapshot up to index 3 (term 1), then entries 4 (committed) to 6 of terms 2, 2 and 3.

    It follows b in the given term.
    """
    log = [Entry(index, term, "data", b"%d" % index) for index, term in ((4, 2), (5, 2), (6, 3))]
    raft = Raft(
        node="a",
        bootstrap=make_voters(1),
        settings=Consensus(),
        hard_state=HardState(3, commit=4),
        persisted=PersistedLog(log, unchained_point((1, 3)), Snapshot(3, 1, make_voters(3), {}, None, {}, b"")),
        random=random.Random(0),
        now=T0,
        keys=VirtualKeys("a"),
    )
    follow(raft, "b", term)
    raft.ready()
    return raft


@pytest.mark.parametrize(
    ("previous", "term", "accepted"),
    [(2, 1, True), (3, 1, True), (3, 2, False), (5, 2, True), (5, 3, False), (6, 3, True), (7, 3, False)],
    ids=["in snapshot", "snapshot end", "snapshot end, wrong term", "in log", "wrong term", "log end", "past the end"],
)
def test_append_entries_previous_entry_check(previous: Index, term: Term, accepted: bool) -> None:
    """HashiCorp's list, "Previous entry check": entries in the snapshot are committed, so they match."""
    raft = compacted_follower(3)
    raft.step("b", AppendEntries(3, unchained_point((term, previous)), raft.voters.key), T0)
    reply = raft.ready().messages[0][1]
    assert isinstance(reply, AppendEntriesReply)
    assert (reply.accepted, reply.index, raft.log.last_index) == (accepted, previous, 6)


@pytest.mark.parametrize(
    ("previous", "terms", "log", "truncated", "saved"),
    [
        (6, (4, 4), [2, 2, 3, 4, 4], None, [7, 8]),
        (4, (2, 3), [2, 2, 3], None, []),
        (5, (3, 4), [2, 2, 3, 4], None, [7]),
        (5, (4, 4), [2, 2, 4, 4], 6, [6, 7]),
        (4, (2, 4), [2, 2, 4], 6, [6]),
        (2, (1, 2, 2, 3, 4), [2, 2, 3, 4], None, [7]),
    ],
    ids=["all new", "all present", "some present, some new", "all conflict", "some conflict", "overlaps snapshot"],
)
def test_append_entries_new_entries(
    previous: Index, terms: tuple[Term, ...], log: list[Term], truncated: Index | None, saved: list[Index]
) -> None:
    """HashiCorp's list, "New entries": matching entries are kept, and conflicting ones are removed."""
    raft = compacted_follower(4)
    new = [Entry(index, term, "data", b"%d" % index) for index, term in enumerate(terms, previous + 1)]
    if 4 in terms:
        position = terms.index(4)
        new[position] = Entry(previous + 1 + position, 4, "leads", b"b")
    before = unchained_point(({2: 1, 4: 2, 5: 2, 6: 3}[previous], previous))
    raft.step("b", AppendEntries(4, before, raft.voters.key, tuple(new)), T0)
    ready = raft.ready()
    assert [entry.term for entry in raft.log.entries(4, 9)] == log
    assert (ready.truncate_from, [entry.index for entry in ready.entries]) == (truncated, saved)


def test_append_entries_conflicting_with_committed_entries_is_rejected() -> None:
    """HashiCorp's list, "Commit index updated properly": nothing committed is ever replaced."""
    raft = compacted_follower(4)
    with pytest.raises(RemoteError, match="overwrite committed"):
        raft.step("b", AppendEntries(4, unchained_point((1, 3)), raft.voters.key, (Entry(4, 4, "leads", b"b"),)), T0)
    assert (raft.log.last_index, raft.log.commit) == (6, 4)
    with pytest.raises(OperatorError):
        raft.remove_member("b", T0)
