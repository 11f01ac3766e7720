"""A malicious member and outsiders flood the leader; it stays the leader, and rounds complete."""

import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from appliance.protocol.settings import Rounds
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import TIMESTAMP_LENGTH, NodeProcess, plan
from tests.end_to_end.process.waiting import until

ROUNDS = Rounds(interval_s=1.0, deadline_s=10.0)
"""The hostile member counts as up and trains nothing, so a round may wait for it until the deadline."""
NEW_VERSIONS = 2
MIB = 1024 * 1024
HALF_OPEN_BOUND = 64 + 4 * 4
MEMBER_CONNECTIONS = 3 * 4
EXPECTED_WARNINGS = (
    "unauthenticated clients: too many connections without a member certificate",
    "unauthenticated clients: too many connection attempts from one address",
    "node3: exceeds its rate limit",
    "node3: keeps exceeding its rate limit",
)

StartFlood = Callable[[NodeProcess, NodeProcess], "subprocess.Popen[bytes]"]


@pytest.fixture
def start_flood() -> Iterator[StartFlood]:
    """A factory for attacker processes that are killed after the test."""
    started: list[subprocess.Popen[bytes]] = []

    def start(attacker: NodeProcess, victim: NodeProcess) -> "subprocess.Popen[bytes]":
        flood_log = attacker.folder / "flood.log"
        command = [sys.executable, "-m", "tests.end_to_end.stories.flood", str(attacker.config_path), victim.name]
        with flood_log.open("wb") as log:
            # Normal priority: at a lower one, parallel tests would leave it no CPU time to flood.
            started.append(subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


class Usage:
    """The peak memory and number of file descriptors observed for a process."""

    def __init__(self, pid: int) -> None:
        self._folder = Path("/proc") / str(pid)
        self.memory = 0
        self.descriptors = 0

    def sample(self) -> "Usage":
        resident = re.search(r"^VmRSS:\s+(\d+) kB$", (self._folder / "status").read_text(), re.MULTILINE)
        assert resident is not None
        self.memory = max(self.memory, int(resident[1]) * 1024)
        self.descriptors = max(self.descriptors, len(list((self._folder / "fd").iterdir())))
        return self


@pytest.mark.release
@pytest.mark.alone
def test_rounds_continue_while_member_and_outsiders_flood_leader(
    make_cluster: MakeCluster, start_flood: StartFlood
) -> None:
    cluster = make_cluster(plan(4, rounds=ROUNDS))
    attacker = cluster["node3"]
    cluster.start("node0", "node1", "node2")
    leader = cluster.wait_leader()
    cluster.wait_version(2)
    before = until(leader.status, "the leader responds")
    pids = {node.name: node.pid for node in cluster.running}
    baseline, flooded = Usage(leader.pid).sample(), Usage(leader.pid)

    flood = start_flood(attacker, leader)
    flood_log = attacker.folder / "flood.log"

    def has_logged(warning: str) -> bool:
        flooded.sample()
        return warning in _without_addresses(leader.log())

    for warning in EXPECTED_WARNINGS:
        until(partial(has_logged, warning), f"the leader logs: {warning}", within_s=90)
    version = cluster.latest_version() + NEW_VERSIONS
    until(lambda: flooded.sample() and len(leader.lineage()) > version, "rounds complete in the flood", within_s=60)
    cluster.wait_version(version)
    assert flood.poll() is None, flood_log.read_text()
    reported = flood_log.stat().st_size
    until(lambda: flood_log.stat().st_size > reported, "the flood is still running")
    flooded.sample()
    print(
        f"calm {baseline.memory // MIB} MiB, {baseline.descriptors} descriptors; flooded {flooded.memory // MIB} MiB,"
    )
    print(f"{flooded.descriptors} descriptors; {flood_log.read_text().splitlines()[-1]}")

    after = until(leader.status, "the leader responds")
    assert (after.leader, after.term) == (before.leader, before.term)
    assert {node.name: node.pid for node in cluster.running} == pids
    # A half-open connection holds 256 KiB, another one of a member less than one MiB, and one message 64 MiB at most.
    assert flooded.descriptors <= baseline.descriptors + HALF_OPEN_BOUND + MEMBER_CONNECTIONS + 20
    assert flooded.memory < baseline.memory + 150 * MIB
    for node in cluster.running:
        # The attacker has the key of a member that runs, and the nodes notice that.
        faults = until(node.status, f"{node.name} responds").faults
        assert all(fault.startswith("copy: node3 is running twice") for fault in faults), faults
        assert "Traceback" not in node.log()
        cluster.check_rounds(node.lineage())
        _check_log_throttling(node)
        assert not re.search("mesh: node[012]: ", node.log()), "a correct node was treated as malicious"
    cluster.check_lineages()


def _without_addresses(log: str) -> str:
    return re.sub(r" \(latest: [^)]*\)", "", log)


def _check_log_throttling(node: NodeProcess) -> None:
    times: dict[str, list[datetime]] = {}
    for line in _without_addresses(node.log()).splitlines():
        if "once a minute" in line:
            times.setdefault(line[TIMESTAMP_LENGTH:], []).append(datetime.fromisoformat(line[:TIMESTAMP_LENGTH]))
    for message, timestamps in times.items():
        assert all(later - earlier > timedelta(seconds=59) for earlier, later in pairwise(timestamps)), (
            message,
            timestamps,
        )
