"""The cost of a round as the number of nodes on one machine grows, for each update exchange protocol.

    python -m bench.scaling [--nodes 5 10 20 40] [--rounds 10] [--exchanges sum direct broadcast] [--model paper]
                            [--out FILE]

``sum`` is secure aggregation with shared site metrics, as in new studies. ``direct`` and ``broadcast`` are the sealed
exchange with that ``delivery.mode``.

Real node processes run back-to-back rounds in isolated namespaces (``bench.isolation``). The model is the paper's (1.57
MB), or with ``--model tiny`` one of 31 KB (``bench.networks``), whose size is negligible. The embedded digits are split
among the nodes, so an epoch takes milliseconds and the rest of a round is overhead. The sealed exchange's delivery
window is 0, because it is deliberate idle time. The election timeout is 20 s, because many nodes on few cores delay
each other's heartbeats, and elections are not being measured. Since all nodes share this machine's cores, the table
also shows CPU time per node, which would be the same on a dedicated machine. Both times include per-round key
generation.

- s/round: the median time from one committed model to the next, on the leaders' clocks;
- CPU s/node: user and system time of all processes, per node and round;
- MB/node: all loopback traffic, including headers, per node and round;
- growth: the best-fitting power law nodes^b.

Cluster sizes that don't fit in memory are skipped with a message. Prints a Markdown table to stdout and progress to
stderr, and writes JSON to FILE.
"""

import argparse
import contextlib
import dataclasses
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from appliance.common.errors import OperatorError
from appliance.demo.cluster import LocalCluster, find_free_base_port
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Consensus, Delivery, Privacy, Rounds, TaskSettings
from bench import isolation, networks
from bench.power_law import fit_exponent

Exchange = Literal["sum", "direct", "broadcast"]

EXCHANGES: tuple[Exchange, ...] = ("sum", "direct", "broadcast")
MODELS = {"paper": TaskSettings(), "tiny": networks.tiny_settings()}
MB_PER_NODE = 420
"""An upper bound on the memory of a node and its key generator process, with some headroom."""
RESERVED_MB = 4000
WARM_UP_ROUNDS = 3
SLOW_CONSENSUS = Consensus(heartbeat_interval_s=1.0, election_timeout_s=20.0)
POLL_INTERVAL_S = 0.5
STARTUP_TIMEOUT_S = 60.0
STARTUP_TIMEOUT_PER_NODE_S = 15.0
ROUND_TIMEOUT_S = 120.0


@dataclass(frozen=True, slots=True)
class RoundCost:
    """The cost of a round with a given number of nodes.

    Attributes:
        round_s: the median time from one model to the next.
        cpu_s: CPU time per node and round.
        mb: network traffic per node and round.
        pss_mb: the peak memory of a node and its key generator process.
        term: the last model's term. A term above 1 means that a leader was lost during the run.
        load: the load average at the end of the run.
    """

    nodes: int
    exchange: Exchange
    round_s: float
    cpu_s: float
    mb: float
    pss_mb: float
    term: int
    load: float


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[5, 10, 20, 40])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--exchanges", nargs="+", choices=EXCHANGES, default=list(EXCHANGES))
    parser.add_argument("--model", choices=MODELS, default="paper")
    parser.add_argument("--out", type=Path, help="JSON output file")
    arguments = parser.parse_args()
    isolation.exit_on_sigterm()
    try:
        if not isolation.is_isolated():
            sys.exit(isolation.run_isolated("bench.scaling"))
        isolation.exit_with_parent()
        costs, failed = _measure_all(arguments)
    except OperatorError as error:
        sys.exit(str(error))
    print(format_table(costs))
    if arguments.out is not None:
        arguments.out.write_text(json.dumps([dataclasses.asdict(cost) for cost in costs], indent=2) + "\n")
    sys.exit(1 if failed else 0)


def _measure_all(arguments: argparse.Namespace) -> tuple[list[RoundCost], bool]:
    """Return all measurements that succeeded, and whether any failed."""
    costs, failed = [], False
    for nodes in arguments.nodes:
        for exchange in arguments.exchanges:
            _log(f"{nodes} nodes, {exchange} (load {isolation.load_average():.1f})")
            try:
                costs.append(measure(nodes, exchange, arguments.rounds, MODELS[arguments.model]))
                _log(f"  {costs[-1]}")  # so that an interrupted run has printed its results so far
            except OperatorError as error:
                _log(f"{nodes} nodes, {exchange}: {error}")
                failed = True
    return costs, failed


def measure(nodes: int, exchange: Exchange, rounds: int, task: TaskSettings) -> RoundCost:
    """Run a cluster and measure its rounds. Raises OperatorError on timeout or if memory is low."""
    if (needed := nodes * MB_PER_NODE + RESERVED_MB) > (free := _available_mb()):
        raise OperatorError(f"skipped: it needs about {needed:,} MB of memory, but {free:,.0f} MB are available")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, isolation.kill_processes_on_exit():
        plan = ClusterPlan(
            nodes=nodes,
            base_port=find_free_base_port(nodes),
            consensus=SLOW_CONSENSUS,
            rounds=Rounds(interval_s=0.0, deadline_s=ROUND_TIMEOUT_S, quorum=nodes),
            task=task,
            code=networks.CODE_DIR,
            delivery=Delivery() if exchange == "sum" else Delivery(mode=exchange, window_s=0.0),
            privacy=Privacy("sum", site_metrics="shared") if exchange == "sum" else Privacy("sealed"),
        )
        with LocalCluster.running(create_cluster(Path(directory) / "cluster", plan)) as cluster:
            startup_timeout_s = STARTUP_TIMEOUT_S + STARTUP_TIMEOUT_PER_NODE_S * nodes
            first = _wait_for_version(cluster, WARM_UP_ROUNDS, startup_timeout_s + ROUND_TIMEOUT_S * WARM_UP_ROUNDS)
            bytes_before, cpu_before = isolation.loopback_bytes(), _cpu_s()
            with isolation.MemoryMonitor(interval_s=5.0) as memory:
                last = _wait_for_version(cluster, first + rounds, ROUND_TIMEOUT_S * rounds)
            node_rounds = (last - first) * nodes
            mb, cpu = (
                (isolation.loopback_bytes() - bytes_before) / 1e6 / node_rounds,
                (_cpu_s() - cpu_before) / node_rounds,
            )
            lineage = cluster.nodes[0].lineage()[first : last + 1]
    return RoundCost(
        nodes=nodes,
        exchange=exchange,
        round_s=statistics.median(
            later.committed_at - earlier.committed_at for earlier, later in itertools.pairwise(lineage)
        ),
        cpu_s=cpu,
        mb=mb,
        pss_mb=memory.peak.pss / nodes,
        term=lineage[-1].term,
        load=isolation.load_average(),
    )


def _wait_for_version(cluster: LocalCluster, version: int, timeout_s: float) -> int:
    """Wait until a model version is committed; return the latest committed version."""
    deadline, latest = time.monotonic() + timeout_s, None
    while time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
        if exited := [node for node in cluster.nodes if not node.is_running]:
            raise OperatorError(f"{exited[0].name} exited:\n{exited[0].tail_log(10)}")
        if _available_mb() < RESERVED_MB / 2:
            # Stop before the OOM killer picks a process, which might be another user's.
            raise OperatorError("aborted: the machine is low on memory")
        status = cluster.nodes[0].status()
        if status is None or status.model is None:
            continue
        if status.model.version != latest:
            latest = status.model.version
            _log(f"  version {latest} of {version}")
        if latest >= version:
            return latest
    raise OperatorError(f"version {version} was not committed in {timeout_s:.0f} s:\n{cluster.nodes[0].tail_log(10)}")


def _cpu_s() -> float:
    """Return the CPU time of all other processes in the namespace, including that of their exited children."""
    ticks = 0
    for pid in isolation.other_pids():
        with contextlib.suppress(OSError):  # the process has exited
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(int(field) for field in fields[11:15])
    return ticks / os.sysconf("SC_CLK_TCK")


def _available_mb() -> float:
    lines = Path("/proc/meminfo").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("MemAvailable:")) * 1024 / 1e6


def format_table(costs: Sequence[RoundCost]) -> str:
    """Return the costs as a Markdown table, with the growth for each exchange below its rows."""
    lines = [
        "| nodes | exchange | s/round | CPU s/node | MB/node | PSS/node, MB | last term | load |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for exchange in EXCHANGES:
        exchange_costs = [cost for cost in costs if cost.exchange == exchange]
        lines += [
            f"| {cost.nodes} | {exchange} | {cost.round_s:.2f} | {cost.cpu_s:.3f} | {cost.mb:.2f} | {cost.pss_mb:.0f}"
            f" | {cost.term} | {cost.load:.1f} |"
            for cost in exchange_costs
        ]
        if len({cost.nodes for cost in exchange_costs}) > 1:
            sizes = [float(cost.nodes) for cost in exchange_costs]
            growth = (
                fit_exponent(sizes, values)
                for values in (
                    [cost.round_s for cost in exchange_costs],
                    [cost.cpu_s for cost in exchange_costs],
                    [cost.mb for cost in exchange_costs],
                )
            )
            lines.append(f"| growth | {exchange} | " + " | ".join(f"nodes^{b:.2f}" for b in growth) + " | | | |")
    return "\n".join(lines)


def _log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
