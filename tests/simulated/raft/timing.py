"""Measures failover time and the rate of spurious elections, for several settings and networks.

``python -m tests.simulated.raft.timing`` prints a Markdown table; all times are virtual.
"""

import argparse
import math
import statistics
from dataclasses import dataclass

from appliance.cluster.raft.ready import Role
from appliance.protocol.settings import Consensus
from tests.simulated.raft.world import Faults, Simulator

SECONDS_PER_HOUR = 3600.0


@dataclass(frozen=True, slots=True)
class Network:
    """A network profile. One-way delays are uniformly distributed up to ``delay``."""

    name: str
    delay: float
    loss: float

    @property
    def faults(self) -> Faults:
        return Faults(loss=self.loss, delay=self.delay, disk=0.005)


LAN = Network("LAN: 1 ms", 0.001, 0.0)
SLOW = Network("50 ms, 2 % loss", 0.05, 0.02)
WAN = Network("150 ms, 2 % loss", 0.15, 0.02)
BAD = Network("300 ms, 5 % loss", 0.3, 0.05)

CASES = [
    (Consensus(), LAN),
    (Consensus(), SLOW),
    (Consensus(heartbeat_interval_s=0.3, election_timeout_s=1.5), WAN),
    (Consensus(heartbeat_interval_s=0.6, election_timeout_s=3.0), BAD),
]


def failover(seed: int, settings: Consensus, faults: Faults) -> float:
    """Return the virtual seconds from a leader's crash to a new established leader, with five nodes."""
    sim = Simulator(seed, 5, settings)
    sim.faults = faults

    def has_leader() -> bool:
        leader = sim.leader()
        return leader is not None and sim.raft(leader).is_established_leader

    timeout_s = 40 * settings.election_timeout_s
    assert sim.wait_for(has_leader, timeout_s)
    sim.run_until(sim.now + 2 * settings.election_timeout_s + sim.random.random())
    leader = sim.leader()
    assert leader is not None
    sim.crash(leader)
    start = sim.now
    assert sim.wait_for(has_leader, timeout_s)
    return sim.now - start


def count_spurious_elections(seed: int, settings: Consensus, faults: Faults, seconds: float) -> int:
    """Return the number of terms that began after the first election, with network faults only."""
    sim = Simulator(seed, 5, settings)
    sim.faults = faults
    sim.max_events = math.inf
    assert sim.wait_for(lambda: sim.leader() is not None, 40 * settings.election_timeout_s)
    first_term = max(process.raft.term for process in sim.running.values())
    sim.run_until(sim.now + seconds)
    assert any(process.raft.role is Role.LEADER for process in sim.running.values())
    return max(process.raft.term for process in sim.running.values()) - first_term


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=1000)
    parser.add_argument("--hours", type=float, default=1.0, help="virtual hours in which to count spurious elections")
    options = parser.parse_args()
    print("| network (one way) | heartbeat | election timeout | failover: median | 99 % | worst | spurious per hour |")
    print("|---|---|---|---|---|---|---|")
    for settings, network in CASES:
        times = sorted(failover(seed, settings, network.faults) for seed in range(options.kills))
        spurious = (
            count_spurious_elections(0, settings, network.faults, options.hours * SECONDS_PER_HOUR) / options.hours
        )
        print(
            f"| {network.name} | {settings.heartbeat_interval_s:g} s | {settings.election_timeout_s:g} s | "
            f"{statistics.median(times):.2f} s | {times[int(len(times) * 0.99)]:.2f} s | {times[-1]:.2f} s | "
            f"{spurious:g} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
