"""Logging of peer faults: each fault at most once a minute, and a limited number of faults per peer."""

import pytest

from appliance.cluster.mesh.misbehaviour_log import UNAUTHENTICATED, PeerFaultLog
from appliance.common.ids import Monotonic


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> Monotonic:
        return Monotonic(self.now)


def test_each_fault_is_logged_once_per_minute_per_peer(caplog: pytest.LogCaptureFixture) -> None:
    clock = Clock()
    fault_log = PeerFaultLog(clock)
    for now in (0.0, 1.0, 59.0, 60.0):
        clock.now = now
        for peer in ("node1", "node2"):
            fault_log.warn(peer, "is slow")
    assert [record.getMessage() for record in caplog.records] == [
        f"mesh: {peer}: is slow; if this persists, read the log of {peer} (logged at most once a minute)"
        for peer in ("node1", "node2")
    ] * 2


def test_unauthenticated_clients_are_throttled_as_one_peer(caplog: pytest.LogCaptureFixture) -> None:
    fault_log = PeerFaultLog(Clock())
    for number in range(1000):
        fault_log.warn(UNAUTHENTICATED, "bad handshake", f"192.0.2.{number % 250}")
    assert [record.getMessage() for record in caplog.records] == [
        "mesh: unauthenticated clients (latest: 192.0.2.0): bad handshake; if this persists, block their access to the "
        "mesh port in the firewall (logged at most once a minute)"
    ]


def test_distinct_faults_are_capped_per_peer_without_affecting_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    fault_log = PeerFaultLog(Clock())
    for number in range(1000):
        fault_log.warn("hostile", f"format version {number} is unknown")
    fault_log.warn("node1", "is slow")
    assert len(caplog.records) == 31
    assert "node1" in caplog.records[-1].getMessage()
