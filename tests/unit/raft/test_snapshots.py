"""Log compaction: paper, 7 (figure 13); thesis, 5."""

from random import Random
from unittest.mock import Mock

import msgspec
import pytest

from appliance.common.errors import RemoteError
from appliance.common.ids import MAX_TERM, Monotonic, Term
from appliance.raft import membership
from appliance.raft.core import Raft
from appliance.raft.hard_state import HardState
from appliance.raft.hash_chain import GENESIS, unchained_point
from appliance.raft.membership import Membership
from appliance.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Index,
    SnapshotOffer,
    Vote,
    decode,
    encode,
)
from appliance.raft.ready import Ready
from appliance.raft.snapshot import PersistedLog, Snapshot, decode_snapshot, encode_snapshot
from appliance.raft.snapshot_fetch import FetchedSnapshots
from tests.unit.raft.harness import T0, TIMEOUT, Bench, appended, core, entries, follow, leading, led, members, signed


def snapshot(index: Index, term: Term, state: bytes = b"state") -> Snapshot:
    return Snapshot(index, term, members(3), {"a": 1}, "a", {}, state)


def fill(bench: Bench, count: int) -> None:
    bench.propose("a", *[b"%d" % number for number in range(count)])


def following(log: list[Entry], commit: Index, term: Term) -> Raft:
    """Return core c, which follows a; what it said so far is gone."""
    raft = core("c", 3, log, HardState(log[-1].term, commit=commit))
    follow(raft, "a", term)
    raft.ready()
    return raft


def answers(ready: Ready) -> list[tuple[bool, Index]]:
    """Return what a core tells its leader: whether the logs are equal up to an entry."""
    return [(m.accepted, m.index) for _, m in ready.messages if isinstance(m, AppendEntriesReply)]


def test_a_compaction_keeps_what_the_entries_amount_to() -> None:
    bench = led(3)
    fill(bench, 20)
    a = bench.nodes["a"]
    a.compact(a.log.commit, b"twenty", keep=5)
    ready = a.ready()
    assert ready.compaction is not None
    chain = a.log.last_point.chain
    assert ready.compaction.snapshot == Snapshot(22, 1, members(3), {"a": 1}, "a", {}, b"twenty", chain)
    assert ready.compaction.start == bench.nodes["b"].log.point_at(17)
    assert [entry.index for entry in ready.compaction.entries] == [18, 19, 20, 21, 22]
    assert (ready.truncate_from, ready.entries) == (None, ())
    assert a.log.term_at(16) is None
    fill(bench, 1)
    assert bench.applied["b"][-1].index == 23


def test_only_what_is_applied_can_be_compacted() -> None:
    bench = led(1)
    bench.nodes["a"].propose(b"x", bench.now)
    with pytest.raises(ValueError, match="all of them applied"):
        bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"", keep=0)
    with pytest.raises(ValueError, match="committed entries"):
        core("a", 3).compact(0, b"", keep=0)


def test_a_follower_that_lags_a_little_needs_no_snapshot() -> None:
    bench = led(3)
    bench.down = {"c"}
    fill(bench, 5)
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"five", keep=10)
    bench.down = set()
    bench.pass_time(TIMEOUT)
    assert bench.nodes["c"].log.commit == bench.nodes["a"].log.commit
    assert bench.restored == []


def test_a_follower_that_lacks_what_is_left_out_gets_the_snapshot() -> None:
    bench = led(3)
    bench.down = {"c"}
    fill(bench, 30)
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"thirty", keep=4)
    fill(bench, 2)
    bench.down = set()
    bench.pass_time(2 * TIMEOUT)
    assert [(name, taken.index, taken.state) for name, taken in bench.restored] == [("c", 32, b"thirty")]
    assert [entry.index for entry in bench.applied["c"]] == [1, 2, 33, 34]
    assert bench.nodes["c"].log.turns.counts == {"a": 1}


def test_offers_go_out_with_heartbeats_and_no_faster() -> None:
    """While the snapshot is on its way the follower counts as live, and is not flooded."""
    bench = led(3)
    bench.down = {"c"}
    fill(bench, 30)
    a = bench.nodes["a"]
    a.compact(a.log.commit, b"thirty", keep=0)
    a.ready()
    beats, offers = 0, 0
    for _ in range(30):
        bench.now = Monotonic(a.next_deadline)
        a.tick(bench.now)
        beats += 1
        for to, message in a.ready().messages:
            if to == "b":
                a.step("b", AppendEntriesReply(1, True, a.log.last_index, 2), bench.now)
            elif isinstance(message, SnapshotOffer):
                offers += 1
                a.step("c", AppendEntriesReply(1, True, 2, 2), bench.now)
    assert a.transfer_leadership(bench.now, "c"), "it counts as live"
    assert beats - 3 <= offers <= beats


def test_an_offer_asks_for_a_snapshot_until_there_is_one() -> None:
    raft = following(entries(1), 1, 2)
    for _ in range(2):
        raft.step("a", SnapshotOffer(2, 10), T0)
        ready = raft.ready()
        assert ready.fetch_from == ("a",)
        assert answers(ready) == [(True, 1)]
    raft.install_snapshot("a", snapshot(12, 2), T0)
    ready = raft.ready()
    assert ready.compaction is not None
    assert ready.snapshot is not None
    assert ready.hard_state is not None
    assert (ready.compaction.start, ready.compaction.entries) == (unchained_point((2, 12)), ())
    assert (ready.snapshot.state, ready.hard_state.commit) == (b"state", 12)
    assert answers(ready) == [(True, 12)]
    raft.step("a", SnapshotOffer(2, 10), T0)
    assert raft.ready().fetch_from == ()


def test_who_has_not_seen_the_votes_obtains_no_snapshot() -> None:
    raft = core("c", 3)
    raft.step("a", SnapshotOffer(1, 10), T0)
    raft.install_snapshot("a", snapshot(12, 1), T0)
    ready = raft.ready()
    assert (ready.fetch_from, ready.compaction, raft.log.commit) == ((), None, 0)


def test_a_snapshot_that_the_log_covers_keeps_the_entries_behind_it() -> None:
    """Figure 13, rule 6."""
    raft = following(entries(1, 1, 1, 1), 1, 1)
    raft.install_snapshot("a", snapshot(3, 1), T0)
    assert raft.log.last_index == 4
    ready = raft.ready()
    assert ready.compaction is not None
    assert [entry.index for entry in ready.compaction.entries] == [4]
    assert answers(ready) == [(True, 3)], "whether the rest agrees is not known"


def test_an_offer_is_answered_with_what_is_committed_only() -> None:
    """The rest of the log may be a tail that this leader does not have."""
    raft = following(entries(1, 1, 1), 2, 2)
    raft.step("a", SnapshotOffer(2, 10), T0)
    assert answers(raft.ready()) == [(True, 2)]


def test_a_snapshot_that_contradicts_the_log_replaces_all_of_it() -> None:
    """Figure 13, rule 7."""
    raft = following(entries(1, 2, 2, 2), 1, 3)
    raft.install_snapshot("a", snapshot(3, 3), T0)
    assert (raft.log.last_index, raft.log.last_term, raft.log.commit) == (3, 3, 3)


def test_a_snapshot_from_elsewhere_or_of_old_is_ignored() -> None:
    raft = following(entries(1, 1, 1), 3, 1)
    raft.install_snapshot("x", snapshot(9, 1), T0)
    raft.install_snapshot("a", snapshot(2, 1), T0)
    assert raft.ready().compaction is None
    assert raft.log.commit == 3


def test_a_snapshot_of_a_later_term_than_its_leaders_is_ignored() -> None:
    """This node would then follow no leader before that term."""
    raft = following(entries(1, 1, 1), 3, 1)
    raft.install_snapshot("a", snapshot(9, MAX_TERM), T0)
    follow(raft, "b", 2)


def test_one_liar_can_give_nobody_a_false_state() -> None:
    """Of four members one may lie, the leader too. So two must have the same snapshot."""
    raft = Bench(4, guarded=True).nodes["d"]
    follow(raft, "a", 1)
    raft.step("a", SnapshotOffer(1, 10), T0)
    assert raft.ready().fetch_from in {("a", "b"), ("a", "c")}
    for node, state in [("a", b"false"), ("x", b"false"), ("a", b"false"), ("b", b"true")]:
        raft.install_snapshot(node, snapshot(10, 1, state), T0)
        assert raft.ready().snapshot is None
    raft.install_snapshot("c", snapshot(10, 1, b"true"), T0)
    restored = raft.ready().snapshot
    assert restored is not None
    assert restored.state == b"true"


def test_all_nodes_make_snapshots_at_the_same_places() -> None:
    log = led(3).nodes["a"].log
    assert [index for index in range(1, 13) if log.is_checkpoint(index, 4)] == [4, 8, 12]


def test_a_snapshot_that_contradicts_what_is_proven_is_ignored() -> None:
    """When this node is elected, it could not bring back what is proven: a ValueError would end it."""
    leader, raft = leading(3), core("c", 3)
    follow(raft, "a", 1)
    raft.step("a", appended(raft, *leader.log.entries(1, 2)), T0)
    raft.step("a", signed(Vote("held", raft.voters.key, leader.log.last_point), "a", "b"), T0)
    follow(raft, "b", 2)
    raft.install_snapshot("b", snapshot(1, 2), T0)
    assert raft.log.commit == 0


def test_an_append_that_begins_before_the_log_does_is_taken() -> None:
    raft = following(entries(1, 1, 1, 1), 3, 1)
    raft.compact(raft.log.commit, b"state", keep=1)
    raft.ready()
    assert raft.log.compacted_index == 2
    raft.step("a", AppendEntries(1, GENESIS, raft.voters.key, tuple(entries(1, 1, 1, 1, 1))), T0)
    ready = raft.ready()
    assert [entry.index for entry in ready.entries] == [5]
    assert answers(ready) == [(True, 5)]
    raft.step("a", AppendEntries(1, GENESIS, raft.voters.key, tuple(entries(1))), T0)
    assert answers(raft.ready()) == [(True, 1)]


@pytest.mark.parametrize(
    ("kept", "start", "left"),
    [
        (PersistedLog(entries(1, 1)), 0, 2),
        (
            PersistedLog(entries(1, 1, 1), GENESIS, snapshot(2, 1)),
            0,
            3,
        ),  # crashed between snapshot and log: it is covered
        (PersistedLog(entries(1, 1), GENESIS, snapshot(5, 1)), 5, 0),  # the log ends before it
        (PersistedLog(entries(1, 2, 2), GENESIS, snapshot(3, 3)), 3, 0),  # the log contradicts it
        (PersistedLog(entries(1, 1, 1)[2:], unchained_point((1, 2)), snapshot(2, 1)), 2, 1),
    ],
)
def test_a_crash_between_snapshot_and_log_is_put_right(kept: PersistedLog, start: Index, left: int) -> None:
    again = kept.reconciled()
    assert (again.start.index, len(again.entries)) == (start, left)


def test_snapshots_come_back_as_they_were_and_rubbish_is_refused() -> None:
    whole = encode_snapshot(
        Snapshot(9, 2, membership.make_membership("ab"), {"a": 3}, None, {}, b"\x00" * 50, bytes(32))
    )
    assert encode_snapshot(decode_snapshot(whole)) == whole
    for cut in range(len(whole)):
        with pytest.raises(RemoteError):
            decode_snapshot(whole[:cut])


@pytest.mark.parametrize("bad", [Membership({}), Membership({}, {"a": "a"}), Membership({"a": "a"}, {"a": "a"})])
def test_a_snapshot_of_a_membership_that_cannot_be_is_refused(bad: Membership) -> None:
    with pytest.raises(RemoteError, match="without a voter, or with a node in both parts"):
        decode_snapshot(encode_snapshot(Snapshot(1, 1, bad, {}, None, {}, b"")))


@pytest.mark.parametrize("words", ["\nleader is mallory", "x" * 1000])
def test_the_reason_of_a_refusal_quotes_nothing_that_a_peer_wrote(words: str) -> None:
    """It would be written into the log; and as a reason of its own each time, as often as the peer likes."""
    place = [0, 0, b""]
    for content in ([words], {words: 1}, words, ["vote", words], ["append", 1, place, b"", [[1, 1, words, b""]]]):
        with pytest.raises(RemoteError) as refused:
            decode(msgspec.msgpack.encode(content))
        assert refused.value.reason == "not a message of consensus"
        with pytest.raises(RemoteError) as refused:
            decode_snapshot(msgspec.msgpack.encode(content))
        assert refused.value.reason == "not a snapshot of consensus"
    for index in (7, 2**61):
        with pytest.raises(RemoteError) as refused:
            decode(encode(AppendEntries(2, unchained_point((1, index)), b"", tuple(entries(1)))))
        assert refused.value.reason == "entries that don't follow one another"


def test_entries_that_a_snapshot_covers_are_never_applied_again() -> None:
    bench = led(3)
    fill(bench, 6)
    bench.nodes["a"].compact(bench.nodes["a"].log.commit, b"six", keep=3)
    bench.settle()
    again = bench.start("a")
    bench.settle()
    assert [(name, taken.state) for name, taken in bench.restored] == [("a", b"six")]
    assert (bench.applied["a"], again.log.turns.last_leader) == ([], "a")


def test_entries_that_reach_over_the_snapshot_must_agree_with_it() -> None:
    raft = following(entries(1, 2, 2), 3, 2)
    raft.compact(raft.log.commit, b"", keep=0)
    lies = tuple(Entry(index, 1, "data", b"") for index in range(1, 5))
    with pytest.raises(RemoteError, match="in the place of others that stand"):
        raft.step("a", AppendEntries(2, GENESIS, raft.voters.key, lies), T0)
    assert raft.log.last_index == 3


def test_what_a_node_gave_before_it_had_a_vote_does_not_count() -> None:
    """It takes two equal snapshots where one member may lie."""
    voters = Mock()
    fetched, given = FetchedSnapshots("a", voters, Random(0)), snapshot(1, 1)
    voters.latest = Membership(dict.fromkeys("abcd", ""), guarded=True)
    assert not fetched.confirm("e", given)
    voters.latest = Membership(dict.fromkeys("abcde", ""), guarded=True)
    assert not fetched.confirm("b", given)
    assert fetched.confirm("e", given)
