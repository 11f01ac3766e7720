"""Log replication: paper 5.3, figures 7 and 8, 5.4.2; the prepare and commit phases; the contents of a ``Ready``."""

import contextlib

import pytest

from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic
from appliance.raft.hash_chain import GENESIS
from appliance.raft.membership import encode_membership
from appliance.raft.messages import (
    MAX_ENTRY_BYTES,
    MAX_MESSAGE_BYTES,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    LogPoint,
    QuorumCertificate,
    RequestVote,
    RequestVoteReply,
    SignedVote,
    Vote,
    decode,
    encode,
    limit_batch,
)
from appliance.raft.ready import Role
from tests.simulation.raft.world import Faults, World
from tests.unit.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    Bench,
    accept,
    appended,
    core,
    entries,
    follow,
    leading,
    led,
    members,
    signed,
)


def test_proposal_is_committed_on_all_nodes() -> None:
    bench = Bench(3)
    bench.stand("a")
    assert bench.nodes["a"].propose(b"x", bench.now) == (3, 1)
    assert bench.nodes["b"].propose(b"y", bench.now) is None
    bench.settle()
    assert [[entry.kind for entry in log] for log in bench.applied.values()] == [["leads", "members", "data"]] * 3
    assert [log[-1].data for log in bench.applied.values()] == [b"x"] * 3


def test_proposal_is_accepted_up_to_max_entry_size() -> None:
    bench = led(3)
    with pytest.raises(ValueError, match="262144"):
        bench.nodes["a"].propose(bytes(MAX_ENTRY_BYTES + 1), bench.now)
    bench.propose("a", bytes(MAX_ENTRY_BYTES))
    assert bench.data("b") == [bytes(MAX_ENTRY_BYTES)]


FIGURE_7 = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


def test_figure_7_all_followers_converge_on_leader_log() -> None:
    leader = entries(1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    bench = Bench(
        7,
        {"a": leader}
        | {name.translate(str.maketrans("abcdef", "bcdefg")): entries(*terms) for name, terms in FIGURE_7.items()},
    )
    a = bench.nodes["a"]
    for _ in range(3):
        if a.role is not Role.LEADER:
            bench.stand("a")
    bench.pass_time(TIMEOUT)
    assert a.role is Role.LEADER
    assert {raft.log.last_index for raft in bench.nodes.values()} == {12}
    assert all(log == bench.applied["a"] for log in bench.applied.values())
    # Fast back-off (end of 5.3): a rejection skips a whole term, not one entry.
    refusals = [m for _, to, m in bench.sent if to == "a" and isinstance(m, AppendEntriesReply) and not m.accepted]
    assert len([r for r in refusals if r.term == a.term]) <= 12


def test_figure_8_old_entry_is_not_committed_by_counting_replicas() -> None:
    """Figure 8 (c): the entry of term 2 is on a majority, and could still be overwritten by one of term 3."""
    raft = leading(5, entries(1, 2))
    accept(raft, "b", "c", "d", upto=2)
    assert (raft.log.commit, raft.is_established_leader) == (0, False)
    accept(raft, "b", "c")  # (e): with an entry of its own term on a majority, all before it is committed
    assert (raft.log.commit, raft.is_established_leader) == (4, True)


# --- two phases -------------------------------------------------------------------------------------------------------


def test_commit_requires_prepare_quorum_and_commit_quorum() -> None:
    raft = leading(5)
    mark = raft.log.last_point
    held, sure = (Vote(kind, raft.voters.key, mark) for kind in ("held", "sure"))
    for name in "bcde":
        raft.step(name, SignedVote(held, signed(held, name).signatures[name]), T0)
    assert raft.log.commit == 0
    raft.step("b", SignedVote(sure, signed(sure, "b").signatures["b"]), T0)
    raft.step("b", SignedVote(sure, signed(sure, "b").signatures["b"]), T0)
    assert raft.log.commit == 0, "the leader and b are two of five"
    raft.step("c", SignedVote(sure, signed(sure, "c").signatures["c"]), T0)
    assert raft.log.commit == mark.index


def test_follower_commits_on_commit_qc_without_extra_fsync() -> None:
    leader, raft = leading(3), core("b", 3)
    mark, key = leader.log.last_point, leader.voters.key
    proven, committed = signed(Vote("held", key, mark), "a", "c"), signed(Vote("sure", key, mark), "a", "c")
    follow(raft, "a", 1)
    raft.step("a", committed, T0)
    assert raft.log.commit == 0, "the follower does not have the entries yet"
    raft.step("a", appended(leader, *leader.log.entries(1, 2)), T0)
    assert raft.ready().must_sync
    raft.step("a", proven, T0)
    ready = raft.ready()
    assert (ready.must_sync, ready.committed) == (True, ()), "the prepared point must be durable for later elections"
    raft.step("a", committed, T0)
    ready = raft.ready()
    assert (ready.must_sync, [entry.index for entry in ready.committed]) == (False, [1, 2])


def test_qc_with_too_few_valid_signatures_commits_nothing() -> None:
    leader, raft = leading(5), core("b", 5)
    follow(raft, "a", 1)
    raft.step("a", appended(leader, *leader.log.entries(1, 2)), T0)
    claim = Vote("sure", leader.voters.key, leader.log.last_point)
    forged = signed(claim, "a").signatures["a"]
    raft.step("a", signed(claim, "a", "c", "x", "y"), T0)
    raft.step("a", QuorumCertificate(claim, dict.fromkeys("abcde", forged)), T0)
    assert raft.log.commit == 0
    raft.step("a", signed(claim, "a", "c", "e"), T0)
    assert raft.log.commit == 2


def test_node_that_voted_in_later_term_replicates_but_does_not_sign() -> None:
    """A vote is a promise to the candidate: no earlier leader commits anything with this node's help."""
    bench = led(3)
    bench.cut("a", "b")
    bench.lost = lambda _sender, _to, message: isinstance(message, RequestVoteReply) and not message.trial
    for name in "bc":
        bench.nodes[name].on_peer_disconnected("a", bench.now)
    bench.stand("b")  # c votes for it, and the vote is lost
    assert (bench.nodes["c"].term, bench.nodes["b"].role) == (2, Role.CANDIDATE)
    bench.down = {"b"}
    risen = bench.disks["c"].state.risen
    bench.lost = lambda _sender, _to, message: message == risen  # else a would transfer leadership
    bench.pass_time(HEARTBEAT)
    bench.sent.clear()
    bench.propose("a", b"x")
    assert bench.nodes["c"].log.last_index == 3
    assert not any(sender == "c" and isinstance(message, SignedVote) for sender, _, message in bench.sent)
    assert bench.data("a") == []


def test_commits_continue_when_inflight_window_is_full() -> None:
    world = World(0, 5)
    world.faults = Faults(delay=0.05)
    assert world.run_till(lambda: (name := world.leader()) is not None and world.raft(name).is_established_leader, 10)
    leader = world.leader()
    assert leader is not None
    for _ in range(500):
        world.ask(leader, lambda raft, now: raft.propose(b"x", now))
        world.run_until(world.now + 0.002)
    assert world.raft(leader).log.commit > 300


# --- delayed, duplicated and lost entries -----------------------------------------------------------------------------


def test_delayed_append_does_not_truncate_log() -> None:
    """Figure 2, AppendEntries receiver, rule 3: only an entry that conflicts is deleted."""
    leader, raft = leading(3), core("b", 3)
    leader.propose(b"x", T0)
    follow(raft, "a", 1)
    raft.step("a", appended(leader, *leader.log.entries(1, 3)), T0)
    raft.ready()
    raft.step("a", appended(leader, *leader.log.entries(1, 1)), T0)
    raft.step("a", appended(leader, after=1), T0)
    assert raft.log.last_index == 3
    assert raft.ready().truncate_from is None


def test_conflicting_entry_truncates_log() -> None:
    leader, raft = leading(3, entries(1)), core("b", 3, entries(1, 1, 1, 1))
    follow(raft, "a", 2)
    raft.step("a", appended(leader, *leader.log.entries(2, 2), after=1), T0)
    ready = raft.ready()
    assert (ready.truncate_from, [entry.term for entry in ready.entries], raft.log.last_index) == (2, [2], 2)
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.hard_state.commit) == (2, 0)


def test_lost_entries_are_sent_again() -> None:
    bench = Bench(3)
    bench.stand("a")
    bench.down = {"c"}
    for number in range(200):
        bench.propose("a", b"%d" % number + bytes(900))
    bench.pass_time(TIMEOUT / 2)
    bench.down = set()
    bench.pass_time(TIMEOUT / 2)
    assert bench.nodes["c"].log.commit == 202
    assert max(len(encode(message)) for _, _, message in bench.sent) <= MAX_MESSAGE_BYTES


def test_keep_alive_refers_only_to_acknowledged_entries() -> None:
    """Keep-alives are sent while the leader writes to disk, so that a slow disk causes no election."""
    bench = led(3)
    assert bench.nodes["b"].keep_alive() == []
    a = bench.nodes["a"]
    a.propose(b"not durable yet", bench.now)
    bench.now = Monotonic(bench.now + TIMEOUT * 0.9)
    for to, message in a.keep_alive():
        assert isinstance(message, AppendEntries)
        assert (message.previous, message.entries) == (a.log.point_at(2), ())
        bench.nodes[to].step("a", message, bench.now)
        assert bench.nodes[to].next_deadline >= bench.now + TIMEOUT
        assert bench.nodes[to].log.last_index == 2


def test_reply_for_entries_never_sent_is_rejected() -> None:
    with pytest.raises(RemoteError, match="never sent"):
        leading(3).step("b", AppendEntriesReply(1, True, 99, 0), T0)


# --- messages ---------------------------------------------------------------------------------------------------------


def test_batch_contains_at_least_one_entry_and_fits_in_message() -> None:
    large = [Entry(i, 2**61, "data", bytes(MAX_ENTRY_BYTES)) for i in (2**61, 2**61 + 1)]
    assert len(limit_batch(large)) == 1
    assert len(limit_batch(entries(*[1] * 2000))) > 500
    message = AppendEntries(2**61, LogPoint(2**61, 2**61 - 1, bytes(32)), bytes(32), limit_batch(large))
    assert len(encode(message)) <= MAX_MESSAGE_BYTES
    assert decode(encode(message)) == message


def test_thousand_signatures_fit_in_one_message() -> None:
    claim = Vote("trial", bytes(32), LogPoint(2**61, 2**61, bytes(32)), 2**61, "n" * 63)
    proof = signed(claim, *(f"{number:063}" for number in range(1000)))
    message = RequestVote(2**61, False, 2**61, 2**61, bytes(32), claim.mark, proof, proof)
    assert len(encode(message)) <= MAX_MESSAGE_BYTES
    assert decode(encode(message)) == message


@pytest.mark.parametrize("cut", range(40))
def test_decoding_corrupt_message_raises_only_remote_error(cut: int) -> None:
    whole = encode(AppendEntries(3, GENESIS, bytes(32), (Entry(1, 3, "members", encode_membership(members(3))),)))
    with pytest.raises(RemoteError):
        decode(whole[: cut * len(whole) // 40])
    flipped = bytearray(whole)
    flipped[cut * len(whole) // 40] ^= 0xFF
    with contextlib.suppress(RemoteError):
        decode(bytes(flipped))
