"""Log replication: paper 5.3, figures 7 and 8, 5.4.2; the prepare and commit phases; the contents of a ``Ready``."""

import contextlib

import pytest

from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.membership import encode_membership
from appliance.cluster.raft.messages import (
    MAX_ENTRY_BYTES,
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
from appliance.cluster.raft.ready import Role
from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic
from tests.simulated.raft.world import MAX_MESSAGE_BYTES, Faults, Simulator
from tests.unit.cluster.raft.harness import (
    HEARTBEAT,
    T0,
    TIMEOUT,
    RaftCluster,
    acknowledge,
    cluster_with_leader,
    follow,
    make_append,
    make_entries,
    make_leader,
    make_qc,
    make_raft,
    make_voters,
)
from tests.unit.cluster.raft.replication_helpers import FIGURE_7


def test_proposal_is_committed_on_all_nodes() -> None:
    cluster = RaftCluster(3)
    cluster.campaign("a")
    assert cluster.nodes["a"].propose(b"x", cluster.now) == (3, 1)
    assert cluster.nodes["b"].propose(b"y", cluster.now) is None
    cluster.deliver_all()
    assert [[entry.kind for entry in log] for log in cluster.applied.values()] == [["leads", "members", "data"]] * 3
    assert [log[-1].data for log in cluster.applied.values()] == [b"x"] * 3


def test_proposal_is_accepted_up_to_max_entry_size() -> None:
    cluster = cluster_with_leader(3)
    with pytest.raises(ValueError, match="262144"):
        cluster.nodes["a"].propose(bytes(MAX_ENTRY_BYTES + 1), cluster.now)
    cluster.propose("a", bytes(MAX_ENTRY_BYTES))
    assert cluster.data("b") == [bytes(MAX_ENTRY_BYTES)]


def test_figure_7_all_followers_converge_on_leader_log() -> None:
    leader = make_entries(1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    cluster = RaftCluster(
        7,
        {"a": leader}
        | {name.translate(str.maketrans("abcdef", "bcdefg")): make_entries(*terms) for name, terms in FIGURE_7.items()},
    )
    a = cluster.nodes["a"]
    for _ in range(3):
        if a.role is not Role.LEADER:
            cluster.campaign("a")
    cluster.advance(TIMEOUT)
    assert a.role is Role.LEADER
    assert {raft.log.last_index for raft in cluster.nodes.values()} == {12}
    assert all(log == cluster.applied["a"] for log in cluster.applied.values())
    # Fast back-off (end of 5.3): a rejection skips a whole term, not one entry.
    rejections = [m for _, to, m in cluster.sent if to == "a" and isinstance(m, AppendEntriesReply) and not m.accepted]
    assert len([r for r in rejections if r.term == a.term]) <= 12


def test_figure_8_old_entry_is_not_committed_by_counting_replicas() -> None:
    """Figure 8 (c): the entry of term 2 is on a majority, and could still be overwritten by one of term 3."""
    raft = make_leader(5, make_entries(1, 2))
    acknowledge(raft, "b", "c", "d", upto=2)
    assert (raft.log.commit, raft.is_established_leader) == (0, False)
    acknowledge(raft, "b", "c")  # (e): with an entry of its own term on a majority, all before it is committed
    assert (raft.log.commit, raft.is_established_leader) == (4, True)


# --- two phases -------------------------------------------------------------------------------------------------------


def test_commit_requires_prepare_quorum_and_commit_quorum() -> None:
    raft = make_leader(5)
    point = raft.log.last_point
    prepare, commit = (Vote(kind, raft.voters.key, point) for kind in ("held", "sure"))
    for name in "bcde":
        raft.step(name, SignedVote(prepare, make_qc(prepare, name).signatures[name]), T0)
    assert raft.log.commit == 0
    raft.step("b", SignedVote(commit, make_qc(commit, "b").signatures["b"]), T0)
    raft.step("b", SignedVote(commit, make_qc(commit, "b").signatures["b"]), T0)
    assert raft.log.commit == 0, "the leader and b are two of five"
    raft.step("c", SignedVote(commit, make_qc(commit, "c").signatures["c"]), T0)
    assert raft.log.commit == point.index


def test_follower_commits_on_commit_qc_without_extra_fsync() -> None:
    leader, raft = make_leader(3), make_raft("b", 3)
    point, key = leader.log.last_point, leader.voters.key
    prepare_qc, commit_qc = make_qc(Vote("held", key, point), "a", "c"), make_qc(Vote("sure", key, point), "a", "c")
    follow(raft, "a", 1)
    raft.step("a", commit_qc, T0)
    assert raft.log.commit == 0, "the follower does not have the entries yet"
    raft.step("a", make_append(leader, *leader.log.entries(1, 2)), T0)
    assert raft.ready().must_sync
    raft.step("a", prepare_qc, T0)
    ready = raft.ready()
    assert (ready.must_sync, ready.committed) == (True, ()), "the prepared point must be durable for later elections"
    raft.step("a", commit_qc, T0)
    ready = raft.ready()
    assert (ready.must_sync, [entry.index for entry in ready.committed]) == (False, [1, 2])


def test_qc_with_too_few_valid_signatures_commits_nothing() -> None:
    leader, raft = make_leader(5), make_raft("b", 5)
    follow(raft, "a", 1)
    raft.step("a", make_append(leader, *leader.log.entries(1, 2)), T0)
    vote = Vote("sure", leader.voters.key, leader.log.last_point)
    forged = make_qc(vote, "a").signatures["a"]
    raft.step("a", make_qc(vote, "a", "c", "x", "y"), T0)
    raft.step("a", QuorumCertificate(vote, dict.fromkeys("abcde", forged)), T0)
    assert raft.log.commit == 0
    raft.step("a", make_qc(vote, "a", "c", "e"), T0)
    assert raft.log.commit == 2


def test_node_that_voted_in_later_term_replicates_but_does_not_sign() -> None:
    """A vote is a promise to the candidate: no earlier leader commits anything with this node's help."""
    cluster = cluster_with_leader(3)
    cluster.cut("a", "b")
    cluster.should_drop = lambda _sender, _to, message: (
        isinstance(message, RequestVoteReply) and not message.is_pre_vote
    )
    for name in "bc":
        cluster.nodes[name].on_peer_disconnected("a", cluster.now)
    cluster.campaign("b")  # c votes for it, and the vote is lost
    assert (cluster.nodes["c"].term, cluster.nodes["b"].role) == (2, Role.CANDIDATE)
    cluster.down = {"b"}
    term_qc = cluster.disks["c"].state.term_qc
    cluster.should_drop = lambda _sender, _to, message: message == term_qc  # else a would transfer leadership
    cluster.advance(HEARTBEAT)
    cluster.sent.clear()
    cluster.propose("a", b"x")
    assert cluster.nodes["c"].log.last_index == 3
    assert not any(sender == "c" and isinstance(message, SignedVote) for sender, _, message in cluster.sent)
    assert cluster.data("a") == []


def test_commits_continue_when_inflight_window_is_full() -> None:
    sim = Simulator(0, 5)
    sim.faults = Faults(delay=0.05)
    assert sim.wait_for(lambda: (name := sim.leader()) is not None and sim.raft(name).is_established_leader, 10)
    leader = sim.leader()
    assert leader is not None
    for _ in range(500):
        sim.call(leader, lambda raft, now: raft.propose(b"x", now))
        sim.run_until(sim.now + 0.002)
    assert sim.raft(leader).log.commit > 300


# --- delayed, duplicated and lost entries -----------------------------------------------------------------------------


def test_delayed_append_does_not_truncate_log() -> None:
    """Figure 2, AppendEntries receiver, rule 3: only an entry that conflicts is deleted."""
    leader, raft = make_leader(3), make_raft("b", 3)
    leader.propose(b"x", T0)
    follow(raft, "a", 1)
    raft.step("a", make_append(leader, *leader.log.entries(1, 3)), T0)
    raft.ready()
    raft.step("a", make_append(leader, *leader.log.entries(1, 1)), T0)
    raft.step("a", make_append(leader, after=1), T0)
    assert raft.log.last_index == 3
    assert raft.ready().truncate_from is None


def test_conflicting_entry_truncates_log() -> None:
    leader, raft = make_leader(3, make_entries(1)), make_raft("b", 3, make_entries(1, 1, 1, 1))
    follow(raft, "a", 2)
    raft.step("a", make_append(leader, *leader.log.entries(2, 2), after=1), T0)
    ready = raft.ready()
    assert (ready.truncate_from, [entry.term for entry in ready.entries], raft.log.last_index) == (2, [2], 2)
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.hard_state.commit) == (2, 0)


def test_lost_entries_are_sent_again() -> None:
    cluster = RaftCluster(3)
    cluster.campaign("a")
    cluster.down = {"c"}
    for number in range(200):
        cluster.propose("a", b"%d" % number + bytes(900))
    cluster.advance(TIMEOUT / 2)
    cluster.down = set()
    cluster.advance(TIMEOUT / 2)
    assert cluster.nodes["c"].log.commit == 202
    assert max(len(encode(message)) for _, _, message in cluster.sent) <= MAX_MESSAGE_BYTES


def test_keep_alive_refers_only_to_acknowledged_entries() -> None:
    """Keep-alives are sent while the leader writes to disk, so that a slow disk causes no election."""
    cluster = cluster_with_leader(3)
    assert cluster.nodes["b"].keep_alive() == []
    a = cluster.nodes["a"]
    a.propose(b"not durable yet", cluster.now)
    cluster.now = Monotonic(cluster.now + TIMEOUT * 0.9)
    for to, message in a.keep_alive():
        assert isinstance(message, AppendEntries)
        assert (message.previous, message.entries) == (a.log.point_at(2), ())
        cluster.nodes[to].step("a", message, cluster.now)
        assert cluster.nodes[to].next_deadline >= cluster.now + TIMEOUT
        assert cluster.nodes[to].log.last_index == 2


def test_reply_for_entries_never_sent_is_rejected() -> None:
    with pytest.raises(RemoteError, match="never sent"):
        make_leader(3).step("b", AppendEntriesReply(1, True, 99, 0), T0)


# --- messages ---------------------------------------------------------------------------------------------------------


def test_batch_contains_at_least_one_entry_and_fits_in_message() -> None:
    large = [Entry(i, 2**61, "data", bytes(MAX_ENTRY_BYTES)) for i in (2**61, 2**61 + 1)]
    assert len(limit_batch(large)) == 1
    assert len(limit_batch(make_entries(*[1] * 2000))) > 500
    message = AppendEntries(2**61, LogPoint(2**61, 2**61 - 1, bytes(32)), bytes(32), limit_batch(large))
    assert len(encode(message)) <= MAX_MESSAGE_BYTES
    assert decode(encode(message)) == message


def test_thousand_signatures_fit_in_one_message() -> None:
    vote = Vote("trial", bytes(32), LogPoint(2**61, 2**61, bytes(32)), 2**61, "n" * 63)
    qc = make_qc(vote, *(f"{number:063}" for number in range(1000)))
    message = RequestVote(2**61, False, 2**61, 2**61, bytes(32), vote.point, qc, qc)
    assert len(encode(message)) <= MAX_MESSAGE_BYTES
    assert decode(encode(message)) == message


@pytest.mark.parametrize("cut", range(40))
def test_decoding_corrupt_message_raises_only_remote_error(cut: int) -> None:
    encoded = encode(AppendEntries(3, GENESIS, bytes(32), (Entry(1, 3, "members", encode_membership(make_voters(3))),)))
    with pytest.raises(RemoteError):
        decode(encoded[: cut * len(encoded) // 40])
    flipped = bytearray(encoded)
    flipped[cut * len(encoded) // 40] ^= 0xFF
    with contextlib.suppress(RemoteError):
        decode(bytes(flipped))
