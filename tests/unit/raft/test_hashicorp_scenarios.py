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
``tests/unit/consensus``).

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

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, Term
from appliance.common.settings import Consensus
from appliance.raft.core import Raft
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import unchained_point
from appliance.raft.membership import decode_membership
from appliance.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Index,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from appliance.raft.ready import Role
from appliance.raft.snapshot import PersistedLog, Snapshot
from tests.simulation.raft.keys import VirtualKeys
from tests.unit.raft.harness import HEARTBEAT, T0, TIMEOUT, Bench, follow, led, members, request


def test_leader_failure_loses_only_unreplicated_entries() -> None:
    """HashiCorp ``TestRaft_LeaderFail``."""
    bench = led(3)
    bench.propose("a", b"test")
    bench.down = {"a"}
    bench.nodes["a"].propose(b"fail", bench.now)
    bench.pass_time(4 * TIMEOUT)
    (leader,) = bench.leaders() - {"a"}
    assert bench.nodes[leader].term > 1
    bench.propose(leader, b"apply")
    bench.down = set()
    bench.pass_time(2 * TIMEOUT)
    assert [bench.data(name) for name in "abc"] == [[b"test", b"apply"]] * 3


def test_lagging_follower_catches_up() -> None:
    """HashiCorp ``TestRaft_BehindFollower``."""
    bench = led(3)
    bench.down = {"c"}
    bench.propose("a", *[b"test%d" % number for number in range(100)])
    bench.pass_time(TIMEOUT)
    bench.down = set()
    bench.pass_time(2 * TIMEOUT)
    assert bench.data("c") == [b"test%d" % number for number in range(100)]
    assert (bench.leaders(), bench.nodes["a"].term) == ({"a"}, 1)


def test_leader_id_propagated() -> None:
    """HashiCorp ``TestRaft_LeaderID_Propagated``."""
    bench = led(5)
    assert {raft.leader for raft in bench.nodes.values()} == {"a"}
    bench.nodes["a"].transfer_leadership(bench.now, "d")
    bench.pass_time(2 * HEARTBEAT)
    assert {raft.leader for raft in bench.nodes.values()} == {"d"}


def test_leader_lease_expire() -> None:
    """HashiCorp ``TestRaft_LeaderLeaseExpire``: when two nodes are partitioned, neither has a leader."""
    bench = led(2)
    bench.cut("a", "b")
    bench.pass_time(3 * TIMEOUT)
    assert bench.leaders() == set()
    assert [raft.leader for raft in bench.nodes.values()] == [None, None]


# --- members ----------------------------------------------------------------------------------------------------------


def test_all_nodes_apply_same_memberships_in_same_order() -> None:
    """HashiCorp ``TestRaft_JoinNode_ConfigStore``."""
    bench = led(1)
    for name in "bc":
        bench.join(name)
        bench.nodes["a"].add_learner(name, name, bench.now)
        bench.pass_time(4 * TIMEOUT)
    seen = {
        name: [decode_membership(entry) for entry in applied if entry.kind == "members"]
        for name, applied in bench.applied.items()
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
    bench = led(3)
    bench.propose("a", b"before")
    bench.nodes["a"].remove_member("a", bench.now)
    bench.settle()
    assert bench.nodes["a"].propose(b"after", bench.now) is None
    bench.pass_time(4 * TIMEOUT)
    (leader,) = bench.leaders()
    assert (leader in "bc", bench.nodes["a"].role) == (True, Role.FOLLOWER)
    bench.propose(leader, b"without it")
    assert [set(bench.nodes[name].log.membership.voters) for name in "abc"] == [{"b", "c"}] * 3
    assert (bench.data("a"), bench.data("b")) == ([b"before"], [b"before", b"without it"])


def test_vote_not_granted_when_node_not_in_cluster() -> None:
    """HashiCorp ``TestRaft_VoteNotGranted_WhenNodeNotInCluster``: d was removed, but its log is up to date."""
    bench = led(4)
    bench.nodes["a"].remove_member("d", bench.now)
    bench.pass_time(HEARTBEAT)
    b = bench.nodes["b"]
    proven = bench.disks["b"].state.proof
    b.step("d", request(b, "d", 2, trial=True, proven=proven), Monotonic(bench.now + 2 * TIMEOUT))
    ((_, reply),) = b.ready().messages
    assert isinstance(reply, RequestVoteReply)
    assert not reply.granted


def test_leader_without_quorum_cannot_remove_follower() -> None:
    """HashiCorp ``TestRaft_RemoveFollower_SplitCluster``."""
    bench = led(4)
    bench.cut("a", "c", "d")
    bench.cut("b", "c", "d")
    bench.nodes["a"].remove_member("b", bench.now)
    bench.pass_time(3 * TIMEOUT)
    assert bench.leaders() == set()
    assert all("b" in raft.log.committed_membership.voters for raft in bench.nodes.values())
    bench.cuts.clear()
    bench.pass_time(4 * TIMEOUT)
    (leader,) = bench.leaders()
    assert bench.nodes[leader].is_established_leader


def test_rejoin_follower() -> None:
    """HashiCorp ``TestRaft_ReJoinFollower``: a removed node rejoins with its existing log."""
    bench = led(3)
    bench.propose("a", b"1")
    bench.nodes["a"].remove_member("c", bench.now)
    bench.pass_time(3 * TIMEOUT)
    bench.propose("a", b"2")
    assert bench.data("c") == [b"1"]
    bench.nodes["a"].add_learner("c", "c", bench.now)
    bench.pass_time(TIMEOUT)
    assert [set(raft.log.membership.voters) for raft in bench.nodes.values()] == [set("abc")] * 3
    assert (bench.data("c"), bench.leaders(), bench.nodes["a"].term) == ([b"1", b"2"], {"a"}, 1)


def ahead() -> Bench:
    """Return a cluster in which c won a pre-vote, lost its vote requests in transit, and went down."""
    bench = led(3)
    bench.lost = lambda _sender, _to, message: isinstance(message, RequestVote) and not message.trial
    bench.cut("a", "b", "c")
    for name in "bc":
        bench.nodes[name].on_peer_disconnected("a", bench.now)
    bench.stand("c")
    assert [raft.term for raft in bench.nodes.values()] == [1, 1, 2]
    bench.cuts.clear()
    bench.down = {"c"}
    bench.pass_time(TIMEOUT / 2)
    bench.lost = lambda _sender, _to, _message: False
    return bench


def test_cluster_can_regain_stability_when_non_voter_with_higher_term_joins() -> None:
    """HashiCorp ``TestRaft_ClusterCanRegainStability_WhenNonVoterWithHigherTermJoin``."""
    bench = ahead()
    bench.nodes["a"].remove_member("c", bench.now)
    bench.settle()
    bench.start("c")
    bench.nodes["a"].add_learner("c", "c", bench.now)
    bench.down = set()
    bench.pass_time(20 * TIMEOUT)
    (leader,) = bench.leaders()
    assert set(bench.nodes[leader].voters.voters) == set("abc")


def test_restarted_follower_finds_leader_without_campaigning() -> None:
    """HashiCorp ``TestRaft_FollowerRemovalNoElection``."""
    bench = led(3)
    bench.propose("a", b"x")
    bench.down = {"b"}
    bench.pass_time(TIMEOUT)
    bench.start("b")
    bench.down = set()
    bench.pass_time(3 * TIMEOUT)
    assert (bench.leaders(), bench.nodes["a"].term, bench.data("b")) == ({"a"}, 1, [b"x"])
    assert not any(isinstance(message, RequestVote) and sender == "b" for sender, _, message in bench.sent)


# --- snapshots --------------------------------------------------------------------------------------------------------


def test_snapshot_restore() -> None:
    """HashiCorp ``TestRaft_SnapshotRestore``, ``TestRaft_RestoreSnapshotOnStartup_Monotonic``."""
    bench = led(1)
    bench.propose("a", *[b"test%d" % number for number in range(100)])
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"a hundred", keep=10)
    bench.settle()
    assert (bench.disks["a"].start.index, len(bench.disks["a"].entries)) == (92, 10)
    again = bench.start("a")
    bench.settle()
    assert [(taken.index, taken.state) for _, taken in bench.restored] == [(102, b"a hundred")]
    assert (bench.applied["a"], again.log.compacted_index, again.log.last_index, again.log.commit) == ([], 92, 102, 102)


def test_send_snapshot_and_logs_follower() -> None:
    """HashiCorp ``TestRaft_SendSnapshotAndLogsFollower``, ``TestRaft_SendSnapshotFollower``; all have snapshots."""
    bench = led(3)
    bench.down = {"c"}
    bench.propose("a", *[b"test%d" % number for number in range(100)])
    bench.pass_time(2 * HEARTBEAT)
    for name in "ab":
        bench.nodes[name].compact(bench.nodes[name].log.commit, b"a hundred", keep=10)
    bench.propose("a", *[b"test%d" % number for number in range(100, 200)])
    bench.down = set()
    bench.pass_time(3 * TIMEOUT)
    assert [(name, taken.state) for name, taken in bench.restored] == [("c", b"a hundred")]
    assert bench.data("c") == [b"test%d" % number for number in range(100, 200)]


# --- transfers --------------------------------------------------------------------------------------------------------


def test_leadership_transfer_with_writes() -> None:
    """HashiCorp ``TestRaft_LeadershipTransferWithWrites``, ``...WithSevenNodes``: accepted writes stay, in order."""
    bench = led(7)
    taken, leader = [], "a"
    for number in range(60):
        data = b"%d" % number
        if number in {20, 40}:
            target = "cf"[number // 20 - 1]
            assert bench.nodes[leader].transfer_leadership(bench.now, target)
            assert bench.nodes[leader].propose(data, bench.now) is None
            bench.settle()
            leader = target
        else:
            bench.propose(leader, data)
            taken.append(data)
    bench.pass_time(TIMEOUT)
    assert bench.leaders() == {"f"}
    assert [bench.data(name) for name in "abcdefg"] == [taken] * 7


def test_leadership_transfer_leader_replication_timeout() -> None:
    """HashiCorp ``TestRaft_LeadershipTransferLeaderReplicationTimeout``."""
    bench = led(3)
    bench.lost = lambda _sender, to, message: to == "c" and isinstance(message, AppendEntries) and bool(message.entries)
    bench.propose("a", b"x")
    assert bench.nodes["a"].transfer_leadership(bench.now, "c")
    bench.pass_time(TIMEOUT + 0.01)
    assert not any(isinstance(message, TimeoutNow) for _, _, message in bench.sent)
    assert bench.nodes["a"].propose(b"y", bench.now) is not None


def test_leadership_transfer_ignores_nonvoters() -> None:
    """HashiCorp ``TestRaft_LeadershipTransferIgnoresNonvoters``."""
    bench = led(1)
    bench.join("b")
    bench.lost = lambda sender, _to, _message: sender == "b"
    bench.nodes["a"].add_learner("b", "b", bench.now)
    bench.pass_time(2 * HEARTBEAT)
    assert set(bench.nodes["a"].log.membership.learners) == {"b"}
    assert not bench.nodes["a"].transfer_leadership(bench.now)
    assert not bench.nodes["a"].transfer_leadership(bench.now, "b")


# --- the wish list of appendEntries tests at the end of HashiCorp's file ----------------------------------------------


def compacted(term: Term) -> Raft:
    """Return core a with a snapshot up to index 3 (term 1), then entries 4 (committed) to 6 of terms 2, 2 and 3.

    It follows b in the given term.
    """
    log = [Entry(index, term, "data", b"%d" % index) for index, term in ((4, 2), (5, 2), (6, 3))]
    raft = Raft(
        node="a",
        bootstrap=members(1),
        settings=Consensus(),
        hard_state=HardState(3, commit=4),
        persisted=PersistedLog(log, unchained_point((1, 3)), Snapshot(3, 1, members(3), {}, None, {}, b"")),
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
    raft = compacted(3)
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
    raft = compacted(4)
    new = [Entry(index, term, "data", b"%d" % index) for index, term in enumerate(terms, previous + 1)]
    if 4 in terms:
        place = terms.index(4)
        new[place] = Entry(previous + 1 + place, 4, "leads", b"b")
    before = unchained_point(({2: 1, 4: 2, 5: 2, 6: 3}[previous], previous))
    raft.step("b", AppendEntries(4, before, raft.voters.key, tuple(new)), T0)
    ready = raft.ready()
    assert [entry.term for entry in raft.log.entries(4, 9)] == log
    assert (ready.truncate_from, [entry.index for entry in ready.entries]) == (truncated, saved)


def test_append_entries_conflicting_with_committed_entries_is_rejected() -> None:
    """HashiCorp's list, "Commit index updated properly": nothing committed is ever replaced."""
    raft = compacted(4)
    with pytest.raises(RemoteError, match="overwrite committed"):
        raft.step("b", AppendEntries(4, unchained_point((1, 3)), raft.voters.key, (Entry(4, 4, "leads", b"b"),)), T0)
    assert (raft.log.last_index, raft.log.commit) == (6, 4)
    with pytest.raises(OperatorError):
        raft.remove_member("b", T0)
