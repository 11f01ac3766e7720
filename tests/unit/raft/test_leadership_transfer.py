"""Leadership transfer (thesis, 3.10), and resignation with leader rotation."""

from appliance.raft.election import COOLDOWN_TIMEOUTS
from appliance.raft.messages import TimeoutNow
from appliance.raft.ready import Role
from appliance.raft.timers import ABSTAIN_TIMEOUTS
from tests.unit.raft.harness import TIMEOUT, Bench, led


def test_transfer_to_named_follower_needs_no_timeout() -> None:
    bench = led(3)
    before = bench.now
    assert bench.nodes["a"].transfer_leadership(bench.now, "c")
    bench.settle()
    assert bench.now == before
    assert bench.nodes["c"].is_established_leader
    assert bench.nodes["c"].term == 2
    assert bench.nodes["a"].role is Role.FOLLOWER


def test_transfer_prefers_node_that_led_least_often() -> None:
    bench = led(3)
    for leader, heir in [("a", "b"), ("b", "c"), ("c", "a"), ("a", "b")]:
        assert bench.nodes[leader].transfer_leadership(bench.now)
        bench.settle()
        assert bench.nodes[heir].is_established_leader
        bench.pass_time(COOLDOWN_TIMEOUTS * TIMEOUT)
    assert bench.nodes["c"].log.turns.counts == {"a": 2, "b": 2, "c": 1}


def test_recent_leader_cannot_regain_leadership_during_cooldown() -> None:
    """Otherwise two members could pass leadership back and forth."""
    bench = led(3)
    b = bench.nodes["b"]
    for leader, heir in ("ab", "ba"):
        assert bench.nodes[leader].transfer_leadership(bench.now, heir)
        bench.settle()
    assert bench.leaders() == {"b"}
    bench.pass_time(COOLDOWN_TIMEOUTS * TIMEOUT)
    assert b.propose(b"x", bench.now) is not None, "the transfer was aborted"
    bench.settle()
    assert b.transfer_leadership(bench.now, "a")
    bench.settle()
    assert bench.leaders() == {"a"}


def test_transfer_in_bft_mode_succeeds_with_four_of_five_nodes() -> None:
    bench = Bench(5, guarded=True)
    bench.stand("a")
    bench.down = {"e"}
    assert bench.nodes["a"].transfer_leadership(bench.now, "c")
    bench.settle()
    assert bench.leaders() == {"c"}


def test_transfer_waits_for_target_to_catch_up_and_blocks_proposals() -> None:
    bench = led(3)
    a = bench.nodes["a"]
    a.propose(b"x", bench.now)  # still in flight, so the target lacks it
    assert a.transfer_leadership(bench.now, "b")
    assert a.propose(b"y", bench.now) is None
    assert not any(isinstance(message, TimeoutNow) for _, _, message in bench.sent)
    bench.settle()
    assert bench.nodes["b"].is_established_leader
    assert b"x" in [entry.data for entry in bench.applied["b"]]


def test_transfer_to_dead_node_times_out_and_leader_continues() -> None:
    bench = led(3)
    a = bench.nodes["a"]
    bench.down = {"b"}
    assert a.transfer_leadership(bench.now, "b")
    assert not a.transfer_leadership(bench.now, "c")
    bench.pass_time(TIMEOUT + 0.01)
    assert a.role is Role.LEADER
    assert a.propose(b"x", bench.now) is not None


def test_transfer_requires_leader_and_valid_target() -> None:
    bench = led(3)
    assert not bench.nodes["b"].transfer_leadership(bench.now)
    assert not bench.nodes["b"].resign(bench.now)
    assert not bench.nodes["a"].transfer_leadership(bench.now, "z")
    assert not bench.nodes["a"].transfer_leadership(bench.now, "a")


def test_timeout_now_from_non_leader_or_stale_term_is_ignored() -> None:
    bench = led(3)
    bench.nodes["b"].step("c", TimeoutNow(1, "b"), bench.now)
    bench.nodes["b"].step("a", TimeoutNow(0, "b"), bench.now)
    assert bench.nodes["b"].role is Role.FOLLOWER


def test_resigned_leader_delays_its_next_campaign() -> None:
    bench = led(3)
    assert bench.nodes["a"].resign(bench.now)
    bench.settle()
    assert bench.nodes["b"].is_established_leader
    assert bench.nodes["a"].next_deadline >= bench.now + ABSTAIN_TIMEOUTS * TIMEOUT


def test_last_voter_campaigns_promptly_despite_recent_resignation() -> None:
    bench = led(2)
    assert bench.nodes["a"].resign(bench.now)
    bench.settle()
    bench.nodes["b"].remove_member("b", bench.now)
    bench.pass_time(3 * TIMEOUT)
    assert bench.nodes["a"].is_established_leader


def test_resigning_leader_steps_down_if_transfer_fails() -> None:
    bench = led(3)
    a, start = bench.nodes["a"], bench.now
    bench.down = {"b"}  # the transferee, by rotation and name
    assert a.resign(start)
    bench.pass_time(TIMEOUT / 2)
    assert a.resign(bench.now)  # a repeated call changes nothing
    bench.pass_time(TIMEOUT / 2 + 0.01)
    assert a.role is Role.FOLLOWER
    bench.pass_time(3 * TIMEOUT)
    assert bench.nodes["c"].is_established_leader
    assert a.term == 2


def test_two_node_cluster_elects_leader_after_resignation_during_outage() -> None:
    bench = led(2)
    bench.down = {"b"}
    assert bench.nodes["a"].resign(bench.now)
    bench.pass_time((ABSTAIN_TIMEOUTS + 4) * TIMEOUT)
    bench.down = set()
    bench.pass_time(6 * TIMEOUT)
    assert any(raft.is_established_leader for raft in bench.nodes.values())


def test_leader_rotation_counts_survive_restart() -> None:
    bench = led(3)
    bench.nodes["a"].transfer_leadership(bench.now)
    bench.settle()
    c = bench.start("c")
    bench.pass_time(TIMEOUT)
    assert c.log.turns.counts == {"a": 1, "b": 1}
