"""Crash and network fault simulation: a phase of random faults, then a fault-free phase in which the cluster recovers.

Replay one seed with ``python -m tests.simulated.raft.chaos --seed N``; run many with ``--seeds N [--first N]``.
"""

import argparse
import copy
import math
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, fields

from appliance.common.ids import NodeName
from appliance.protocol.settings import Consensus
from tests.simulated.raft.consortium import Consortium, count_transitions, has_consortium, starts_anchored
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.invariants import require
from tests.simulated.raft.world import Faults, Simulator

SEEDS_PER_TASK = 200
"""Seeds per task of the process pool."""

RECOVERY_TIMEOUT_S = 8.0
"""Virtual seconds after the last fault within which a proposal must be committed on every node."""


def run(seed: int) -> Simulator:
    """Simulate one seed. On a violation, raise AssertionError with the command that replays it."""
    rng = random.Random(f"history {seed}")
    settings = rng.choice([Consensus(), Consensus(heartbeat_interval_s=0.03, election_timeout_s=0.1)])
    size = rng.choice([1, 2, 3, 3, 3, 4, 5, 5])
    # Mostly small, so that snapshots are taken and installed about as often as other events occur.
    compact_after = rng.choice([4, 4, 4, 8, 20, 10**6])
    spare = rng.choice([0, 1, 2])
    sim = Simulator(seed, size, settings, spare=spare, compact_after=compact_after, is_anchored=starts_anchored(seed))
    consortium = Consortium(sim, rng) if has_consortium(seed) else None
    try:
        _inject_faults(sim, rng, consortium)
        _recover(sim, consortium)
    except Exception as error:
        trace = "\n".join(sim.trace)
        replay = f"python -m tests.simulated.raft.chaos --seed {seed}"
        raise AssertionError(f"{error}\n{trace}\nreplay: {replay}") from error
    return sim


def _inject_faults(sim: Simulator, rng: random.Random, consortium: Consortium | None) -> None:
    """Inject faults for some virtual seconds, with a different mix for each seed."""
    timeout = sim.settings.election_timeout_s
    sim.faults = Faults(
        loss=rng.choice([0.0, 0.02, 0.1, 0.3]),
        duplication=rng.choice([0.0, 0.1, 0.5]),
        late=rng.choice([0.0, 0.02, 0.2]),
        # With delays beyond the election timeout, the cluster would make no progress to check.
        delay=rng.choice([0.002, 0.1, 0.6]) * timeout,
        mesh=rng.choice([0.05, 1.0]),
        disk=rng.choice([0.002, 0.02, 0.2]) * timeout,
        leader_crash=rng.choice([0.0, 0.3, 0.8]),
    )
    if rng.random() < 0.3:
        # Short-lived leaders that restart leave uncommitted tails from many terms, as in figure 8 of the paper.
        sim.faults.leader_crash, sim.faults.restart_after = 0.95, rng.choice([0.2, 1.0])
    kinds = ["crash", "crash", "restart", "restart", "cut", "isolate", "split", "heal links", "pause", "depose"]
    # Without the last two, most runs would soon have no leader and test nothing more.
    kinds = [*rng.sample(kinds, rng.randint(3, len(kinds))), "restart", "heal links"]
    client = Client(sim, rng)
    disk_fault_rate = rng.choice([0.0, 0.05, 0.2])
    copies: dict[NodeName, Disk] = {}
    # At the faster pace, no leader lasts long.
    pace = rng.choice([0.5, 1.0]) * timeout
    for _ in range(rng.randint(5, 40)):
        sim.run_until(sim.now + rng.expovariate(1 / pace))
        _inject_fault(sim, rng, rng.choice(kinds))
        for _ in range(rng.randint(0, 3)):
            client.propose()
        if consortium is not None:
            consortium.step()
        elif rng.random() < disk_fault_rate:
            _replace_disk(sim, rng, copies)
        if rng.random() < 0.15:
            for _ in range(rng.choice([1, 1, 2, 3])):  # concurrent changes must be rejected
                _change_members(sim, rng, (consortium or sim).join)
        if (leader := sim.leader()) is not None and rng.random() < 0.1:
            sim.call(
                leader, lambda raft, now: raft.transfer_leadership(now) if rng.random() < 0.5 else raft.resign(now)
            )


class Client:
    """Submits proposals."""

    def __init__(self, sim: Simulator, rng: random.Random) -> None:
        self._sim = sim
        self._rng = rng
        self._count = 0

    def propose(self) -> None:
        """Submit a proposal, usually to the leader."""
        rng, sim = self._rng, self._sim
        name = rng.choice(sim.names) if rng.random() < 0.3 else sim.leader() or sim.names[0]
        self._count += 1
        data = b"%d" % self._count + bytes(rng.choice([0, 0, 400, 1000]))
        sim.call(name, lambda raft, now: raft.propose(data, now))


def _change_members(sim: Simulator, rng: random.Random, join: Callable[[NodeName], None]) -> None:
    """Add a new or previously removed node, or remove any node, including the leader."""
    outside = sorted(set(sim.names) - sim.checker.membership.names) + sim.spare
    if outside and rng.random() < 0.6:
        join(rng.choice(outside))
    else:
        name = rng.choice(sim.names)
        sim.change_membership(lambda raft, now: raft.remove_member(name, now))


def _replace_disk(sim: Simulator, rng: random.Random, copies: dict[NodeName, Disk]) -> None:
    """Back up a disk, or restart a node with a backup or an empty disk, either as documented or by mistake."""
    removed = sorted(set(sim.names) - sim.checker.membership.names)
    name = rng.choice(sim.names)
    match rng.choice(["copy", "restore", "restore", "empty", "rejoin", "rejoin"]):
        case "restore" if name in copies:
            sim.replace_disk(name, copies.pop(name))
        case "empty":
            sim.replace_disk(name, Disk(sim.disks[name].bootstrap))
        case "rejoin" if removed:
            name = rng.choice(removed)
            sim.replace_disk(name, sim.joining_disk(name), joins=True)
        case _:
            copies[name] = copy.copy(sim.disks[name])


def _inject_fault(sim: Simulator, rng: random.Random, kind: str) -> None:
    down = [name for name in sim.names if name not in sim.running]
    up = [name for name in sim.names if name in sim.running]
    match kind:
        case "crash" if up:
            leader = sim.leader()
            sim.crash(leader if leader is not None and rng.random() < 0.5 else rng.choice(up))
        case "restart" if down:
            sim.start(rng.choice(down))
        case "cut":
            sim.cut(rng.choice(sim.names), rng.choice(sim.names))
        case "isolate":
            isolated = sim.leader() or rng.choice(sim.names)
            for other in sim.names:
                sim.cut(isolated, other)
                if rng.random() < 0.7:
                    sim.cut(other, isolated)
        case "split":
            side = {name for name in sim.names if rng.random() < 0.5}
            for a in side:
                for b in set(sim.names) - side:
                    sim.cut(a, b)
                    sim.cut(b, a)
        case "heal links":
            sim.cuts.clear()
        case "pause" if up:
            sim.pause(rng.choice(up), rng.uniform(0.1, 2.0))
        case "depose":
            _depose(sim, rng)


def _depose(sim: Simulator, rng: random.Random) -> None:
    """Transfer leadership while the old leader and one follower can't hear the rest, leaving a stale leader."""
    leader = sim.leader()
    others = [name for name in sim.names if name in sim.running and name != leader]
    if leader is None or len(others) < 2:
        return
    target, *rest = rng.sample(others, len(others))
    stale_followers = rest[1:2]
    for name in (target, *rest[:1], *rest[2:]):
        for stale in (leader, *stale_followers):
            sim.cut(name, stale)
    sim.call(leader, lambda raft, now: raft.transfer_leadership(now, target))


def _recover(sim: Simulator, consortium: Consortium | None) -> None:
    """End all faults. Require a leader, promotion of all learners, and a new entry committed on every member."""
    sim.checker.require_committed_durable()
    sim.heal()
    if consortium is not None:
        consortium.heal()
    require(sim.wait_for(lambda: not sim.in_maintenance, RECOVERY_TIMEOUT_S), "a node did not restart")
    start, number = sim.now, 0

    def committed() -> bool:
        nonlocal number
        leader = sim.leader()
        if leader is not None and sim.raft(leader).is_established_leader and number == 0:
            number = 1
            sim.call(leader, lambda raft, now: raft.propose(b"probe", now))
        members = sim.checker.membership
        is_stable = leader is not None and sim.raft(leader).log.membership == members and not members.learners
        everywhere = is_stable and all(sim.running[n].commit == len(sim.checker.committed) for n in members.names)
        done = any(entry.data == b"probe" for entry in sim.checker.committed) and everywhere
        done = done and not sim.checker.abstaining & members.names
        if leader is not None and not done and sim.raft(leader).is_established_leader:
            # A proposal can be lost during a change of leader, so the client retries.
            number = (number + 1) % 100
        return done

    require(
        sim.wait_for(committed, RECOVERY_TIMEOUT_S), f"liveness: no commit {sim.now - start:.1f} s after the last fault"
    )
    sim.checker.require_committed_durable()
    removed = [process.raft for name, process in sim.running.items() if name not in sim.checker.membership.names]

    def all_notified() -> bool:
        # A removed node contacts only the voters that it knows, which excludes a leader that joined later.
        asking = [raft for raft in removed if sim.leader() in raft.log.membership.voters]
        return all(raft.next_deadline == math.inf for raft in asking)

    require(sim.wait_for(all_notified, RECOVERY_TIMEOUT_S), "a removed node does not know of its removal")


@dataclass
class Stats:
    """Statistics over several runs."""

    seeds: int = 0
    virtual_s: float = 0.0
    messages: int = 0
    committed: int = 0
    members: int = 0
    snapshots: int = 0
    rollbacks: int = 0
    transitions: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0

    def add(self, other: "Stats") -> None:
        for item in fields(self):
            setattr(self, item.name, getattr(self, item.name) + getattr(other, item.name))

    def __str__(self) -> str:
        return (
            f"{self.seeds} seeds, {self.virtual_s:.0f} virtual s, {self.messages} messages, "
            f"{self.committed} committed entries ({self.members} membership entries), "
            f"{self.snapshots} snapshots installed, {self.rollbacks} disk rollbacks, {dict(self.transitions)}"
        )


def run_many(seeds: range) -> Stats:
    """Simulate seeds in sequence. Raise AssertionError at the first violation."""
    stats, start = Stats(), time.perf_counter()
    for seed in seeds:
        sim = run(seed)
        committed = sim.checker.committed
        members = sum(1 for entry in committed if entry.kind == "members")
        rollbacks = sim.rollbacks.total()
        stats.add(
            Stats(1, sim.now, sim.sent, len(committed), members, sim.installed, rollbacks, count_transitions(sim))
        )
    stats.seconds = time.perf_counter() - start
    return stats


def main() -> None:
    """Replay one seed and print its trace, or run many."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--seeds", type=int, default=1000, help="number of seeds (default: 1000)")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--processes", type=int, default=1)
    options = parser.parse_args()
    if options.seed is not None:
        print("\n".join(run(options.seed).trace))
        return
    end = options.first + options.seeds
    parts = [range(first, min(end, first + SEEDS_PER_TASK)) for first in range(options.first, end, SEEDS_PER_TASK)]
    total, start = Stats(), time.perf_counter()
    with ProcessPoolExecutor(options.processes) as pool:
        try:
            for number, stats in enumerate(pool.map(run_many, parts), 1):
                total.add(stats)
                if number % 10 == 0:
                    print(f"{total.seeds} of {options.seeds} seeds hold", file=sys.stderr, flush=True)
        except AssertionError as error:
            pool.shutdown(cancel_futures=True)
            raise SystemExit(str(error)) from None
    elapsed = time.perf_counter() - start
    rates = f"{total.seeds / elapsed:.1f} seeds/s, {total.seeds / total.seconds:.1f} per process"
    print(f"all invariants held: {total}; {rates}")


if __name__ == "__main__":
    main()
