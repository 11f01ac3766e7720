"""Peer liveness tracking."""

from appliance.cluster.consensus.peer_liveness import LIVENESS_INTERVALS, PING_INTERVAL_RANGE_S, Liveness
from appliance.common.ids import Monotonic

T0 = Monotonic(100.0)


def test_suspected_silent_peer_counts_as_down_until_its_next_message() -> None:
    liveness = Liveness(["node1", "node2"], T0)
    for peer in ("node1", "node2"):
        liveness.on_received(peer, T0)
    now = Monotonic(T0 + 0.2)
    liveness.suspect("node1", 0.25, now)
    assert liveness.live_peers(now) == {"node1", "node2"}, "its message may only be delayed"
    for _ in range(2):
        liveness.suspect("node1", 0.0, now)
        liveness.suspect("unknown", 0.0, now)
        assert liveness.live_peers(now) == {"node2"}
    liveness.on_received("node1", now)
    assert liveness.live_peers(now) == {"node1", "node2"}
    assert not liveness.live_peers(Monotonic(now + LIVENESS_INTERVALS * PING_INTERVAL_RANGE_S[0] + 0.1))
