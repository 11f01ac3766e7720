"""Chaos testing: each seed injects random faults into a cluster, then clears them. The cluster must recover.

``python -m tests.virtual.chaos --histories N --seed S`` runs N histories, starting with seed S. A failure prints the
trace and the command that replays it.
"""

import argparse
import os
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any, Literal

from appliance.common.ids import NodeName
from appliance.common.model_metadata import Encoding
from appliance.common.settings import Aggregation, Consensus, Delivery, Privacy, Rounds
from appliance.common.study import Study
from tests.virtual.cluster import EVERY_OTHER_MINUTE, Cluster, running
from tests.virtual.faults import FAULTS, REPAIRS, clear_all_faults
from tests.virtual.loop import START_TIME, run_on_virtual_time
from tests.virtual.operators import require_approval
from tests.virtual.study_actions import STUDY_ACTIONS, draw_studies, finish_all_studies


@dataclass(frozen=True)
class Event:
    """A fault, a repair or an operator action. ``seed`` determines its target and parameters."""

    after_s: float
    action: str
    seed: int

    def __str__(self) -> str:
        return f"after {self.after_s:.3f} s: {self.action} ({self.seed})"


@dataclass(frozen=True)
class History:
    """The settings and events that a seed generates.

    Attributes:
        failing: the fraction of training runs that fail.
        has_hours: whether one node has restricted training hours.
        studies: the studies in addition to the cluster's initial one.
        asking: the sites that require manual approval of each study.
    """

    seed: int
    settings: dict[str, Any]
    failing: float
    has_hours: bool
    studies: tuple[Study, ...]
    asking: tuple[NodeName, ...]
    events: tuple[Event, ...]

    @classmethod
    def from_seed(cls, seed: int) -> "History":
        """Generate the history of a seed."""
        random = Random(f"history {seed}")
        uses_secagg = bool(seed % 2)
        nodes = random.choice((3, 5))
        modes: tuple[Literal["direct", "broadcast"], ...] = "direct", "broadcast"
        encodings: tuple[Encoding, ...] = "float32", "float16", "int8"
        settings = {
            "nodes": nodes,
            "seed": seed,
            "compact_after": random.choice((6, 4096)),
            "training_s": _uneven_training_s,
            "aggregation": Aggregation(most_drop=random.choice((0.0, 0.1, 1.0))),
            "consensus": Consensus(heartbeat_interval_s=0.15, period_s=random.choice((20.0, 86_400.0))),
            "privacy": Privacy("sum" if uses_secagg else "sealed", trusted_sites=not uses_secagg or nodes == 3),
            "delivery": Delivery(
                mode=random.choice(modes),
                window_s=random.choice((0.0, 0.3)),
                compression=random.choice(encodings),
            ),
            "rounds": Rounds(
                quorum=random.choice((None, None, None, nodes)),
                interval_s=random.choice((0.0, 0.0, 2.0)),
                deadline_s=8.0,
                last=random.choice((None, None, 2, 4)),
            ),
        }
        if uses_secagg:
            settings["delivery"] = Delivery()
        faults = random.sample(sorted(FAULTS.keys() - REPAIRS), random.randint(2, 5))
        kinds, rate = [*faults, *faults, *sorted(REPAIRS), *STUDY_ACTIONS, *STUDY_ACTIONS], random.choice((1.0, 3.0))
        events = [Event(random.expovariate(rate), random.choice(kinds), random.getrandbits(30)) for _ in range(25)]
        return cls(
            seed,
            settings,
            failing=random.choice((0.0, 0.05)),
            has_hours=random.random() < 0.3,
            studies=draw_studies(random, nodes),
            asking=tuple(f"node{number}" for number in range(nodes) if random.random() < 0.2),
            events=tuple(events),
        )

    def __str__(self) -> str:
        settings = [f"{key} = {value}" for key, value in self.settings.items() if not callable(value)]
        others = [f"{name} = {getattr(self, name)}" for name in ("failing", "has_hours", "studies", "asking")]
        return "\n".join([*settings, *others, *map(str, self.events)])


def _uneven_training_s(random: Random, _: str) -> float:
    """Draw a training time. One in eight is 8 times as long, so that some rounds hit the deadline without all sites."""
    return random.uniform(0.2, 2.0) * (8.0 if random.random() < 1 / 8 else 1.0)


@dataclass
class HistoryResult:
    """The outcome of a history.

    Attributes:
        trace: the events and all log lines of the nodes, with timestamps. Identical in each replay.
        failure: the error; empty on success.
    """

    history: History
    rounds: int = 0
    virtual_s: float = 0.0
    trace: tuple[str, ...] = ()
    failure: str = ""

    def __str__(self) -> str:
        """Format the history, its trace and the replay command."""
        replay = f"replay: python -m tests.virtual.chaos --histories 1 --story --seed {self.history.seed}"
        return "\n".join([str(self.history), *self.trace, self.failure, replay])


async def _run_history(result: HistoryResult, directory: Path) -> None:
    history = result.history
    async with running(directory, start=False, **history.settings) as cluster:
        if history.has_hours:
            cluster.configure_trainer("node1", hours=EVERY_OTHER_MINUTE)
            cluster.skew["node1"] = timedelta(seconds=50)
        require_approval(cluster, *history.asking)
        cluster.observer.failure_rate, cluster.planned_studies = history.failing, history.studies
        cluster.start()
        try:
            await cluster.until(lambda: cluster.leader)
            for event in history.events:
                await cluster.run(event.after_s)
                action = {**FAULTS, **STUDY_ACTIONS}[event.action]
                cluster.note(f"=== {await action(cluster, Random(event.seed))}")
            cluster.note("=== all faults cleared")
            await clear_all_faults(cluster)
            await _recover(cluster, Random(history.seed))
        finally:
            result.rounds, result.virtual_s = len(cluster.lineage), cluster.loop.time() - START_TIME
            result.trace = tuple(f"{line.at - START_TIME:8.3f} {line.node:6}{line.text}" for line in cluster.log)


async def _recover(cluster: Cluster, random: Random) -> None:
    """Check that all runnable studies finish, no node reports a fault, and replies to operators match the effects."""
    await finish_all_studies(cluster, random)
    cluster.observer.check_residuals(cluster.lineage, cluster.up)
    cluster.invariants.effects.check()


def run_history(seed: int) -> HistoryResult:
    result = HistoryResult(History.from_seed(seed))
    with tempfile.TemporaryDirectory(prefix="history.", dir=_tmpfs_directory()) as directory:
        try:
            run_on_virtual_time(_run_history(result, Path(directory)))
        except Exception as error:
            result.failure = "".join(traceback.format_exception(error)[-2:])
    return result


def _tmpfs_directory() -> str | None:
    """Return a RAM-backed directory, if there is one."""
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # noqa: S108 - tempfile picks a random name


def _run_histories(seeds: range, processes: int) -> Iterator[HistoryResult]:
    if processes == 1:
        yield from map(run_history, seeds)
        return
    with ProcessPoolExecutor(processes) as pool:
        yield from pool.map(run_history, seeds)


def main() -> None:
    """Run histories and print the throughput. Exit with status 1 if any failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--histories", type=int, default=100, help="number of histories (default: 100)")
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--story", action="store_true", help="print the events and the nodes' logs")
    options = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":
        # Without a fixed hash seed, the order of sets, and thus the history, would differ between processes.
        command = [sys.executable, "-m", "tests.virtual.chaos", *sys.argv[1:]]
        os.execve(sys.executable, command, {**os.environ, "PYTHONHASHSEED": "0"})  # noqa: S606 - no shell is needed
    seeds = range(options.seed, options.seed + options.histories)
    started_at, rounds, virtual_s, failed = time.monotonic(), 0, 0.0, 0
    for number, result in enumerate(_run_histories(seeds, min(options.processes, options.histories)), 1):
        rounds, virtual_s, failed = rounds + result.rounds, virtual_s + result.virtual_s, failed + bool(result.failure)
        if result.failure or options.story:
            print(result, flush=True)
        if number % 100 == 0:
            print(f"{number} of {len(seeds)} histories run, {failed} failed", file=sys.stderr, flush=True)
    per_minute = 60 * len(seeds) / (time.monotonic() - started_at)
    print(f"{len(seeds) - failed} histories passed, {failed} failed; {rounds} rounds in {virtual_s:.0f} virtual s")
    print(f"{per_minute:.0f} histories per minute")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
