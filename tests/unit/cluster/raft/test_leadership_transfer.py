"""Leadership transfer (thesis, 3.10), and resignation with leader rotation."""

from appliance.cluster.raft.election import COOLDOWN_TIMEOUTS
from appliance.cluster.raft.messages import TimeoutNow
from appliance.cluster.raft.ready import Role
from appliance.cluster.raft.timers import ABSTAIN_TIMEOUTS
from tests.unit.cluster.raft.harness import TIMEOUT, RaftCluster, cluster_with_leader


def test_transfer_to_named_follower_needs_no_timeout() -> None:
    cluster = cluster_with_leader(3)
    before = cluster.now
    assert cluster.nodes["a"].transfer_leadership(cluster.now, "c")
    cluster.deliver_all()
    assert cluster.now == before
    assert cluster.nodes["c"].is_established_leader
    assert cluster.nodes["c"].term == 2
    assert cluster.nodes["a"].role is Role.FOLLOWER


def test_transfer_prefers_node_that_led_least_often() -> None:
    cluster = cluster_with_leader(3)
    for leader, transferee in [("a", "b"), ("b", "c"), ("c", "a"), ("a", "b")]:
        assert cluster.nodes[leader].transfer_leadership(cluster.now)
        cluster.deliver_all()
        assert cluster.nodes[transferee].is_established_leader
        cluster.advance(COOLDOWN_TIMEOUTS * TIMEOUT)
    assert cluster.nodes["c"].log.turns.counts == {"a": 2, "b": 2, "c": 1}


def test_recent_leader_cannot_regain_leadership_during_cooldown() -> None:
    """Otherwise two members could pass leadership back and forth."""
    cluster = cluster_with_leader(3)
    b = cluster.nodes["b"]
    for leader, transferee in ("ab", "ba"):
        assert cluster.nodes[leader].transfer_leadership(cluster.now, transferee)
        cluster.deliver_all()
    assert cluster.leaders() == {"b"}
    cluster.advance(COOLDOWN_TIMEOUTS * TIMEOUT)
    assert b.propose(b"x", cluster.now) is not None, "the transfer was aborted"
    cluster.deliver_all()
    assert b.transfer_leadership(cluster.now, "a")
    cluster.deliver_all()
    assert cluster.leaders() == {"a"}


def test_transfer_in_bft_mode_succeeds_with_four_of_five_nodes() -> None:
    cluster = RaftCluster(5, bft_mode=True)
    cluster.campaign("a")
    cluster.down = {"e"}
    assert cluster.nodes["a"].transfer_leadership(cluster.now, "c")
    cluster.deliver_all()
    assert cluster.leaders() == {"c"}


def test_transfer_waits_for_target_to_catch_up_and_blocks_proposals() -> None:
    cluster = cluster_with_leader(3)
    a = cluster.nodes["a"]
    a.propose(b"x", cluster.now)  # still in flight, so the target lacks it
    assert a.transfer_leadership(cluster.now, "b")
    assert a.propose(b"y", cluster.now) is None
    assert not any(isinstance(message, TimeoutNow) for _, _, message in cluster.sent)
    cluster.deliver_all()
    assert cluster.nodes["b"].is_established_leader
    assert b"x" in [entry.data for entry in cluster.applied["b"]]


def test_transfer_to_dead_node_times_out_and_leader_continues() -> None:
    cluster = cluster_with_leader(3)
    a = cluster.nodes["a"]
    cluster.down = {"b"}
    assert a.transfer_leadership(cluster.now, "b")
    assert not a.transfer_leadership(cluster.now, "c")
    cluster.advance(TIMEOUT + 0.01)
    assert a.role is Role.LEADER
    assert a.propose(b"x", cluster.now) is not None


def test_transfer_requires_leader_and_valid_target() -> None:
    cluster = cluster_with_leader(3)
    assert not cluster.nodes["b"].transfer_leadership(cluster.now)
    assert not cluster.nodes["b"].resign(cluster.now)
    assert not cluster.nodes["a"].transfer_leadership(cluster.now, "z")
    assert not cluster.nodes["a"].transfer_leadership(cluster.now, "a")


def test_timeout_now_from_non_leader_or_stale_term_is_ignored() -> None:
    cluster = cluster_with_leader(3)
    cluster.nodes["b"].step("c", TimeoutNow(1, "b"), cluster.now)
    cluster.nodes["b"].step("a", TimeoutNow(0, "b"), cluster.now)
    assert cluster.nodes["b"].role is Role.FOLLOWER


def test_resigned_leader_delays_its_next_campaign() -> None:
    cluster = cluster_with_leader(3)
    assert cluster.nodes["a"].resign(cluster.now)
    cluster.deliver_all()
    assert cluster.nodes["b"].is_established_leader
    assert cluster.nodes["a"].next_deadline >= cluster.now + ABSTAIN_TIMEOUTS * TIMEOUT


def test_last_voter_campaigns_promptly_despite_recent_resignation() -> None:
    cluster = cluster_with_leader(2)
    assert cluster.nodes["a"].resign(cluster.now)
    cluster.deliver_all()
    cluster.nodes["b"].remove_member("b", cluster.now)
    cluster.advance(3 * TIMEOUT)
    assert cluster.nodes["a"].is_established_leader


def test_resigning_leader_steps_down_if_transfer_fails() -> None:
    cluster = cluster_with_leader(3)
    a, start = cluster.nodes["a"], cluster.now
    cluster.down = {"b"}  # the transferee, by rotation and name
    assert a.resign(start)
    cluster.advance(TIMEOUT / 2)
    assert a.resign(cluster.now)  # a repeated call changes nothing
    cluster.advance(TIMEOUT / 2 + 0.01)
    assert a.role is Role.FOLLOWER
    cluster.advance(3 * TIMEOUT)
    assert cluster.nodes["c"].is_established_leader
    assert a.term == 2


def test_two_node_cluster_elects_leader_after_resignation_during_outage() -> None:
    cluster = cluster_with_leader(2)
    cluster.down = {"b"}
    assert cluster.nodes["a"].resign(cluster.now)
    cluster.advance((ABSTAIN_TIMEOUTS + 4) * TIMEOUT)
    cluster.down = set()
    cluster.advance(6 * TIMEOUT)
    assert any(raft.is_established_leader for raft in cluster.nodes.values())


def test_leader_rotation_counts_survive_restart() -> None:
    cluster = cluster_with_leader(3)
    cluster.nodes["a"].transfer_leadership(cluster.now)
    cluster.deliver_all()
    c = cluster.start("c")
    cluster.advance(TIMEOUT)
    assert c.log.turns.counts == {"a": 1, "b": 1}
