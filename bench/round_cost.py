"""Measures what a round costs a node besides training: CPU time, memory, traffic and disk writes.

    python -m bench.round_cost [--mb 100] [--nodes 5] [--keep 2] [--baseline COMMIT]
    python -m bench.round_cost --suite      # the cases of docs/reference/results.md

Real nodes with default settings run on the loopback interface, and their NumPy sites train nothing. The sites' own
cost is not included.

Prints JSON, by case and release. The round time needs an idle machine; the other figures depend much less on that.
Exits with 1 if a run is incomplete, except with --suite, where that is a result.
"""

import argparse
import json
import os
import re
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from appliance.common.errors import OperatorError
from bench import isolation
from bench.arguments import add_run_options, at_least
from bench.releases import Release, select_releases
from bench.synthetic_cluster import SyntheticCluster, observe_rounds, temporary_programs

SMALL_ROUNDS = 40
"""The minimum number of measured rounds below 1 MB."""


@dataclass(frozen=True, slots=True)
class Case:
    """A model size and a cluster. ``keep`` is ``models.keep``; None leaves its default."""

    mb: float
    nodes: int
    exchange: str = "sum"
    keep: int | None = None
    compression: str = "float32"


SUITE = {
    "0.1": Case(0.1, 5),
    "100": Case(100, 5),
    "100-int8": Case(100, 5, compression="int8"),
    "750": Case(750, 3, keep=2),
}


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of a round, as a mean over the nodes and the measured rounds. It is None if the run is incomplete.

    Attributes:
        updates: the number of updates in each round, including the warm-up.
        models_sent, models_written: a node's traffic and disk writes, in multiples of the model's size.
        peak_mb: the largest peak resident set size (VmHWM) of any node, since it started.
    """

    updates: list[int]
    elections: int
    failure: str = ""
    round_s: float | None = None
    cpu_s: float | None = None
    models_sent: float | None = None
    models_written: float | None = None
    peak_mb: float | None = None


class Counters(NamedTuple):
    """Totals over all nodes."""

    cpu_s: float
    sent_bytes: int
    written_bytes: int


def read_counters(pids: list[int]) -> Counters:
    """Return the counters of these processes, and of the loopback interface."""
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    ticks = sum(int(utime) + int(stime) for utime, stime in (stat[11:13] for stat in stats))
    written = sum(_read_field(pid, "io", "write_bytes") for pid in pids)
    return Counters(ticks / os.sysconf("SC_CLK_TCK"), isolation.loopback_bytes(), written)


def _read_field(pid: int, file: str, name: str) -> int:
    return int(re.findall(rf"^{name}:\s*(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[0])


def measure(case: Case, release: Release, options: argparse.Namespace, logs: Path | None) -> Cost:
    """Run a cluster of one release."""
    retention = "" if case.keep is None else f"\n[models]\nkeep = {case.keep}\n"
    with temporary_programs(logs) as programs:
        cluster = SyntheticCluster(programs, release, case.nodes)
        cluster.start(case.mb, case.exchange, lambda text: text + retention, compression=case.compression)
        observed = observe_rounds(
            programs,
            cluster.commits,
            lambda: read_counters(cluster.pids),
            warm_up=options.warm_up,
            rounds=max(options.rounds, SMALL_ROUNDS if case.mb < 1 else 0),
            timeout_s=options.timeout,
        )
        elections = cluster.count_elections()
        if observed.failure:
            return Cost(observed.updates, elections, observed.failure)
        peak_bytes = 1024 * max(_read_field(pid, "status", "VmHWM") for pid in cluster.pids)
    before, after, rounds = observed.span
    cpu_s, sent, written = ((end - start) / rounds / case.nodes for start, end in zip(before, after, strict=True))
    return Cost(
        observed.updates,
        elections,
        round_s=round(observed.round_s, 3),
        cpu_s=round(cpu_s, 3),
        models_sent=round(sent / 1e6 / case.mb, 2),
        models_written=round(written / 1e6 / case.mb, 2),
        peak_mb=round(peak_bytes / 1e6),
    )


def _parse_arguments() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.round_cost", description=__doc__, formatter_class=raw)
    add_run_options(parser, megabytes=100, warm_up=2)
    parser.add_argument("--keep", type=at_least(2), help="models.keep (default: not set)")
    parser.add_argument(
        "--suite", action="store_true", help="run the cases of docs/reference/results.md instead of one case"
    )
    return parser.parse_args()


def _run(options: argparse.Namespace) -> bool:
    """Measure all cases and print the results; return whether all runs were complete."""
    releases = select_releases(options.baseline)
    custom = Case(options.mb, options.nodes, options.exchange, options.keep, options.compression)
    output, complete = {}, True
    for name, case in (SUITE if options.suite else {"custom": custom}).items():
        output[name] = asdict(case)
        for key, release in releases.items():
            logs = options.logs and options.logs / name / key
            cost = measure(case, release, options, logs)
            print(f"{name}, {key}: {cost.failure or f'{cost.round_s} s per round'}", file=sys.stderr, flush=True)
            output[name][key] = asdict(cost)
            complete = complete and not cost.failure
    print(json.dumps(output, indent=2))
    return complete


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    try:
        isolation.enter_namespaces("bench.round_cost")
        complete = _run(options)
    except OperatorError as error:
        sys.exit(str(error))
    sys.exit(0 if complete or options.suite else 1)


if __name__ == "__main__":
    main()
