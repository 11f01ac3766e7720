"""The runner of seeded histories, and the command line that all kinds of history share."""

import argparse
import os
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

from appliance.protocol import capacity
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import START_TIME, run_on_virtual_time

LINK_BYTES_PER_S = (100e3, 300e3, 1e6)
MIN_HISTORIES_FOR_COVERAGE = 500
"""A run of at least this many histories fails if none of them has exercised one of the expected features."""


@dataclass
class HistoryResult:
    """The outcome of a history.

    Attributes:
        module: the module that generates it.
        description: its settings and events.
        outcome: the category under which the summary counts it.
        trace: the events and all log lines of the nodes, with timestamps. Identical in each replay.
        failure: the error; empty on success.
        features: how often it has exercised each action or feature.
    """

    module: str
    seed: int
    description: str
    outcome: str = "passed"
    rounds: int = 0
    virtual_s: float = 0.0
    trace: tuple[str, ...] = ()
    failure: str = ""
    features: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        """Format the history, its trace and the replay command."""
        replay = f"replay: python -m {self.module} --histories 1 --story --seed {self.seed}"
        return "\n".join([self.description, *self.trace, self.failure, replay])


def play(result: HistoryResult, scenario: Callable[[Cluster], Awaitable[str | None]], **settings: Any) -> HistoryResult:
    """Run a scenario on a new cluster, and fill in the result. The scenario may return the outcome.

    In two of three histories, the toy model counts as large: it is sharded, its envelopes are pulled, and each site has
    a link with a limited rate.
    """
    is_large, random = result.seed % 3 > 0, Random(f"links {result.seed}")

    async def run(directory: Path) -> None:
        async with running(directory, **settings) as cluster:
            cluster.invariants.commits.is_enabled = True
            if is_large:
                cluster.network.large_bytes = 2000
                cluster.network.bytes_per_s = {name: random.choice(LINK_BYTES_PER_S) for name in cluster.configs}
            try:
                result.outcome = await scenario(cluster) or result.outcome
            finally:
                result.rounds, result.virtual_s = len(cluster.lineage), cluster.loop.time() - START_TIME
                lines = (f"{line.at - START_TIME:8.3f} {line.node:6}{line.text}" for line in cluster.log)
                result.trace = tuple(line.replace(str(directory), ".") for line in lines)

    with (
        tempfile.TemporaryDirectory(prefix="history.", dir=_tmpfs_directory()) as directory,
        mock.patch.object(capacity, "OWNER_BYTES", 16 if is_large else capacity.OWNER_BYTES),
    ):
        try:
            run_on_virtual_time(run(Path(directory)))
        except Exception as error:
            result.outcome, result.failure = "FAILED", "".join(traceback.format_exception(error)[-2:])
    return result


def _tmpfs_directory() -> str | None:
    """Return a RAM-backed directory, if there is one."""
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # noqa: S108 - tempfile picks a random name


def _run_histories(run: Callable[[int], HistoryResult], seeds: range, processes: int) -> Iterator[HistoryResult]:
    if processes == 1:
        yield from map(run, seeds)
        return
    with ProcessPoolExecutor(processes) as pool:
        for future in as_completed(pool.submit(run, seed) for seed in seeds):
            yield future.result()


def main(
    module: str,
    description: str | None,
    run: Callable[[int], HistoryResult],
    histories: int = 100,
    features: Sequence[str] = (),
) -> None:
    """Run histories and print a summary. Exit with status 1 if any failed, or if one of ``features`` never occurred.

    The traces go to standard output. The progress and each failing seed go to standard error at once.
    """
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("--histories", type=int, default=histories, help=f"number of histories (default: {histories})")
    parser.add_argument("--seed", "--first", type=int, default=0, help="first seed")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--story", action="store_true", help="print the events and the nodes' logs")
    options = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":
        # Without a fixed hash seed, the order of sets, and thus the history, would differ between processes.
        command = [sys.executable, "-m", module, *sys.argv[1:]]
        os.execve(sys.executable, command, {**os.environ, "PYTHONHASHSEED": "0"})  # noqa: S606 - no shell is needed
    seeds = range(options.seed, options.seed + options.histories)
    outcomes, rounds, virtual_s, startup_s = Counter[str](), 0, 0.0, _processor_s()
    coverage = Counter[str]()
    for result in _run_histories(run, seeds, min(options.processes, options.histories)):
        outcomes[result.outcome] += 1
        rounds, virtual_s = rounds + result.rounds, virtual_s + result.virtual_s
        coverage.update(result.features)
        if result.failure:
            print(f"seed {result.seed} failed", file=sys.stderr, flush=True)
        if result.failure or options.story:
            print(result, flush=True)
        if outcomes.total() % 100 == 0:
            print(f"{outcomes.total()} of {len(seeds)} run, {outcomes['FAILED']} failed", file=sys.stderr, flush=True)
    failed = outcomes["FAILED"]
    print(*(f"{count:6} {outcome}" for outcome, count in outcomes.most_common()), sep="\n")
    for feature in dict.fromkeys([*features, *coverage]):
        print(f"{coverage[feature]:6} {feature}")
    print(f"{len(seeds) - failed} histories passed, {failed} failed; {rounds} rounds in {virtual_s:.0f} virtual s")
    print(f"{(_processor_s() - startup_s) / len(seeds):.2f} processor seconds per history")
    missing = [feature for feature in features if not coverage[feature]]
    if missing and len(seeds) >= MIN_HISTORIES_FOR_COVERAGE:
        sys.exit(f"no history had: {'; '.join(missing)}")
    sys.exit(bool(failed))


def _processor_s() -> float:
    """Return the user and system time of this process and of its finished children."""
    return sum(os.times()[:4])
