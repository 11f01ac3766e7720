"""Measures what a round costs a node besides training: CPU time, memory, traffic, disk writes and disk space.

    python -m bench.round_cost [--mb 100] [--nodes 5] [--keep 2] [--baseline COMMIT]
    python -m bench.round_cost --sizes [MB ...] --warm-up 1 --timeout 7200

Real nodes with default settings run on the loopback interface, and their NumPy sites train nothing. The sites' own
cost is not included, except for their disk space. The run's files are in $TMPDIR. A run is stopped before it leaves
less than 10 GB free there.

--sizes runs three nodes that retain two models, with sites that hold one layer, for each size from the smallest up. It
refuses a size that would not fit, judged by the disk space of the previous size.

Prints JSON, by release or by size. The round time needs an idle machine; the other figures depend much less on that.
Exits with 1 if a run is incomplete, except with --sizes, where that is a result.
"""

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple, get_args

from appliance.common.errors import OperatorError
from appliance.protocol.settings import StrategyName
from bench import isolation, usage
from bench.arguments import add_run_options, at_least, positive
from bench.releases import Release, select_releases
from bench.synthetic_cluster import SyntheticCluster, observe_rounds, temporary_programs

SMALL_ROUNDS = 40
"""The minimum number of measured rounds below 1 MB."""
SIZES_MB = (100, 200, 1000, 2000, 3000, 4400)
"""The default of --sizes. The last is above 4 GiB."""
FIRST_COPIES = 36
"""The disk space assumed for the first of --sizes, in models."""


@dataclass(frozen=True, slots=True)
class Case:
    """A model size and a cluster. ``keep`` is ``models.keep``; None leaves its default.

    A case that ``is_frugal`` retains no hourly or daily models, and its sites hold only one layer.
    """

    mb: float
    nodes: int
    exchange: str = "sum"
    keep: int | None = None
    compression: str = "float32"
    is_frugal: bool = False
    strategy: str = "mean"


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of a round, as a mean over the nodes and the measured rounds. It is None if the run is incomplete.

    Attributes:
        updates: the number of updates in each round, including the warm-up.
        models_sent, models_written: a node's traffic and disk writes, in multiples of the model's size.
        peak_mb: the largest peak resident set size (VmHWM) of any node, since it started.
        node_disk_mb: the peak of any node's state directory, with its open files that have no name.
        site_disk_mb: the peak of any site's open files that have no name.
        total_disk_mb: the peak of all nodes and sites together.
    """

    updates: list[int]
    elections: int
    failure: str = ""
    round_s: float | None = None
    cpu_s: float | None = None
    models_sent: float | None = None
    models_written: float | None = None
    peak_mb: float | None = None
    node_disk_mb: float | None = None
    site_disk_mb: float | None = None
    total_disk_mb: float | None = None


class Counters(NamedTuple):
    """Totals over all nodes."""

    cpu_s: float
    sent_bytes: int
    written_bytes: int


def read_counters(pids: list[int]) -> Counters:
    """Return the counters of these processes, and of the loopback interface."""
    written = sum(usage.read_field(pid, "io", "write_bytes") for pid in pids)
    return Counters(sum(map(usage.cpu_seconds, pids)), isolation.loopback_bytes(), written)


def measure(case: Case, release: Release, options: argparse.Namespace, logs: Path | None) -> Cost:
    """Run a cluster of one release."""
    retention = "" if case.keep is None else f"\n[models]\nkeep = {case.keep}\n"
    if case.is_frugal:
        retention += "hourly = 0\ndaily = 0\n"
    with temporary_programs(logs) as programs:
        cluster = SyntheticCluster(programs, release, case.nodes)
        cluster.start(
            case.mb,
            case.exchange,
            lambda text: text + retention,
            compression=case.compression,
            strategy=case.strategy,
            site_options=["--one-layer"] if case.is_frugal else [],
        )
        states = {pid: home / "state" for pid, home in zip(cluster.pids, cluster.homes, strict=True)}
        with usage.DiskMonitor(programs.directory, states, cluster.site_pids) as disk:
            observed = observe_rounds(
                programs,
                cluster.commits,
                lambda: read_counters(cluster.pids),
                warm_up=options.warm_up,
                rounds=max(options.rounds, SMALL_ROUNDS if case.mb < 1 else 0),
                timeout_s=options.timeout,
            )
        elections = cluster.count_elections()
        if failure := disk.failure or observed.failure:
            return Cost(observed.updates, elections, failure)
        peak_bytes = 1024 * max(usage.read_field(pid, "status", "VmHWM") for pid in cluster.pids)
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
        node_disk_mb=round(disk.node_bytes / 1e6, 1),
        site_disk_mb=round(disk.site_bytes / 1e6, 1),
        total_disk_mb=round(disk.total_bytes / 1e6, 1),
    )


def measure_sizes(sizes: Sequence[float], options: argparse.Namespace) -> dict[str, dict[str, object]]:
    """Measure this checkout with each size that fits on the disk; return the costs by size."""
    output = {}
    copies: float = FIRST_COPIES
    for mb in sorted(sizes):
        name = f"{mb:g}"
        needed = copies * mb * 1e6 + usage.STOP_BYTES
        free = shutil.disk_usage(tempfile.gettempdir()).free
        if needed > free:
            refusal = f"refused: it needs {needed / 1e9:.1f} GB with the reserve, but $TMPDIR has {free / 1e9:.1f} GB"
            cost = Cost(updates=[], elections=0, failure=refusal)
        else:
            case = Case(mb, nodes=3, keep=2, is_frugal=True, strategy=options.strategy)
            cost = measure(case, Release(), options, options.logs and options.logs / name)
        if cost.total_disk_mb:
            copies = cost.total_disk_mb / mb
        print(f"{name} MB: {cost.failure or cost}", file=sys.stderr, flush=True)
        output[name] = asdict(cost)
    return output


def _parse_arguments() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.round_cost", description=__doc__, formatter_class=raw)
    add_run_options(parser, megabytes=100, warm_up=2)
    parser.add_argument("--keep", type=at_least(2), help="models.keep (default: not set)")
    parser.add_argument("--strategy", choices=get_args(StrategyName), default="mean", help="aggregation.strategy")
    parser.add_argument("--sizes", type=positive, nargs="*", metavar="MB", help=f"model sizes (default: {SIZES_MB})")
    options = parser.parse_args()
    if options.sizes is not None and options.baseline:
        parser.error("--sizes measures only this checkout: omit --baseline")
    return options


def _run(options: argparse.Namespace) -> bool:
    """Measure each release and print the results; return whether all runs were complete."""
    case = Case(
        options.mb, options.nodes, options.exchange, options.keep, options.compression, strategy=options.strategy
    )
    output = asdict(case)
    complete = True
    for key, release in select_releases(options.baseline).items():
        cost = measure(case, release, options, options.logs and options.logs / key)
        print(f"{key}: {cost.failure or f'{cost.round_s} s per round'}", file=sys.stderr, flush=True)
        output[key] = asdict(cost)
        complete = complete and not cost.failure
    print(json.dumps(output, indent=2))
    return complete


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    try:
        isolation.enter_namespaces("bench.round_cost")
        if options.sizes is not None:
            print(json.dumps(measure_sizes(options.sizes or SIZES_MB, options), indent=2))
            return
        complete = _run(options)
    except OperatorError as error:
        sys.exit(str(error))
    sys.exit(0 if complete else 1)


if __name__ == "__main__":
    main()
