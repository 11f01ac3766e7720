"""Log compaction: paper, 7 (figure 13); thesis, 5."""

from random import Random
from unittest.mock import Mock

import msgspec
import pytest

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import GENESIS, unchained_point
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Index,
    SnapshotOffer,
    Vote,
    decode,
    encode,
)
from appliance.cluster.raft.ready import Ready
from appliance.cluster.raft.snapshot import PersistedLog, Snapshot, decode_snapshot, encode_snapshot
from appliance.cluster.raft.snapshot_fetch import FetchedSnapshots
from appliance.common.errors import RemoteError
from appliance.common.ids import MAX_TERM, Monotonic, Term
from tests.memberships import make_membership
from tests.unit.cluster.raft.harness import (
    T0,
    TIMEOUT,
    RaftCluster,
    cluster_with_leader,
    follow,
    make_append,
    make_entries,
    make_leader,
    make_qc,
    make_raft,
    make_voters,
)


def make_snapshot(index: Index, term: Term, state: bytes = b"state") -> Snapshot:
    return Snapshot(index, term, make_voters(3), {"a": 1}, "a", {}, state)


def propose_entries(cluster: RaftCluster, count: int) -> None:
    cluster.propose("a", *[b"%d" % number for number in range(count)])


def make_follower(log: list[Entry], commit: Index, term: Term) -> Raft:
    """Return core c, following a, with its output discarded."""
    raft = make_raft("c", 3, log, HardState(log[-1].term, commit=commit))
    follow(raft, "a", term)
    raft.ready()
    return raft


def append_replies(ready: Ready) -> list[tuple[bool, Index]]:
    """Return (accepted, index) for each ``AppendEntriesReply``."""
    return [(m.accepted, m.index) for _, m in ready.messages if isinstance(m, AppendEntriesReply)]


def test_compaction_produces_snapshot_and_keeps_trailing_entries() -> None:
    cluster = cluster_with_leader(3)
    propose_entries(cluster, 20)
    a = cluster.nodes["a"]
    a.compact(a.log.commit, b"twenty", keep=5)
    ready = a.ready()
    assert ready.compaction is not None
    chain = a.log.last_point.chain
    assert ready.compaction.snapshot == Snapshot(22, 1, make_voters(3), {"a": 1}, "a", {}, b"twenty", chain)
    assert ready.compaction.start == cluster.nodes["b"].log.point_at(17)
    assert [entry.index for entry in ready.compaction.entries] == [18, 19, 20, 21, 22]
    assert (ready.truncate_from, ready.entries) == (None, ())
    assert a.log.term_at(16) is None
    propose_entries(cluster, 1)
    assert cluster.applied["b"][-1].index == 23


def test_only_applied_entries_can_be_compacted() -> None:
    cluster = cluster_with_leader(1)
    cluster.nodes["a"].propose(b"x", cluster.now)
    with pytest.raises(ValueError, match="committed and applied"):
        cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"", keep=0)
    with pytest.raises(ValueError, match="must cover new entries"):
        make_raft("a", 3).compact(0, b"", keep=0)


def test_slightly_lagging_follower_needs_no_snapshot() -> None:
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    propose_entries(cluster, 5)
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"five", keep=10)
    cluster.down = set()
    cluster.advance(TIMEOUT)
    assert cluster.nodes["c"].log.commit == cluster.nodes["a"].log.commit
    assert cluster.restored == []


def test_follower_behind_compacted_log_gets_snapshot() -> None:
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    propose_entries(cluster, 30)
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"thirty", keep=4)
    propose_entries(cluster, 2)
    cluster.down = set()
    cluster.advance(2 * TIMEOUT)
    assert [(name, installed.index, installed.state) for name, installed in cluster.restored] == [("c", 32, b"thirty")]
    assert [entry.index for entry in cluster.applied["c"]] == [1, 2, 33, 34]
    assert cluster.nodes["c"].log.turns.counts == {"a": 1}


def test_snapshot_offers_are_sent_at_heartbeat_rate() -> None:
    """While the snapshot is in transit, the follower counts as live and is not flooded."""
    cluster = cluster_with_leader(3)
    cluster.down = {"c"}
    propose_entries(cluster, 30)
    a = cluster.nodes["a"]
    a.compact(a.log.commit, b"thirty", keep=0)
    a.ready()
    beats, offers = 0, 0
    for _ in range(30):
        cluster.now = Monotonic(a.next_deadline)
        a.tick(cluster.now)
        beats += 1
        for to, message in a.ready().messages:
            if to == "b":
                a.step("b", AppendEntriesReply(1, True, a.log.last_index, 2), cluster.now)
            elif isinstance(message, SnapshotOffer):
                offers += 1
                a.step("c", AppendEntriesReply(1, True, 2, 2), cluster.now)
    assert a.transfer_leadership(cluster.now, "c"), "it counts as live"
    assert beats - 3 <= offers <= beats


def test_snapshot_offer_triggers_fetch_until_snapshot_is_installed() -> None:
    raft = make_follower(make_entries(1), 1, 2)
    for _ in range(2):
        raft.step("a", SnapshotOffer(2, 10), T0)
        ready = raft.ready()
        assert ready.fetch_from == ("a",)
        assert append_replies(ready) == [(True, 1)]
    raft.install_snapshot("a", make_snapshot(12, 2), T0)
    ready = raft.ready()
    assert ready.compaction is not None
    assert ready.snapshot is not None
    assert ready.hard_state is not None
    assert (ready.compaction.start, ready.compaction.entries) == (unchained_point((2, 12)), ())
    assert (ready.snapshot.state, ready.hard_state.commit) == (b"state", 12)
    assert append_replies(ready) == [(True, 12)]
    raft.step("a", SnapshotOffer(2, 10), T0)
    assert raft.ready().fetch_from == ()


def test_snapshot_from_leader_without_election_qc_is_ignored() -> None:
    raft = make_raft("c", 3)
    raft.step("a", SnapshotOffer(1, 10), T0)
    raft.install_snapshot("a", make_snapshot(12, 1), T0)
    ready = raft.ready()
    assert (ready.fetch_from, ready.compaction, raft.log.commit) == ((), None, 0)


def test_snapshot_of_log_prefix_retains_following_entries() -> None:
    """Figure 13, rule 6."""
    raft = make_follower(make_entries(1, 1, 1, 1), 1, 1)
    raft.install_snapshot("a", make_snapshot(3, 1), T0)
    assert raft.log.last_index == 4
    ready = raft.ready()
    assert ready.compaction is not None
    assert [entry.index for entry in ready.compaction.entries] == [4]
    assert append_replies(ready) == [(True, 3)], "the rest of the log may not match"


def test_reply_to_snapshot_offer_acknowledges_only_committed_entries() -> None:
    """The rest of the log may be a tail that this leader does not have."""
    raft = make_follower(make_entries(1, 1, 1), 2, 2)
    raft.step("a", SnapshotOffer(2, 10), T0)
    assert append_replies(raft.ready()) == [(True, 2)]


def test_snapshot_conflicting_with_log_replaces_whole_log() -> None:
    """Figure 13, rule 7."""
    raft = make_follower(make_entries(1, 2, 2, 2), 1, 3)
    raft.install_snapshot("a", make_snapshot(3, 3), T0)
    assert (raft.log.last_index, raft.log.last_term, raft.log.commit) == (3, 3, 3)


def test_stale_snapshot_or_snapshot_from_non_member_is_ignored() -> None:
    raft = make_follower(make_entries(1, 1, 1), 3, 1)
    raft.install_snapshot("x", make_snapshot(9, 1), T0)
    raft.install_snapshot("a", make_snapshot(2, 1), T0)
    assert raft.ready().compaction is None
    assert raft.log.commit == 3


def test_snapshot_with_later_term_than_leader_is_ignored() -> None:
    """Otherwise the node would follow no leader before that term."""
    raft = make_follower(make_entries(1, 1, 1), 3, 1)
    raft.install_snapshot("a", make_snapshot(9, MAX_TERM), T0)
    follow(raft, "b", 2)


def test_single_byzantine_node_cannot_install_forged_snapshot() -> None:
    """One of four members, possibly the leader, may be Byzantine, so two must return the same snapshot."""
    raft = RaftCluster(4, bft_mode=True).nodes["d"]
    follow(raft, "a", 1)
    raft.step("a", SnapshotOffer(1, 10), T0)
    assert raft.ready().fetch_from in {("a", "b"), ("a", "c")}
    for node, state in [("a", b"false"), ("x", b"false"), ("a", b"false"), ("b", b"true")]:
        raft.install_snapshot(node, make_snapshot(10, 1, state), T0)
        assert raft.ready().snapshot is None
    raft.install_snapshot("c", make_snapshot(10, 1, b"true"), T0)
    restored = raft.ready().snapshot
    assert restored is not None
    assert restored.state == b"true"


def test_snapshots_are_taken_at_deterministic_indices() -> None:
    log = cluster_with_leader(3).nodes["a"].log
    assert [index for index in range(1, 13) if log.is_checkpoint(index, 4)] == [4, 8, 12]


def test_snapshot_conflicting_with_prepared_point_is_ignored() -> None:
    """Otherwise the node could not restore the prepared entries when elected, and would stop with a ValueError."""
    leader, raft = make_leader(3), make_raft("c", 3)
    follow(raft, "a", 1)
    raft.step("a", make_append(raft, *leader.log.entries(1, 2)), T0)
    raft.step("a", make_qc(Vote("held", raft.voters.key, leader.log.last_point), "a", "b"), T0)
    follow(raft, "b", 2)
    raft.install_snapshot("b", make_snapshot(1, 2), T0)
    assert raft.log.commit == 0


def test_append_starting_before_compacted_index_is_accepted() -> None:
    raft = make_follower(make_entries(1, 1, 1, 1), 3, 1)
    raft.compact(raft.log.commit, b"state", keep=1)
    raft.ready()
    assert raft.log.compacted_index == 2
    raft.step("a", AppendEntries(1, GENESIS, raft.voters.key, tuple(make_entries(1, 1, 1, 1, 1))), T0)
    ready = raft.ready()
    assert [entry.index for entry in ready.entries] == [5]
    assert append_replies(ready) == [(True, 5)]
    raft.step("a", AppendEntries(1, GENESIS, raft.voters.key, tuple(make_entries(1))), T0)
    assert append_replies(raft.ready()) == [(True, 1)]


@pytest.mark.parametrize(
    ("persisted", "start", "left"),
    [
        (PersistedLog(make_entries(1, 1)), 0, 2),
        (
            PersistedLog(make_entries(1, 1, 1), GENESIS, make_snapshot(2, 1)),
            0,
            3,
        ),  # crashed between snapshot and log: it is covered
        (PersistedLog(make_entries(1, 1), GENESIS, make_snapshot(5, 1)), 5, 0),  # the log ends before it
        (PersistedLog(make_entries(1, 2, 2), GENESIS, make_snapshot(3, 3)), 3, 0),  # the log contradicts it
        (PersistedLog(make_entries(1, 1, 1)[2:], unchained_point((1, 2)), make_snapshot(2, 1)), 2, 1),
    ],
)
def test_crash_between_snapshot_and_log_write_is_repaired(persisted: PersistedLog, start: Index, left: int) -> None:
    again = persisted.reconciled()
    assert (again.start.index, len(again.entries)) == (start, left)


def test_snapshot_round_trips_and_truncated_encoding_is_rejected() -> None:
    encoded = encode_snapshot(Snapshot(9, 2, make_membership("ab"), {"a": 3}, None, {}, b"\x00" * 50, bytes(32)))
    assert encode_snapshot(decode_snapshot(encoded)) == encoded
    for cut in range(len(encoded)):
        with pytest.raises(RemoteError):
            decode_snapshot(encoded[:cut])


@pytest.mark.parametrize("bad", [Membership({}), Membership({}, {"a": "a"}), Membership({"a": "a"}, {"a": "a"})])
def test_snapshot_with_invalid_membership_is_rejected(bad: Membership) -> None:
    with pytest.raises(RemoteError, match="without a voter"):
        decode_snapshot(encode_snapshot(Snapshot(1, 1, bad, {}, None, {}, b"")))


@pytest.mark.parametrize("text", ["\nleader is mallory", "x" * 1000])
def test_rejection_reason_contains_no_peer_controlled_text(text: str) -> None:
    """A peer could otherwise inject text into the log, and bypass throttling with a new reason each time."""
    point = [0, 0, b""]
    for content in ([text], {text: 1}, text, ["vote", text], ["append", 1, point, b"", [[1, 1, text, b""]]]):
        with pytest.raises(RemoteError) as raised:
            decode(msgspec.msgpack.encode(content))
        assert raised.value.reason == "a malformed consensus message"
        with pytest.raises(RemoteError) as raised:
            decode_snapshot(msgspec.msgpack.encode(content))
        assert raised.value.reason == "a malformed consensus snapshot"
    for index in (7, 2**61):
        with pytest.raises(RemoteError) as raised:
            decode(encode(AppendEntries(2, unchained_point((1, index)), b"", tuple(make_entries(1)))))
        assert raised.value.reason == "entries that are out of sequence"


def test_entries_covered_by_snapshot_are_not_applied_again() -> None:
    cluster = cluster_with_leader(3)
    propose_entries(cluster, 6)
    cluster.nodes["a"].compact(cluster.nodes["a"].log.commit, b"six", keep=3)
    cluster.deliver_all()
    again = cluster.start("a")
    cluster.deliver_all()
    assert [(name, installed.state) for name, installed in cluster.restored] == [("a", b"six")]
    assert (cluster.applied["a"], again.log.turns.last_leader) == ([], "a")


def test_append_overlapping_snapshot_must_match_it() -> None:
    raft = make_follower(make_entries(1, 2, 2), 3, 2)
    raft.compact(raft.log.commit, b"", keep=0)
    conflicting = tuple(Entry(index, 1, "data", b"") for index in range(1, 5))
    with pytest.raises(RemoteError, match="overwrite committed"):
        raft.step("a", AppendEntries(2, GENESIS, raft.voters.key, conflicting), T0)
    assert raft.log.last_index == 3


def test_snapshot_received_before_sender_became_voter_is_not_counted() -> None:
    """Two matching snapshots are needed when one member may be Byzantine."""
    voters = Mock()
    fetched, received = FetchedSnapshots("a", voters, Random(0)), make_snapshot(1, 1)
    voters.latest = Membership(dict.fromkeys("abcd", ""), guarded=True)
    assert not fetched.confirm("e", received)
    voters.latest = Membership(dict.fromkeys("abcde", ""), guarded=True)
    assert not fetched.confirm("b", received)
    assert fetched.confirm("e", received)
